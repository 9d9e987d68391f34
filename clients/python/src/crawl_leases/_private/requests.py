"""The private names of requests that we use.

The `Feature` is turned off if such a name is missing, and its text says what the user then loses.
"""

from requests import PreparedRequest, Request, Session

from . import Feature
from .frames import calling_frame

RENEWING = Feature("requests", "a retry has the cookies and the signature of the first attempt")


def running_session() -> Session | None:
    """Returns the session that is sending, because requests does not tell an adapter."""
    frame = calling_frame("requests.sessions", "send")
    session = frame.f_locals.get("self") if frame else None
    return session if isinstance(session, Session) else None


def running_request(sent: PreparedRequest) -> tuple[Request, PreparedRequest] | None:
    """Returns the request of the program's call, before and after its preparation.

    `sent` is that request, or one that follows its redirect. It returns None if the program has prepared the request
    itself.
    """
    if not RENEWING.is_on or (frame := calling_frame("requests.sessions", "request")) is None:
        return None
    names = frame.f_locals
    if "req" not in names:
        RENEWING.turn_off("the variable req of Session.request")
        return None
    prepared = names.get("prep")
    # The requests of one call share their hooks.
    return (names["req"], prepared) if prepared is not None and prepared.hooks is sent.hooks else None
