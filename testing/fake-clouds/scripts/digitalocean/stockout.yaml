# The region has no capacity for the size.
faults:
- op: create
  times: 1
  fault: {type: refuse, status: 422, reason: unprocessable_entity, message: "Size is not available in this region."}
