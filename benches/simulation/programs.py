"""What a user's program does to get a page. The same program runs with our client and with round robin."""

from collections.abc import Awaitable, Callable
from typing import Protocol
from urllib.parse import urljoin

from . import clock
from .world.messages import Request, Response, Sender
from .world.sites import LOGIN_FORM, LOGIN_PATH, PASS_PATH, TOKEN_PATH


class HttpClient(Protocol):
    async def send(self, request: Request) -> Response:
        """Chooses the proxy and retries. If it gives up without a response, it raises NoResponse."""

    async def close(self) -> None: ...


class Session(Sender):
    """Follows redirects and keeps the latest cookie."""

    def __init__(self, client: HttpClient, timeout: float, record_call: Callable[[float], None]) -> None:
        super().__init__()
        self._client = client
        self._timeout = timeout
        self._record_call = record_call

    async def request(self, method: str, url: str, *, is_signed: bool = False) -> Response:
        started = clock.elapsed()
        headers = self.headers | (self.sign() if is_signed else {})
        try:
            response = await self._client.send(Request(method, url, headers, self._timeout, sender=self))
            while hop := response.next_hop():
                response = await self._client.send(hop)
        finally:
            self._record_call(clock.elapsed() - started)
        response.keep_cookie()
        return response


Program = Callable[[Session, str], Awaitable[Response]]


async def get(session: Session, url: str) -> Response:
    return await session.request("GET", url)


async def get_signed(session: Session, url: str) -> Response:
    return await session.request("GET", url, is_signed=True)


async def post(session: Session, url: str) -> Response:
    return await session.request("POST", url)


async def get_and_post(session: Session, url: str) -> Response:
    """Reads a form and then sends it."""
    await get(session, url)
    return await post(session, url)


async def get_logged_in(session: Session, url: str) -> Response:
    """Logs in before its first page, and again whenever the site shows its login form."""
    if "cookie" in session.headers:
        response = await get(session, url)
        if response.text != LOGIN_FORM:
            return response
    await post(session, urljoin(url, LOGIN_PATH))
    return await get(session, url)


async def get_past_challenge(session: Session, url: str) -> Response:
    response = await get(session, url)
    if "cf-mitigated" not in response.headers:
        return response
    await post(session, urljoin(url, PASS_PATH))
    return await get(session, url)


async def get_with_token(session: Session, url: str) -> Response:
    """Fetches a token before its first page, and another one after each 403."""
    if "authorization" in session.headers:
        response = await get(session, url)
        if response.status != 403:
            return response
    token = await post(session, urljoin(url, TOKEN_PATH))
    session.headers["authorization"] = token.text
    return await get(session, url)
