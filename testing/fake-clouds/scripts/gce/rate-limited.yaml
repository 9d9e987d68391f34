# Too many requests, in the older form: 403 with a reason.
faults:
- times: 1
  fault: {type: refuse, status: 403, reason: rateLimitExceeded, message: "Rate Limit Exceeded"}
