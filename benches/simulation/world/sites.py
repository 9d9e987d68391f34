"""The simulated websites, with logins, carts, challenges and the like.

Each has a `front`, which sees a request first. That is a site of the benchmark `failures`, with the bans, rate limits
and outages of the scenario. A request that the front accepts goes on to the method `page`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from urllib.parse import urljoin

from crawling.failures import answers
from crawling.failures.answers import Answer
from crawling.failures.site import BLOCK_PAGE, REFUSAL_SECONDS, Site, text_of

from .messages import NoResponse, Request, Response

LOGIN_PATH = "/login"
LOGIN_FORM = "<form>Please log in.</form>"
PASS_PATH = "/pass"
TOKEN_PATH = "/token"
#: A page that redirects leads to its own path with this prefix.
HOP_PREFIX = "/next"
#: One example in the table of known blocks redirects to a block page on this host.
BLOCK_HOST = "www.google.com"
GONE = Answer(410, "Gone")
#: A function that gets a request and its exit, and may return an answer that replaces the site's.
Override = Callable[[Request, str], Answer | None]


class Website:
    """Serves every path of every host."""

    #: The extra time that a proxy needs to open a tunnel to it.
    tunnel_seconds = 0.0

    def __init__(self, front: Site) -> None:
        self.front = front
        self.override: Override = lambda request, exit: None
        #: Whether an exit reaches no host at all, as when the peer behind a gateway's session has died.
        self.is_offline: Callable[[str], bool] = lambda exit: False
        self.unknown_hosts: set[str] = set()
        #: How often each URL that has a side effect was carried out.
        self.actions: Counter[str] = Counter()
        #: The cookies of the logins that the program has had to replace.
        self.lost_logins: set[str] = set()

    def connect_error(self, host: str, exit: str) -> Answer | None:
        return answers.NO_NAME if host in self.unknown_hosts else self.front.connect_error(host, exit)

    async def respond(self, request: Request, exit: str) -> Response:
        answer = answers.TOO_MANY if request.host == BLOCK_HOST else self.override(request, exit)
        if answer is None:
            answer = await self.front.answer(exit, request.host, request.path)
        else:
            await asyncio.sleep(request.timeout if answer == answers.HANG else REFUSAL_SECONDS)
        if not answer.status:
            raise NoResponse("the site has cut the connection")
        if answer == answers.REDIRECT:
            return Response.redirect(request, f"{BLOCK_PAGE}?continue={request.path}")
        return self.page(request, exit) if answer == answers.OK else Response.of(request, answer)

    def page(self, request: Request, exit: str) -> Response:
        """Answers a request that has not been refused."""
        return Response(request, 200, text_of(request.url))


class VisitorCookies(Website):
    """Gives every visitor a cookie that means nothing."""

    def page(self, request: Request, exit: str) -> Response:
        cookie = {} if "cookie" in request.headers else {"set-cookie": "visitor=1"}
        return Response(request, 200, text_of(request.url), cookie)


class Accounts(Website):
    """Shows its pages only after a login, which it ties to the address."""

    def __init__(self, front: Site) -> None:
        super().__init__(front)
        self._exits: dict[str, str] = {}

    def page(self, request: Request, exit: str) -> Response:
        if request.path == LOGIN_PATH:
            if "cookie" in request.headers:
                self.lost_logins.add(request.headers["cookie"])
            cookie = f"login={len(self._exits)}"
            self._exits[cookie] = exit
            return Response(request, 200, "Welcome.", {"set-cookie": cookie})
        if self._exits.get(request.headers.get("cookie", "")) != exit:
            return Response(request, 200, LOGIN_FORM)
        return super().page(request, exit)


class Orders(Website):
    """Carries out each POST, even if it then crashes or answers too late."""

    async def respond(self, request: Request, exit: str) -> Response:
        response = await super().respond(request, exit)
        has_failed_late = response.status in (answers.CRASH.status, answers.GATEWAY_TIMEOUT.status)
        if request.method == "POST" and (has_failed_late or response.text == text_of(request.url)):
            self.actions[request.url] += 1
        return response


class Cursor(Website):
    """Each good response but the front page advances a cursor, so a page that is sent twice loses records."""

    def page(self, request: Request, exit: str) -> Response:
        if request.path != "/":
            self.actions[request.url] += 1
        return super().page(request, exit)


class Cart(Website):
    """Each URL but that of the front page carries out an action, and redirects to a page with the result."""

    def page(self, request: Request, exit: str) -> Response:
        if request.path == "/" or request.method == "OPTIONS":
            return super().page(request, exit)
        if request.path.startswith(HOP_PREFIX):
            return Response(request, 200, text_of(urljoin(request.url, request.path.removeprefix(HOP_PREFIX))))
        self.actions[request.url] += 1
        return Response.redirect(request, HOP_PREFIX + request.path)


class OneTimeLinks(Cart):
    """Each URL redirects to its page only once."""

    def page(self, request: Request, exit: str) -> Response:
        return Response.of(request, GONE) if self.actions[request.url] else super().page(request, exit)


class Challenges(Website):
    """After its first pages, it challenges every request that has no pass for its address."""

    FREE_PAGES = 10

    def page(self, request: Request, exit: str) -> Response:
        if request.path == PASS_PATH:
            return Response(request, 200, "Passed.", {"set-cookie": f"pass={exit}"})
        if len(self.front.served) > self.FREE_PAGES and request.headers.get("cookie") != f"pass={exit}":
            return Response.of(request, answers.CHALLENGE_403)
        return super().page(request, exit)


class ExpiringTokens(Website):
    """Answers 403 to a token that has expired. A token is the time of its expiry."""

    TOKEN_SECONDS = 20

    def page(self, request: Request, exit: str) -> Response:
        if request.path == TOKEN_PATH:
            return Response(request, 200, str(self.front.now + self.TOKEN_SECONDS))
        if float(request.headers.get("authorization", 0)) < self.front.now:
            return Response.of(request, answers.FORBIDDEN)
        return super().page(request, exit)
