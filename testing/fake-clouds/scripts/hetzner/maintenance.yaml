# The API is under maintenance.
faults:
- times: 1
  fault: {type: refuse, status: 503, reason: maintenance, message: "cannot perform operation due to maintenance"}
