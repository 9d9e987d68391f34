"""Remembers the `requests.Session` that has sent a request, so that a retry gets fresh cookies and a new signature.

Our adapter retries below the session, which would otherwise add both. "The jar" is the session's store of cookies. An
`auth` counts as a signer unless it only adds a fixed password.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self
from weakref import ref

from requests import PreparedRequest, Response, Session
from requests.auth import HTTPBasicAuth
from requests.cookies import extract_cookies_to_jar, get_cookie_header

from ._adapter import renewal
from ._private import requests as private


@dataclass(frozen=True)
class Caller:
    #: A weak reference. We keep good requests to test exits, but the end of the session must still release the leases.
    session: "ref[Session]"
    #: The cookies that the request has besides those of the jar. It is None if the program has set the header.
    own_cookies: list[str] | None
    #: What signs the request again. It is None if that is not possible, or if the request follows a redirect.
    auth: Callable[[PreparedRequest], PreparedRequest] | None
    #: Whether the request may have a signature that we cannot renew.
    has_lasting_signature: bool

    @classmethod
    def of(cls, sent: PreparedRequest) -> Self | None:
        """Call it while the session sends the request. Returns None if something else has called the adapter."""
        if (session := private.running_session()) is None:
            return None
        header = sent.headers.get("Cookie")
        own = renewal.own_cookies(header, _cookies_for(sent, session)) if isinstance(header, str) else []
        if (call := private.running_request(sent)) is None:
            # The program has prepared the request itself, perhaps with another `auth` or without the jar.
            avoids_jar = bool(own or (not header and _cookies_for(sent, session)))
            own_cookies = None if avoids_jar else own
            return cls(ref(session), own_cookies, auth=None, has_lasting_signature=_is_signer(session.auth))
        request, first = call
        auth: Any = session.auth if request.auth is None else request.auth
        is_first = (sent.method, sent.url) == (first.method, first.url)
        program_has_set_header = (
            is_first and header and any(name.lower() == "cookie" for name in (*request.headers, *session.headers))
        )
        return cls(
            session=ref(session),
            own_cookies=None if program_has_set_header else own,
            auth=auth if is_first and _is_signer(auth) else None,
            has_lasting_signature=False,
        )

    def keep_cookies(self, response: Response) -> None:
        if (session := self.session()) is not None:
            extract_cookies_to_jar(session.cookies, response.request, response.raw)  # type: ignore[no-untyped-call]

    def renew(self, sent: PreparedRequest) -> PreparedRequest:
        request = sent.copy()
        if (session := self.session()) is not None and self.own_cookies is not None:
            renewal.set_cookies(request.headers, self.own_cookies, _cookies_for(sent, session))
        if self.auth is None:
            return request
        return renewal.sign_again(request.url or "", lambda url: self._sign(request, url)) or request

    def _sign(self, request: PreparedRequest, url: str) -> tuple[PreparedRequest, str] | None:
        signed = request.copy()
        signed.url = url
        # `auth` registers its hooks again, but the session must run each of them only once.
        signed.hooks = {event: [] for event in request.hooks}
        signed.prepare_auth(self.auth)
        signed.hooks = request.hooks
        # If the body has grown, `auth` has added a second signature to the first one, so this copy is unusable.
        has_same_size = signed.headers.get("Content-Length") == request.headers.get("Content-Length")
        return (signed, signed.url or "") if has_same_size else None


def _is_signer(auth: object) -> bool:
    return type(auth) is not HTTPBasicAuth and callable(auth)


def _cookies_for(request: PreparedRequest, session: Session) -> str:
    """Returns the header Cookie that the session's jar would give this request now."""
    if not session.cookies:
        return ""
    bare = PreparedRequest()
    bare.url = request.url
    bare.headers = request.headers.copy()
    bare.headers.pop("Cookie", None)
    return get_cookie_header(session.cookies, bare) or ""  # type: ignore[no-untyped-call]
