# The pool of replace.md, with its replace requests and with the settings of bans.md.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: vms
spec:
  replicas: 12
  strategy: {maxSurge: 25%, maxUnavailable: 0}
  placementPolicy: Spread
  placements:
  - {provider: aws, zone: eu-west-1a, pricePerHour: "0.0084"}
  - {provider: ocean, zone: fra1, pricePerHour: "0.009", weight: 2}
  - {provider: ocean, zone: ams3, pricePerHour: "0.009"}
  replaceRequests:
  - {token: renewal-2027-01}
  - {token: leave-aws, provider: aws}
  replaceBanned:
    minCooldownSeconds: 300
    trustedNamespaces: [shop-team]
  limits:
    createsPerHour: 20
  template:
    spec:
      provider: ocean
      auth: {generate: true}
      cloudInit: {secretRef: {name: squid}}
