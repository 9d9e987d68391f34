# The account has reached its limit of servers.
faults:
- op: create
  times: 1
  fault: {type: refuse, status: 403, reason: resource_limit_exceeded, message: "server limit reached"}
