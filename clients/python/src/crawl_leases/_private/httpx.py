"""The private names of httpx that we use.

Each `Feature` checks that such names exist, and its text says what the user loses if they do not.
"""

import io
from typing import Any, NamedTuple

import httpx

from . import Feature
from .frames import calling_frame

READING_BODIES = Feature("httpx", "block pages are recognised only by their status and headers, unless you have a rule")
RENEWING = Feature("httpx", "a retry has the cookies and the signature of the first attempt")
REPEATING_UPLOADS = Feature("httpx", "an upload of a file is not retried")


def _upload(**body: Any) -> Any:
    return httpx.Request("POST", "/", **body).stream


#: Examples of the two kinds of bodies that httpx reads from files.
_FILE = _upload(content=io.BytesIO())
_FORM = _upload(files={"name": b""})


def check() -> None:
    READING_BODIES.check(httpx, "_client.Client.send", "_client.AsyncClient.send")
    if REPEATING_UPLOADS.check(_FILE, "_stream") and REPEATING_UPLOADS.check(_FORM, "fields"):
        REPEATING_UPLOADS.check(_FORM.fields[0], "file")


def is_streamed() -> bool:
    """Whether the program wants a stream. httpx does not tell its transport, so we read the argument of `send`."""
    frame = calling_frame("httpx._client", "send") if READING_BODIES.is_on else None
    if frame and "stream" not in frame.f_locals:
        READING_BODIES.turn_off("the argument stream of Client.send")
    return frame is None or bool(frame.f_locals.get("stream", True))


class Call(NamedTuple):
    """A running call of `Client.send`, as its local variables and those of its caller show it."""

    client: Any
    #: The first request, which a redirect or `auth` may follow with others.
    request: httpx.Request
    auth: httpx.Auth
    #: Whether the program has passed the argument `cookies`.
    has_own_cookies: bool
    #: Whether the program has called `send` itself, perhaps with a request that avoids the jar.
    is_built_by_program: bool


def running_call() -> Call | None:
    """Returns the client's call that is running, because httpx tells its transport neither the client nor `auth`."""
    if not RENEWING.is_on or (frame := calling_frame("httpx._client", "send")) is None:
        return None
    names = frame.f_locals
    if not (names.keys() >= {"self", "request"} and isinstance(names.get("auth"), httpx.Auth)):
        RENEWING.turn_off("the arguments request and auth of Client.send")
        return None
    outer = calling_frame("httpx._client", "request", frame) or calling_frame("httpx._client", "stream", frame)
    has_own_cookies = bool(outer and outer.f_locals.get("cookies"))
    return Call(names["self"], names["request"], names["auth"], has_own_cookies, is_built_by_program=outer is None)


def sources_of(body: Any) -> list[Any] | None:
    """Returns the files and iterators from which httpx reads a streamed body, or None if they are unknown."""
    if not REPEATING_UPLOADS.is_on:
        return None
    if type(body) is type(_FORM):
        return [field.file for field in body.fields if not isinstance(getattr(field, "file", b""), str | bytes)]
    return [body._stream] if type(body) is type(_FILE) else None
