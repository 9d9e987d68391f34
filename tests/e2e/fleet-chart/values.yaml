pool:
  provider: local
  replicas: 2
  machineType: small
  minReadySeconds: 0
scaler:
  timeZone: UTC
