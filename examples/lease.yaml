# A lease of one proxy from the pool `eu`. It ends after five minutes unless it is renewed.
# Only the response to the create has the proxy's password, so print the URL right away:
#   kubectl create -f examples/lease.yaml -o jsonpath='{.status.proxyURL}'
# You can repeat that command, because a second create with the same name returns the same lease.
apiVersion: leases.crawl.example.com/v1alpha1
kind: ProxyLease
metadata:
  name: shop-0
spec:
  poolRef:
    name: eu
  target: shop.example.com
  ttlSeconds: 300
