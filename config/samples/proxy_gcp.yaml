# A proxy in a cloud. Its machine runs squid, and each lease gets a login of its own. The providers
# file must have a provider "gcp"; otherwise the condition Provisioned has the reason UnknownProvider.
apiVersion: crawl.example.com/v1alpha1
kind: Proxy
metadata:
  name: gcp-0
  labels:
    geo: eu
spec:
  provider: gcp
