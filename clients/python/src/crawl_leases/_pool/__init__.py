"""All leases of one crawler. Other layers use only the names below, so none of them can reach the state of a lease.

This `Pool` is the client's own set of leases, and not a ProxyPool. Within this package, a `Site` is all requests that
want the same kind of lease, and those requests are also called a crawl.

A request acquires a `Ticket` from the `Pool`, and the pool learns its result through methods that take that ticket.
"""

from .capacity import MAX_PACED
from .cookies import RefusalCookies, name_and_value, sent_cookies
from .login import LOGIN_HEADERS, LoginSign
from .pool import Pool
from .retry_exits import HANDOVER_SECONDS, Tried
from .rotation import Policy
from .sharing import joins_other_login
from .slots import FEW_SITES
from .ticket import Load, Ticket

__all__ = [
    "FEW_SITES",
    "HANDOVER_SECONDS",
    "LOGIN_HEADERS",
    "MAX_PACED",
    "Load",
    "LoginSign",
    "Policy",
    "Pool",
    "RefusalCookies",
    "Ticket",
    "Tried",
    "joins_other_login",
    "name_and_value",
    "sent_cookies",
]
