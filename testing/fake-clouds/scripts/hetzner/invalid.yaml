# The request is invalid, so a repeat fails too.
faults:
- times: 1
  fault: {type: refuse, status: 422, reason: invalid_input, message: "invalid input in field 'image': image not found"}
