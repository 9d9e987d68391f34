# The zone has no capacity for this machine type. Compute Engine accepts the insert, and its operation fails.
faults:
- op: create
  times: 1
  fault:
    type: failOperation
    code: ZONE_RESOURCE_POOL_EXHAUSTED
    message: "The zone does not have enough resources available to fulfil the request."
    status: 503
