# A temporary 400: a resource that the request needs is still being created.
faults:
- times: 1
  fault: {type: refuse, status: 400, reason: resourceNotReady, message: "The resource is not ready"}
