# The project has too many running operations, as in "Compute Engine concurrent operation quotas".
faults:
- times: 1
  fault:
    type: refuse
    status: 403
    reason: rateLimitExceeded
    detailedReason: CONCURRENT_OPERATIONS_QUOTA_EXCEEDED
    message: "Rate Limit Exceeded"
