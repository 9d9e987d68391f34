# The location has no capacity for this server type.
faults:
- op: create
  times: 1
  fault: {type: refuse, status: 412, reason: resource_unavailable, message: "error during placement"}
