# Too many requests, with Retry-After.
faults:
- times: 1
  fault: {type: refuse, status: 429, reason: rateLimitExceeded, message: "Rate Limit Exceeded", retryAfter: "7"}
