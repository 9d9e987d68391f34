"""The private name of concurrent.futures that we use.

The `Feature` checks that the name exists, and its text says what the user loses if it does not.
"""

import _thread
import threading
from concurrent.futures import Future
from typing import Any

from . import Feature

REAL_LOCKS = Feature("Python", "a greenlet of gevent may miss the end of its wait for a lease")


def use_real_lock(future: "Future[Any]") -> None:
    """Gives the future a lock that gevent has not patched, because gevent's can lose a wake-up from another thread."""
    if REAL_LOCKS.check(future, "_condition"):
        future._condition = threading.Condition(_thread.RLock())
