"""The rule for failures: who owns a failed attempt, and whether and when its page is retried. No I/O and no clock.

docs/sites/retries.md explains the rule. The forwarder has the same one in Rust, and both must pass the cases in
testing/retry-cases.json. Times are seconds of a monotonic clock.
"""
