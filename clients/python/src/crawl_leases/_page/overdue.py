"""What a page does when it takes too long: it explains its wait, and leaves an exit that may hang.

A page is one URL with all attempts to fetch it. A `Ticket` is the right to send one request through a lease.
"""

from .._lease.wanted import Wanted
from .._pool import Ticket
from .._responses.tunnel import CONTROL_SECONDS, control_connect
from .._rule.table import Owner
from . import news
from .case import Address, Progress
from .crawl import Crawl
from .deadline import Deadline
from .host_memory import HostMemory


def reason_for_wait(
    crawl: Crawl, wanted: Wanted, address: Address, memory: HostMemory, progress: Progress
) -> str | None:
    """Says why a page has not come yet. Returns None if only the pace or other requests hold it back."""
    if progress.failures:
        return f'its last attempt has failed ("{progress.failures[-1].outcome.answer}")'
    if memory.host.has_tripped_breaker:
        return news.describe_outage(crawl, address)
    if crawl.pool.is_held_back(wanted):
        return None
    if crawl.pool.is_in_moving_line(wanted):
        return "many other hosts of this crawl are waiting for a lease too"
    obstacle = crawl.pool.obstacle(wanted)
    return f'it gets no proxy ("{obstacle}")' if obstacle else None


async def leave_slow_exit(crawl: Crawl, hostname: str, ticket: Ticket, deadline: Deadline) -> None:
    """Tests the proxy, and reports it if it hangs. Otherwise the lease is only released.

    A reported exit is not leased for a while. That must not happen to all exits just because some pages are slow.
    In both cases, this finishes the ticket.
    """
    pool = crawl.pool
    target = ticket.exit.probe_target
    seconds = min(CONTROL_SECONDS, deadline.seconds)
    may_work = target is None or await control_connect(ticket.exit, target, seconds)
    if may_work:
        pool.release(ticket)
    elif not pool.is_closed:
        failure = {"owner": Owner.PROXY, "host": hostname, "answer": news.CUT_OFF}
        pool.reports.replace_exit(ticket, {"result": "OK", "failure": failure})
    pool.finish(ticket)
