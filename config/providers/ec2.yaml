# A providers file (--providers-config) with an AWS account. docs/providers/ec2.md describes all keys and their defaults.
providers:
# The name for Proxy.spec.provider.
- name: ec2
  type: ec2
  ec2:
    # A file like ~/.aws/credentials. Leave this out on EKS, where the pod gets a role from IRSA or Pod Identity.
    credentialsFile: /etc/proxy-operator-credentials/aws
    # The zones that proxies may use. The first is the default.
    regions:
    - name: eu-west-1
      # They must open the proxies' port to your crawlers and the operator.
      securityGroups: [sg-0123456789abcdef0]
      zones:
      - {name: eu-west-1a, subnet: subnet-0123456789abcdef0}
      - {name: eu-west-1b, subnet: subnet-0123456789abcdef1}
    - name: us-east-2
      securityGroups: [sg-0123456789abcdef1]
      zones:
      - {name: us-east-2a, subnet: subnet-0123456789abcdef2}
    # The operator picks the image for the type's architecture, which is arm64 here and amd64 for t3.nano.
    instanceType: t4g.nano
    tags: {team: crawl}
