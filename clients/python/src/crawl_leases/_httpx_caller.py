"""Remembers the httpx client that has sent a request, so that a retry gets fresh cookies and a new signature.

Our transport retries below the client, which would otherwise add both. "The jar" is the client's store of cookies. An
`auth` counts as a signer unless it only adds a fixed password.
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
    #: A weak reference. We keep good requests to test exits, but the end of the client must still release the leases.
    client: "ref[Any]"
    #: The cookies that the request has besides those of the jar. It is None if the program has set the header.
    own_cookies: list[str] | None
    #: What signs the request again. It is None if that is not possible, or if the request follows a redirect.
    auth: httpx.Auth | None
    #: Whether the request may have a signature that we cannot renew.
    has_lasting_signature: bool

    @classmethod
    def of(cls, sent: httpx.Request) -> Self | None:
        """Call it while the client sends the request. Returns None if something else has called the transport."""
        if (call := private.running_call()) is None:
            return None
        header = sent.headers.get("cookie")
        own = renewal.own_cookies(header, _cookies_for(sent, call.client)) if header else []
        # In these two cases, the program has chosen the header Cookie itself, so a retry leaves it as it is.
        lacks_jar = call.is_built_by_program and not header and _cookies_for(sent, call.client)
        has_own_header = own and not call.has_own_cookies
        is_signer = type(call.auth) not in (httpx.Auth, httpx.BasicAuth, httpx.NetRCAuth)
        is_signed = is_signer and sent.method == call.request.method and _is_same_page(sent, call.request)
        can_sign = is_signed and _can_run_twice(call.auth)
        return cls(
            client=ref(call.client),
            own_cookies=None if lacks_jar or has_own_header else own,
            auth=call.auth if can_sign else None,
            has_lasting_signature=is_signed and not can_sign,
        )

    def keep_cookies(self, response: httpx.Response) -> None:
        if (client := self.client()) is not None:
            client.cookies.extract_cookies(response)

    def renew(self, sent: httpx.Request) -> httpx.Request:
        request = _copy(sent)
        if (client := self.client()) is not None and self.own_cookies is not None:
            renewal.set_cookies(request.headers, self.own_cookies, _cookies_for(sent, client))
        return renewal.sign_again(str(request.url), lambda url: self._sign(request, url)) or request

    def _sign(self, request: httpx.Request, url: str) -> tuple[httpx.Request, str] | None:
        """Returns a signed copy and its URL, or None if that fails. Only the first step of the `auth` flow runs."""
        if self.auth is None:
            return None
        unsigned = _copy(request)
        unsigned.url = httpx.URL(url)
        with closing(self.auth.auth_flow(unsigned)) as flow:
            signed = next(flow)
        signed.extensions = request.extensions | signed.extensions
        # If the body has grown, `auth` has added a second signature to the first one, so this copy is unusable.
        has_same_size = signed.headers.get("content-length") == request.headers.get("content-length")
        return (signed, str(signed.url)) if has_same_size and signed.method == request.method else None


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
