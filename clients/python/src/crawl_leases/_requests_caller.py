"""Remembers the `requests.Session` that has sent a request, so that a retry gets fresh cookies and a new signature.

A session adds the cookies of its store, "the jar", and runs `auth` before it passes a request to our adapter. The
adapter retries without going through the session again. So `Caller.of` notes how the session has prepared the request,
and `Caller.renew` repeats that for each retry.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self
from weakref import ref

from requests import PreparedRequest, Request, Response, Session
from requests.auth import HTTPBasicAuth
from requests.cookies import extract_cookies_to_jar, get_cookie_header

from ._adapter import renewal
from ._private import requests as private


@dataclass(frozen=True)
class Caller:
    """The session behind one request, and what a retry of that request may renew."""

    #: A weak reference. We keep good requests to test exits, but the end of the session must still release the leases.
    session: "ref[Session]"
    #: Whether a retry gets the present cookies of the jar. If not, it keeps the header Cookie of the first attempt.
    renews_cookies: bool
    #: The cookies in the header that have not come from the jar. A retry keeps them.
    own_cookies: list[str]
    #: What signs the request again. It is None if that is not possible, or if the request follows a redirect.
    auth: Callable[[PreparedRequest], PreparedRequest] | None

    @classmethod
    def of(cls, request: PreparedRequest) -> Self | None:
        """Call it while the session sends the request. Returns None if something else has called the adapter."""
        session = private.running_session()
        if session is None:
            return None
        own_cookies = _own_cookies(request, session)
        session_call = private.running_request(request)

        if session_call is None:
            # The program has prepared the request itself and called `session.send`. We do not know its `auth`.
            return cls(
                session=ref(session),
                renews_cookies=not _was_prepared_without_jar(request, session, own_cookies),
                own_cookies=own_cookies,
                auth=None,
            )

        # The program has called a method such as `session.get`. That sends a first request, and then its redirects.
        program_arguments, before_redirects = session_call
        follows_redirect = (request.method, request.url) != (before_redirects.method, before_redirects.url)
        if follows_redirect:
            # The session builds the header Cookie anew after a redirect, and does not run `auth` again.
            renews_cookies = True
            signer = None
        else:
            renews_cookies = not _has_header_of_program(request, program_arguments, session)
            signer = _signer_of(program_arguments, session)
        return cls(ref(session), renews_cookies, own_cookies, auth=signer)

    def keep_cookies(self, response: Response) -> None:
        """Stores the cookies of a response in the jar. The session cannot do that for a response that we retry."""
        session = self.session()
        if session is not None:
            extract_cookies_to_jar(session.cookies, response.request, response.raw)  # type: ignore[no-untyped-call]

    def renew(self, request: PreparedRequest) -> PreparedRequest:
        """Returns a copy for a retry, with the present cookies and a new signature as far as those are possible."""
        retry = request.copy()
        session = self.session()
        if session is not None and self.renews_cookies:
            renewal.set_cookies(retry.headers, self.own_cookies, _cookies_for(request, session))
        if self.auth is None:
            return retry
        signed = renewal.sign_again(retry.url or "", sign=lambda url: self._signed_copy(retry, url))
        if signed is None:
            return retry  # It keeps its old signature.
        return signed

    def _signed_copy(self, request: PreparedRequest, url: str) -> tuple[PreparedRequest, str] | None:
        """Runs `auth` on a copy that has this URL. Returns the copy and its URL after that, or None if it fails."""
        signed = request.copy()
        signed.url = url
        # `auth` registers its hooks again, but the session must run each of them only once.
        signed.hooks = {event: [] for event in request.hooks}
        signed.prepare_auth(self.auth)
        signed.hooks = request.hooks
        if signed.headers.get("Content-Length") != request.headers.get("Content-Length"):
            return None  # `auth` has added a second signature to the one that was already in the body.
        return signed, signed.url or ""


def _own_cookies(request: PreparedRequest, session: Session) -> list[str]:
    """Returns the cookies in the request's header that have not come from the session's jar."""
    header = request.headers.get("Cookie")
    if not isinstance(header, str):
        return []
    return renewal.own_cookies(header, _cookies_for(request, session))


def _was_prepared_without_jar(request: PreparedRequest, session: Session, own_cookies: list[str]) -> bool:
    """Whether the cookies of a request that the program has prepared itself show that it has not used the jar."""
    if own_cookies:
        return True
    if request.headers.get("Cookie"):
        return False  # All its cookies are in the jar.
    # It has no cookies. If the jar has some for it, the program has left those out.
    return bool(_cookies_for(request, session))


def _has_header_of_program(request: PreparedRequest, program_arguments: Request, session: Session) -> bool:
    """Whether the program has written the request's header Cookie, in the `headers` of its call or of the session."""
    if not request.headers.get("Cookie"):
        return False
    return any(name.lower() == "cookie" for name in (*program_arguments.headers, *session.headers))


def _signer_of(program_arguments: Request, session: Session) -> Any:
    """Returns the `auth` of the call or else that of the session, or None if that signs nothing."""
    auth = session.auth if program_arguments.auth is None else program_arguments.auth
    return auth if callable(auth) and type(auth) is not HTTPBasicAuth else None


def _cookies_for(request: PreparedRequest, session: Session) -> str:
    """Returns the header Cookie that the session's jar would give this request now."""
    if not session.cookies:
        return ""
    bare = PreparedRequest()
    bare.url = request.url
    bare.headers = request.headers.copy()
    bare.headers.pop("Cookie", None)
    return get_cookie_header(session.cookies, bare) or ""  # type: ignore[no-untyped-call]
