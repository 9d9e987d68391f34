apiVersion: leases.crawl.example.com/v1alpha1
kind: ProxySite
metadata:
  name: example.org
spec:
  maxRequestsPerSecond: 20           # all exits and all pods together
  maxRequestsPerSecondPerExit: 0.5   # one request in two seconds
