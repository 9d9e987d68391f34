# One zone answers with errors.
faults:
- zone: europe-west1-c
  fault: {type: refuse, status: 503, reason: backendError, message: "Backend Error"}
