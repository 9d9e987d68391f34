# Shows `kubectl px doctor` a leader, in tests whose operator is a process with --no-leader-elect. It never expires.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: proxy-operator}
spec: {holderIdentity: test, renewTime: "2200-01-01T00:00:00.000000Z"}
