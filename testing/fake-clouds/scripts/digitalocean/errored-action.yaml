# The create is accepted, but its action fails without a reason, and the droplet disappears.
faults:
- op: create
  times: 1
  fault: {type: failOperation, code: errored, message: "", status: 200}
