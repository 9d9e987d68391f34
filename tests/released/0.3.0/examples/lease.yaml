# A lease of one proxy from the pool `eu`. It ends after five minutes unless it is renewed.
# A second create with the same name returns the same lease.
apiVersion: leases.crawl.example.com/v1alpha1
kind: ProxyLease
metadata:
  name: shop-0
spec:
  poolRef:
    name: eu
  target: shop.example.com
  ttlSeconds: 300
