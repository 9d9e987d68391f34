# The placement group has no host for another server.
faults:
- op: create
  times: 1
  fault: {type: refuse, status: 412, reason: placement_error, message: "error during placement"}
