# Somebody protected the server against deletion.
faults:
- op: delete
  times: 1
  fault: {type: refuse, status: 423, reason: protected, message: "server is delete protected"}
