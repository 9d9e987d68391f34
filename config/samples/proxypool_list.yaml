# A pool of proxies from a vendor. Each line of the list is a member. docs/fleet/vendors.md has the formats.
#   kubectl create secret generic vendor --from-file=proxies=proxies.txt
# Or let the operator download it:
#   kubectl create secret generic vendor --from-literal=list-url=URL
# Then label it as a list:
#   kubectl label secret vendor crawl.example.com/proxy-list=true
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: vendor
spec:
  external:
    listFrom:
      secretRef:
        name: vendor
        key: proxies
  template:
    metadata:
      labels:
        geo: us
    spec:
      mode: External
      maxLeases: 2
      healthCheck:
        intervalSeconds: 60
