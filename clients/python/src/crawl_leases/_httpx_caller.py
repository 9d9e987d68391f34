"""Remembers the httpx client that has sent a request, so that a retry gets fresh cookies and a new signature.

A client adds the cookies of its store, "the jar", and runs `auth` before it passes a request to our transport. The
transport retries without going through the client again. So `Caller.of` notes how the client has prepared the request,
and `Caller.renew` repeats that for each retry.
"""

from contextlib import closing
from dataclasses import dataclass
from typing import Any, Self
from weakref import ref

import httpx

from ._adapter import renewal
from ._adapter.library import twin_of
from ._private import httpx as private


@dataclass(frozen=True)
class Caller:
    """The client behind one request, and what a retry of that request may renew."""

    #: A weak reference. We keep good requests to test exits, but the end of the client must still release the leases.
    client: "ref[Any]"
    #: Whether a retry gets the present cookies of the jar. If not, it keeps the header Cookie of the first attempt.
    renews_cookies: bool
    #: The cookies in the header that have not come from the jar. A retry keeps them.
    own_cookies: list[str]
    #: What signs the request again. It is None if that is not possible, or if the request follows a redirect.
    auth: httpx.Auth | None

    @classmethod
    def of(cls, request: httpx.Request) -> Self | None:
        """Call it while the client sends the request. Returns None if something else has called the transport."""
        call = private.running_call()
        if call is None:
            return None
        own_cookies = _own_cookies(request, call.client)
        renews_cookies = not _has_program_chosen_cookies(request, call, own_cookies)
        can_sign_again = _is_signed(request, call) and _can_run_twice(call.auth)
        return cls(
            client=ref(call.client),
            renews_cookies=renews_cookies,
            own_cookies=own_cookies,
            auth=call.auth if can_sign_again else None,
        )

    def keep_cookies(self, response: httpx.Response) -> None:
        """Stores the cookies of a response in the jar. The client cannot do that for a response that we retry."""
        client = self.client()
        if client is not None:
            client.cookies.extract_cookies(response)

    def renew(self, request: httpx.Request) -> httpx.Request:
        """Returns a copy for a retry, with the present cookies and a new signature as far as those are possible."""
        retry = _copy(request)
        client = self.client()
        if client is not None and self.renews_cookies:
            renewal.set_cookies(retry.headers, self.own_cookies, _cookies_for(request, client))
        signed = renewal.sign_again(str(retry.url), sign=lambda url: self._signed_copy(retry, url))
        if signed is None:
            return retry  # It keeps its old signature, if it has one.
        return signed

    def _signed_copy(self, request: httpx.Request, url: str) -> tuple[httpx.Request, str] | None:
        """Runs `auth` on a copy that has this URL. Returns the copy and its URL after that, or None if it fails."""
        if self.auth is None:
            return None
        unsigned = _copy(request)
        unsigned.url = httpx.URL(url)
        # The flow is a generator. Its first step signs the request, and any later ones would react to responses.
        with closing(self.auth.auth_flow(unsigned)) as flow:
            signed = next(flow)
        signed.extensions = request.extensions | signed.extensions
        if signed.headers.get("content-length") != request.headers.get("content-length"):
            return None  # `auth` has added a second signature to the one that was already in the body.
        if signed.method != request.method:
            return None  # The flow begins with a request of its own, for example for a token.
        return signed, str(signed.url)


def _own_cookies(request: httpx.Request, client: Any) -> list[str]:
    """Returns the cookies in the request's header that have not come from the client's jar."""
    header = request.headers.get("cookie")
    if not header:
        return []
    return renewal.own_cookies(header, _cookies_for(request, client))


def _has_program_chosen_cookies(request: httpx.Request, call: private.Call, own_cookies: list[str]) -> bool:
    """Whether the program has written the header Cookie itself, or has built a request that leaves out the jar."""
    if own_cookies:
        # They have come either from the argument `cookies`, which adds to the jar, or from a header of the program.
        return not call.has_own_cookies
    if call.is_built_by_program and not request.headers.get("cookie"):
        # It has no cookies. If the jar has some for it, the program has left those out.
        return bool(_cookies_for(request, call.client))
    return False


def _is_signed(request: httpx.Request, call: private.Call) -> bool:
    """Whether `auth` may have signed this request. It runs for the first request of a call, and not for redirects."""
    adds_at_most_a_password = type(call.auth) in (httpx.Auth, httpx.BasicAuth, httpx.NetRCAuth)
    if adds_at_most_a_password:
        return False
    return request.method == call.request.method and _is_same_page(request, call.request)


def _can_run_twice(auth: httpx.Auth) -> bool:
    """Whether a second flow of `auth` may begin. The client's own one is still running, and may hold a lock."""
    kind = type(auth)
    has_own_flow = any(getattr(kind, it) is not getattr(httpx.Auth, it) for it in ("sync_auth_flow", "async_auth_flow"))
    if has_own_flow:
        return False
    has_lock = any(hasattr(it, "acquire") for it in (*vars(auth).values(), *vars(kind).values()))
    return not has_lock


def _is_same_page(request: httpx.Request, other: httpx.Request) -> bool:
    return request is other or renewal.is_same_page(str(request.url), str(other.url))


def _copy(request: httpx.Request) -> httpx.Request:
    copy = twin_of(request)
    copy.headers = request.headers.copy()
    return copy


def _cookies_for(request: httpx.Request, client: Any) -> str:
    """Returns the header Cookie that the client's jar would give this request now."""
    if not client.cookies:
        return ""
    return str(httpx.Request("GET", request.url, cookies=client.cookies).headers.get("cookie", ""))
