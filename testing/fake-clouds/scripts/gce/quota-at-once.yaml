# Quota is used up. Compute Engine refuses the insert.
faults:
- op: create
  times: 1
  fault: {type: refuse, status: 403, reason: quotaExceeded, message: "Quota 'CPUS' exceeded."}
