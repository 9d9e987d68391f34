# A limit is reached. The create is accepted, and its action fails.
faults:
- op: create
  times: 1
  fault: {type: failOperation, code: resource_limit_exceeded, message: "server limit reached", status: 403}
