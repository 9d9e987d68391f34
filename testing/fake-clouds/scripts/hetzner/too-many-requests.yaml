# Too many requests, with Retry-After.
faults:
- times: 1
  fault: {type: refuse, status: 429, reason: rate_limit_exceeded, message: "limit of requests per hour reached", retryAfter: "7"}
