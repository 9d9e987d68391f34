# The request is invalid, so a repeat fails too.
faults:
- times: 1
  fault: {type: refuse, status: 400, reason: invalid, message: "Invalid value for field 'resource.machineType'"}
