# An organisation policy forbids external addresses. Compute Engine accepts every insert, and its operation fails.
faults:
- op: create
  fault:
    type: failOperation
    code: CONDITION_NOT_MET
    message: "Constraint constraints/compute.vmExternalIpAccess violated for project 1."
    status: 412
