# An organisation policy forbids external addresses, and Compute Engine refuses every insert.
faults:
- op: create
  fault:
    type: refuse
    status: 412
    reason: conditionNotMet
    message: "Constraint constraints/compute.vmExternalIpAccess violated for project 1."
