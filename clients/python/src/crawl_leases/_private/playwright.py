"""The private names of Playwright that we use.

The `Feature` checks that such names exist, and its text says what the user loses if they do not.
"""

from typing import Any

from . import Feature

NOTICING_THE_STOP = Feature("playwright", "a context that you do not close keeps its lease until the program ends")


def connection_of(context: Any) -> Any:
    """Returns what emits `close` when Playwright stops, or None. An open context gets no event of its own then."""
    is_on = NOTICING_THE_STOP.check(context, "_impl_obj._connection.on", "_impl_obj._connection.remove_listener")
    return context._impl_obj._connection if is_on else None
