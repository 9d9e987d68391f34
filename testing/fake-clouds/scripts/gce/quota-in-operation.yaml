# Quota is used up. Compute Engine accepts the insert, and its operation fails.
faults:
- op: create
  times: 1
  fault:
    type: failOperation
    code: QUOTA_EXCEEDED
    message: "Quota 'IN_USE_ADDRESSES' exceeded. Limit: 8.0 in region europe-west1."
    status: 403
