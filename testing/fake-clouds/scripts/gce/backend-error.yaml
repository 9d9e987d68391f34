# The API has an internal error.
faults:
- times: 1
  fault: {type: refuse, status: 503, reason: backendError, message: "Backend Error"}
