"""The life of a page, which is one URL with all attempts to fetch it.

Begin with `Page.attempt` in page.py, which yields these steps:

1. `Acquire` waits for the page's backoff and the host's circuit breaker. Then the pool hands out a ticket, which is the
   right to send one request through a lease.
2. `Send` sends the request. Its response or error becomes an `Outcome`.
3. After a failure, further steps may look for its cause: a control CONNECT tests the proxy, and control requests test
   the exits.
4. `Confirm` takes the final response, which other middlewares of Scrapy may have changed.

Then a `Judge` asks the rule for failures who is at fault, and tells the pool and the log. The attempt ends with `Done`,
which says whether another one follows.
"""
