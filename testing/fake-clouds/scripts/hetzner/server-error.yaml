# The API has an internal error.
faults:
- times: 1
  fault: {type: refuse, status: 500, reason: server_error, message: "an internal error occurred"}
