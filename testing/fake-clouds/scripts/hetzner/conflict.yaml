# Another request changed the resource at the same time.
faults:
- times: 1
  fault: {type: refuse, status: 409, reason: conflict, message: "the resource has changed during the request"}
