apiVersion: v2
name: proxy-operator
description: Runs proxies for web crawlers, and leases them through the Kubernetes API
type: application
version: 0.9.0
appVersion: 0.9.0
# Older versions refuse the CRDs, because their validation rules use isCIDR. `make test-oldest-kubernetes` tests this version.
kubeVersion: ">=1.31.0-0"
