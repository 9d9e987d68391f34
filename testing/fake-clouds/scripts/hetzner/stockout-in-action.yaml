# The location has no capacity for this server type. The create is accepted, and its action fails.
faults:
- op: create
  times: 1
  fault: {type: failOperation, code: resource_unavailable, message: "error during placement", status: 412}
