# The zone has no capacity for this instance type.
faults:
- op: create
  times: 1
  fault: {type: refuse, status: 500, reason: InsufficientInstanceCapacity, message: "There is not enough capacity in this zone."}
