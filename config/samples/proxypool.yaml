# A pool of three equal proxies.
apiVersion: crawl.example.com/v1alpha1
kind: ProxyPool
metadata:
  name: eu
spec:
  replicas: 3
  leasePolicy: LeastLoaded
  # How many leases for the same target may share an exit IP.
  maxLeasesPerTarget: 1
  # Other namespaces that may lease from this pool. With them, no single namespace gets the last tenth of the slots.
  allowedNamespaces:
    names:
    - crawlers
  # If a change of the template needs new instances, the pool creates them one at a time. The first
  # must be ready for a minute before the others follow.
  strategy:
    maxSurge: 1
    maxUnavailable: 0
    minReadySeconds: 60
  # Replace each proxy after a week.
  maxAgeSeconds: 604800
  limits:
    replicas: 6
  template:
    metadata:
      labels:
        geo: eu
    spec:
      provider: local
      maxLeases: 2
      # Each lease gets a login of its own, which ends with the lease. At a real cloud, that is the default.
      auth:
        generate: true
        perLease: true
