# Another action is running on the server.
faults:
- times: 1
  fault: {type: refuse, status: 423, reason: locked, message: "server is locked"}
