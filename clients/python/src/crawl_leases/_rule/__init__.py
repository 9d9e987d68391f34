"""The rule for failures: who is at fault for a failed attempt, and whether and when its page is retried.

A page is one URL with all attempts to fetch it. The rule has no I/O and no clock, and its times are seconds of a
monotonic clock. docs/sites/retries.md explains it. The forwarder has the same rule in Rust, and both must pass the
cases in testing/retry-cases.json.
"""
