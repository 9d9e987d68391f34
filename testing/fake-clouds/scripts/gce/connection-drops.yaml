# The connection drops before the call is carried out.
faults:
- times: 1
  fault: {type: drop}
