# The values of an installation, and texts that the rendered Deployments must contain because of them.
values:
  leaseApiserver:
    cooldown: 30m
    extraArgs: [--lease-ban-after=5m]
deployments:
  lease-apiserver:
  - --lease-cooldown=30m
  - --lease-ban-after=5m
