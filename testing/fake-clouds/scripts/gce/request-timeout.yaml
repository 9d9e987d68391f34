# The API timed out while it read the request.
faults:
- times: 1
  fault: {type: page, status: 408}
