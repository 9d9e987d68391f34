"""The retry loop of the adapters for requests, httpx, aiohttp and Crawlee."""

import asyncio
import inspect
import math
import os
import uuid
import weakref
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Collection, Coroutine, Mapping
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from time import monotonic
from typing import Any, ClassVar, Generic, NamedTuple, TypedDict, TypeVar
from urllib.parse import unquote, urljoin, urlsplit

from .. import _background
from .._lease.exit import hide_password
from .._lease.holding import MIN_REPLACE_SECONDS
from .._lease.lease import Client
from .._lease.wanted import Wanted, session_name, source_of, switch, whole_seconds
from .._log.crawl_log import CrawlLog
from .._page.challenges import ChallengeCheck
from .._page.crawl import IDEMPOTENT, SAFE_METHODS, Crawl, at_least, wanted_for
from .._page.page import Page
from .._page.redirects import RedirectChain
from .._pool.login import LoginSign
from .._pool.pool import LeaseManager
from .._pool.rotation import Policy
from .._pool.site import Use
from .._responses.meter import Meter
from .._responses.outcome import Outcome, Result, StatusCodes
from .._responses.tunnel import IDLE_SECONDS, NetworkError
from ..errors import ConfigurationError, NoProxyAvailable, PageRefused

T = TypeVar("T")
Request = TypeVar("Request")
Response = TypeVar("Response")
Transport = TypeVar("Transport")

#: The default of `max_leases`.
MAX_LEASES = 16
#: The connections of so many exits stay open, besides those of the leases for one site.
MAX_ROUTES = 32
#: A crawl of up to FEW_HOSTS hosts returns to its exits, so it keeps more connections and saves their TLS handshakes.
FEW_HOSTS, ROUTES_PER_LEASE, MAX_ROUTES_OF_FEW_HOSTS = 2, 8, 128

#: The libraries follow a redirect with a new call. This has the last redirect of the thread or task.
_last_redirect: ContextVar[list["_Redirect"]] = ContextVar("last_redirect")


class Options(TypedDict, total=False):
    """The keyword arguments of all adapters. docs/crawlers.md describes them."""

    selector: Mapping[str, str] | None
    session: str | int | None
    rule: Callable[[Any], Any] | None
    banned_status: Collection[int]
    rate_limited_status: Collection[int]
    known_blocks: bool | None
    raise_refused: bool | None
    retries: int
    max_leases: int
    requests_per_proxy: int | None
    pace: bool
    rotate: bool | None
    wait: float | None
    ttl: float
    client: Client | None


class Library(ABC, Generic[Request, Response, Transport]):
    """What the loop needs of an HTTP library. A transport has the connections through one exit."""

    #: Whether the methods block instead of suspending.
    blocks: ClassVar[bool] = False
    #: No response came.
    network_errors: ClassVar[tuple[type[Exception], ...]]
    #: The library for which the warning about an unknown block prints a rule.
    dialect: ClassVar[str] = "requests"

    @abstractmethod
    def open(self, use: Use) -> Transport: ...

    @abstractmethod
    async def close(self, transport: Transport) -> None: ...

    @abstractmethod
    async def send(self, transport: Transport, request: Request, meter: Meter) -> Response: ...

    @abstractmethod
    def request_headers(self, request: Request) -> Mapping[str, str]:
        """Their names ignore case."""

    @abstractmethod
    def head(self, response: Response) -> tuple[int, Mapping[str, str]]:
        """Returns the status code and the headers, whose names ignore case."""

    @abstractmethod
    async def discard(self, response: Response) -> None: ...

    @abstractmethod
    def was_not_sent(self, error: Exception) -> bool:
        """Whether the site cannot have got the request."""

    async def body(self, response: Response) -> bytes | None:
        """Returns the whole decompressed body, which may be a block page, unless the program streams it."""
        return None

    def for_rule(self, response: Response) -> Response:
        """Returns a twin if a rule that reads the response could change what the program reads from it later."""
        return response

    def mark(self, response: Response, block: str | None) -> None:
        """The program gets this response, and `block` is the name of the known block that it shows."""
        response.lease_block = block  # type: ignore[attr-defined]

    def final_url(self, response: Response) -> str | None:
        """Returns where the redirects have ended, if `send` has followed any."""
        return None

    def last_hop(self, response: Response | Exception) -> tuple[Request, str] | None:
        """Returns the request at which the redirects have ended, and its method, if `send` has followed any."""
        return None

    def follows(self, request: Request, first: Request, redirect: Response) -> bool:
        """Whether the library sends `request` by itself, within the program's call that got `redirect` for `first`."""
        return False

    def without_login(self, request: Request) -> Request:
        """Returns a copy of a GET or a HEAD that sends no LOGIN_HEADERS, and whose response sets no cookie."""
        raise NotImplementedError("only a browser needs no such copy")

    def replace_request(self, hop: Request, earlier: Request, response: Response) -> None:
        """The library has asked for `hop`, but gets the response to a request from before the redirect."""

    def is_streaming(self, response: Response) -> bool:
        """Whether the body is still on its way, so that its transport and its exit must stay."""
        return False


@dataclass
class Route(Generic[Response, Transport]):
    transport: Transport
    requests: int = 0
    #: When a request last passed its proxy.
    last_used: float = 0
    responses: "weakref.WeakSet[Response]" = field(default_factory=weakref.WeakSet)
    #: At a gateway: the proxy URL and the site whose next request may take this route, and whether its last one failed.
    free_for: tuple[str, Wanted] | None = field(default=None, repr=False)
    has_failed: bool = False


class _Call(NamedTuple):
    request: Any
    method: str
    url: str
    can_resend: bool
    is_stream: bool


class _Redirect(NamedTuple):
    crawl: object
    target: str
    chain: RedirectChain[_Call]
    first_response: Any


class Adapter(Generic[Request, Response, Transport]):
    def __init__(
        self,
        library: Library[Request, Response, Transport],
        pool: str | None,
        *,
        selector: Mapping[str, str] | None = None,
        session: str | int | None = None,
        rule: Callable[[Response], Any] | None = None,
        banned_status: Collection[int] | None = None,
        rate_limited_status: Collection[int] | None = None,
        known_blocks: bool | None = None,
        raise_refused: bool | None = None,
        retries: int = 5,
        max_leases: int | None = None,
        requests_per_proxy: int | None = None,
        pace: bool = True,
        rotate: bool | None = None,
        wait: float | None = None,
        ttl: float = 300,
        client: Client | None = None,
    ) -> None:
        self._library = library
        self._source = source_of(pool, selector)
        self._session = session_name(session)
        self._rule = rule
        self.codes = StatusCodes.of(
            _status_codes("banned_status", banned_status),
            _status_codes("rate_limited_status", rate_limited_status),
            paces=switch("pace", pace),
            known_blocks=None if known_blocks is None else switch("known_blocks", known_blocks),
        )
        self._raises = None if raise_refused is None else switch("raise_refused", raise_refused)
        self._retries = at_least(0, "retries", retries)
        if requests_per_proxy is not None:
            at_least(1, "requests_per_proxy", requests_per_proxy)
        self._limits = MAX_LEASES if max_leases is None else at_least(1, "max_leases", max_leases), requests_per_proxy
        if rotate is not None and switch("rotate", rotate) and self._session:
            raise ConfigurationError("a session keeps its exit: leave out either session or rotate=True")
        policy = Policy(from_start=bool(rotate), skips_waits=max_leases is None, takes_extras=max_leases is None)
        self._rotation = None if rotate is False else policy
        self._pace = pace
        self._wait = math.inf if wait is None else whole_seconds("wait", wait)
        self._ttl = whole_seconds("ttl", ttl)
        self._client = client or Client()
        self._lock = _background.lock()
        #: By process ID: leases and connections do not survive a fork.
        self._crawls: dict[int, Crawl[Request]] = {}
        self._closed_in_process: int | None = None
        self._routes: OrderedDict[str, Route[Response, Transport]] = OrderedDict()

    async def fetch(
        self,
        request: Request,
        method: str,
        url: str,
        *,
        can_resend: bool = True,
        is_stream: bool = False,
        on_give_up: Callable[[], None] = lambda: None,
    ) -> Response:
        """`can_resend`: the body of the request is in memory. `is_stream`: no rule can read that of the response."""
        crawl = self._crawl()
        wanted = wanted_for(self._source, urlsplit(url).hostname or "", self._session, self._ttl, self._pace)
        page = Page(crawl, wanted, url)
        call = own = _Call(request, method, url, can_resend, is_stream)
        redirect = self._claim_redirect(crawl, page, call)
        if chain := redirect.chain if redirect else None:
            page = chain.add_hop(page, call)
        while True:
            use, response, outcome, tries_again = await self._attempt(crawl, page, call)
            if tries_again and chain and chain.may_restart(outcome):
                chain.restart(outcome)
                page, call = chain.first
            elif not tries_again:
                if not (self._pace and outcome.result == Result.OK and outcome.redirect):
                    break
                may_restart = call.method in SAFE_METHODS and call.can_resend
                chain = chain or RedirectChain(page, call, restarts=self._retries if may_restart else 0)
                chain.follow(page, use, outcome.redirect)
                # A new query may have a token that is valid only for this exit.
                if chain.next is None or chain.next[1].url != self._location(call, response):
                    first_response = redirect.first_response if redirect else response
                    _last_redirect.set([_Redirect(crawl, outcome.redirect, chain, first_response)])
                    break
                page, call = chain.next
            await self._discard(response)
        raises = self._raises_for(outcome)
        # A program that answers a challenge with a status such as 200 may then ask its library for a retry.
        if raises or (outcome.result != Result.OK and not (outcome.block and outcome.looks_like_success)):
            on_give_up()
        if isinstance(response, Exception):
            raise response
        if raises:
            await self._discard(response)
            raise PageRefused(page.url, outcome.status or 0, outcome.block)
        self._library.mark(response, outcome.block)
        if chain and not outcome.redirect:
            chain.end(outcome)
        if chain and call is not own:
            chain.forget(own)
            self._library.replace_request(request, call.request, response)
        return response

    def _claim_redirect(self, crawl: object, page: Page[Request], call: _Call) -> _Redirect | None:
        """Returns the last redirect if this call is its hop. Tasks inherit the list, so only one of them gets it."""
        try:
            last = _last_redirect.get([]).pop()
        except IndexError:
            return None
        is_target = last.crawl is crawl and unquote(last.target) == unquote(page.host_and_path)
        if not is_target or call.method not in SAFE_METHODS:
            return None
        return last if self._library.follows(call.request, last.chain.first[1].request, last.first_response) else None

    def _raises_for(self, outcome: Outcome) -> bool:
        """Programs from before `raise_refused` expect PageRefused only for the pages that they call bans themselves."""
        if outcome.block:
            return bool(self._raises)
        return outcome.result != Result.OK and outcome.looks_like_success and self._raises is not False

    def _location(self, call: _Call, response: Any) -> str:
        return urljoin(call.url, self._library.head(response)[1]["location"])

    async def _attempt(
        self, crawl: Crawl[Request], page: Page[Request], call: _Call
    ) -> tuple[Use, Response | Exception, Outcome, bool]:
        """The last result says whether to try again."""
        request, method, url = call.request, call.method, call.url
        sent = request if page.next_hop is None else page.next_hop
        use = await self._take(crawl, page)
        route = self._choose_route(use)
        response: Response | Exception | None = None
        try:
            response, outcome = await self._send(crawl, use, sent, url, route, has_body=not call.is_stream)
            hop, last_method = self._library.last_hop(response) or (None, method)
            if hop is not None and hop is not sent:
                page.redirected_use = use
            elif hop is None and not page.was_redirected:
                page.next_hop = page.redirected_use = None
            if call.can_resend and not call.is_stream:
                page.remember(method, outcome, lambda: request)
            is_safe = last_method in IDEMPOTENT or self._was_not_processed(response, outcome)
            if outcome.result == Result.ERROR:
                outcome = await self._result(page.check_proxy(use, outcome))
            if outcome.is_proxy_at_fault or (outcome.no_tunnel and use.member.backoff.is_failing):
                await self._close_idle_routes()
            may_repeat = self._retries > 0 and is_safe and call.can_resend and not outcome.is_block_url
            may_retry = may_repeat and page.retries < self._retries
            check = ChallengeCheck(page, use, request, method, self._result, partial(self._send_anonymously, page))
            page.retries_challenge = await check.is_retried(outcome, may_repeat=may_repeat)
            evidence, control_request = page.observe(use, method, outcome, may_retry=may_retry, may_repeat=may_repeat)
            control = None
            if control_request is not None and await self._result(_background.submit(crawl.leases.wait_turn(use))):
                control_response, control = await self._send(crawl, use, control_request, url, route)
                await self._discard(control_response)
                if hop is not None and control.result != Result.OK and self._library.last_hop(control_response):
                    control = replace(control, redirect=page.host_and_path)  # The redirect itself is the refusal.
        except BaseException:
            page.abandon(use, was_sent=True)
            await self._discard(response)
            raise
        if _has_own_route(use):
            is_good = outcome.result == Result.OK and not evidence.redirects_to_refusal
            self._give_back_route(route, use, has_worked=is_good)
        headers = {} if isinstance(response, Exception) else self._library.head(response)[1]
        sign = LoginSign.of(method, self._library.request_headers(request), headers)
        tries_again = page.decide(use, evidence, control, sign)
        if hop is not None:
            # As in a RedirectChain, a form is never sent again, and a failing proxy is no reason to start again.
            resumes = page.repeats_hop or method not in SAFE_METHODS or (self._pace and outcome.status is None)
            page.next_hop = hop if resumes else None
        return use, response, outcome, tries_again

    async def close(self) -> None:
        """Releases all leases. The next request starts anew."""
        with self._lock:
            if crawl := self._crawls.pop(os.getpid(), None):
                self._closed_in_process = os.getpid()
        releasing = _background.submit(crawl.leases.close()) if crawl else None
        if crawl:
            crawl.log.close_shared()
        while self._routes:
            await self._library.close(self._routes.popitem()[1].transport)
        if releasing and self._library.blocks:
            releasing.result()
        elif releasing:
            await asyncio.shield(asyncio.wrap_future(releasing))

    def release_soon(self) -> None:
        """Releases the leases of an adapter that is garbage. It may interrupt any code, so it waits for nothing."""
        if crawl := self._crawls.pop(os.getpid(), None):
            _background.submit(crawl.leases.close())

    def _was_not_processed(self, response: Response | Exception, outcome: Outcome) -> bool:
        if isinstance(response, Exception):
            return outcome.was_not_sent or self._library.was_not_sent(response)
        return outcome.was_not_sent or outcome.was_turned_away

    @property
    def _patience(self) -> float:
        """The seconds that a page may wait. Even a free proxy takes a moment to lease."""
        return max(self._wait, MIN_REPLACE_SECONDS)

    def _crawl(self) -> Crawl[Request]:
        with self._lock:
            if os.getpid() not in self._crawls:
                self._routes.clear()
                api, log = self._client.api(), CrawlLog.open_shared(was_closed=self._closed_in_process == os.getpid())
                self._crawls[os.getpid()] = Crawl(
                    LeaseManager(api, *self._limits, rotation=self._rotation, on_wait=log.wait),
                    log,
                    retries=self._retries,
                    patience=self._patience,
                    raise_option=None if self._raises else "raise_refused=True",
                    dialect=self._library.dialect,
                )
            return self._crawls[os.getpid()]

    async def _take(self, crawl: Crawl[Request], page: Page[Request]) -> Use:
        patience = self._patience
        deadline = monotonic() + patience - (page.fallback.waited if page.fallback.pools else 0)

        def gives_up() -> bool:
            nonlocal deadline
            # A request that waits for the pace has a proxy.
            if patience < math.inf and (page.is_held_back or crawl.leases.is_held_back(page.fallback.wanted)):
                deadline = monotonic() + patience
            return monotonic() > deadline

        taken = page.take(gives_up)
        try:
            use = await self._result(taken)
        except BaseException:
            page.cancel(taken)
            raise
        if use is None:
            message = f"no proxy for {page.wanted.target} became free in time"
            raise crawl.leases.obstacle(page.fallback.wanted) or NoProxyAvailable(message, {}, retry_after=1)
        return use

    async def _result(self, future: "Future[T]") -> T:
        """If the wait is interrupted, the future is cancelled."""
        return _background.wait(future) if self._library.blocks or future.done() else await asyncio.wrap_future(future)

    async def _send(
        self, crawl: Crawl[Request], use: Use, request: Request, url: str, route_name: str, *, has_body: bool = True
    ) -> tuple[Response | Exception, Outcome]:
        route, unused = self._enter_route(route_name, use, crawl.hosts)
        response: Response | Exception
        try:
            for transport in unused:
                await self._library.close(transport)
            use.mark_sent()
            meter = Meter(lambda size: crawl.leases.count_soon(use, bytes=size))
            response = await self._library.send(route.transport, request, meter)
            with self._lock:
                route.responses.add(response)
            body = await self._body(response) if has_body else None
        except self._library.network_errors as error:
            response = error
        except Exception as error:
            hide_password(error, use.exit)
            raise
        finally:
            with self._lock:
                route.requests -= 1
        if isinstance(response, Exception):
            return response, self.codes.read_error(NetworkError(response), use.exit)
        try:
            ruling = await self._apply_rule(response) if has_body else None
            status, headers = self._library.head(response)
            final_url = self._library.final_url(response)
            outcome = self.codes.read_response(url, status, headers, ruling, use.exit, body=body, final_url=final_url)
            route.last_used = route.last_used if outcome.no_tunnel else monotonic()
            return response, outcome
        except BaseException:
            await self._discard(response)
            raise

    async def _send_anonymously(self, page: Page[Request], request: Request, use: Use) -> Outcome:
        request = self._library.without_login(request)
        response, outcome = await self._send(page.crawl, use, request, page.url, self._choose_route(use))
        await self._discard(response)
        return outcome

    async def _body(self, response: Response) -> bytes | None:
        if not self.codes.wants_body(*self._library.head(response)):
            return None
        try:
            return await self._library.body(response)
        except BaseException:
            await self._discard(response)
            raise

    async def _apply_rule(self, response: Response) -> object:
        if self._rule is None:
            return None
        shown = self._library.for_rule(response)
        ruling = self._rule(shown)
        if inspect.isawaitable(ruling) and not self._library.blocks:
            ruling = await ruling
        # A rule may leave a note for the program, such as the page that it has parsed.
        for name in vars(shown).keys() - vars(response).keys():
            if not name.startswith("_"):
                setattr(response, name, getattr(shown, name))
        # It may also correct the encoding. A new twin shows what that was, without fixing it in the response.
        encoding = None if shown is response else getattr(shown, "encoding", None)
        if encoding and encoding != getattr(self._library.for_rule(response), "encoding", None):
            response.encoding = encoding  # type: ignore[attr-defined]
        return ruling

    def _choose_route(self, use: Use) -> str:
        """The leases of a rotating gateway have the same URL, so they share the connections that have worked."""
        if not _has_own_route(use):
            return use.route
        with self._lock:
            for name, route in reversed(self._routes.items()):
                if route.free_for == (use.exit.url, use.leases.wanted) and not self._is_streaming(route):
                    route.free_for = None
                    return name
        return uuid.uuid4().hex

    def _give_back_route(self, name: str, use: Use, *, has_worked: bool) -> None:
        with self._lock:
            if route := self._routes.get(name):
                route.free_for = (use.exit.url, use.leases.wanted) if has_worked else None
                route.has_failed = not has_worked

    def _enter_route(self, name: str, use: Use, hosts: int) -> tuple[Route[Response, Transport], list[Transport]]:
        """Also returns the transports that are no longer kept."""
        with self._lock:
            route = self._routes[name] = self._routes.get(name) or Route(self._library.open(use))
            self._routes.move_to_end(name)
            route.requests += 1
            use.history.is_streaming = partial(self._is_streaming, route)
            unused = []
            kept = MAX_ROUTES + use.leases.size
            if hosts <= FEW_HOSTS and use.exit.is_fixed:
                kept = max(kept, min(ROUTES_PER_LEASE * use.leases.size, MAX_ROUTES_OF_FEW_HOSTS))
            elif _has_own_route(use):
                kept = MAX_ROUTES + sum(max(1, member.requests) for member in use.leases.members.copy())
            for age, (key, old) in enumerate(reversed(list(self._routes.items()))):
                if (age >= kept or old.has_failed) and not old.requests and not self._is_streaming(old):
                    unused.append(self._routes.pop(key).transport)
            return route, unused

    async def _close_idle_routes(self) -> None:
        with self._lock:
            idle = [
                self._routes.pop(name)
                for name, route in list(self._routes.items())
                if not route.requests and monotonic() > route.last_used + IDLE_SECONDS and not self._is_streaming(route)
            ]
        for route in idle:
            await self._library.close(route.transport)

    def _is_streaming(self, route: Route[Response, Transport]) -> bool:
        with self._lock:
            return any(map(self._library.is_streaming, route.responses))

    async def _discard(self, response: Response | Exception | None) -> None:
        if response is not None and not isinstance(response, Exception):
            await self._library.discard(response)


def twin_of(response: T) -> T:
    """Returns a shallow copy. For `copy.copy`, the libraries would read the body or drop attributes."""
    twin = object.__new__(type(response))
    vars(twin).update(vars(response))
    return twin


def _has_own_route(use: Use) -> bool:
    """Each connection of a gateway may have another exit. In a shared route, one refusal would end them all."""
    return not use.exit.is_fixed and use.leases.wanted.session is None


def _status_codes(option: str, codes: Collection[int] | None) -> set[int] | None:
    return None if codes is None else {at_least(100, f"each {option}", code) for code in codes}


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a method of an adapter whose library blocks. It never suspends, so it needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking adapter has suspended")
