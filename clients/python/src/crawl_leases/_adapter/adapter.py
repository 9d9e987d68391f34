"""Drives the pages of an HTTP library: carries out their steps, and follows their retries and redirects.

A `Page` is one URL with all attempts to fetch it, and yields the steps of `_page/steps.py`. Each attempt gets a
`Ticket` for one request through a lease, and sends that over a route, which has the connections through one exit. A hop
is a request that follows a redirect. After a failure, a control request may test the exit with a page that has worked.

The methods are coroutines even for a library that blocks. They then never suspend, and `run_blocking` runs them.
"""

import asyncio
import inspect
import math
import os
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from time import monotonic
from typing import Any, Generic, NamedTuple, TypedDict, TypeVar
from urllib.parse import unquote, urljoin, urlsplit
from weakref import finalize

from .. import _background
from .._lease.exit import hide_password
from .._lease.holding import MIN_REPLACE_SECONDS
from .._lease.lease import Client
from .._lease.wanted import LARGEST_NUMBER, at_least, session_name, source_of, switch, wanted_for, whole_seconds
from .._log.crawl_log import CrawlLog
from .._page.acquire import Acquire
from .._page.case import IDEMPOTENT, SAFE_METHODS, Sent
from .._page.crawl import Crawl
from .._page.deadline import Deadline, deadline_seconds, running_deadline
from .._page.page import Page
from .._page.redirects import RedirectChain
from .._page.steps import AnonymousControl, Check, CloseIdleConnections, Control, Cursor, Done, Final, Wait
from .._pool import Policy, Pool, RefusalCookies, Ticket
from .._responses.meter import Meter
from .._responses.outcome import Outcome, Result, StatusCodes
from .._responses.tunnel import NetworkError
from .._rule.attempt import SUSPECT_STREAK
from ..errors import ApiError, ConfigurationError, NoProxyAvailable, PageRefused, UnusableUrl
from . import front_page
from .library import Library, Request, Response, Transport
from .routes import Routes

T = TypeVar("T")

#: The default of `max_leases`.
MAX_LEASES = 16

#: The libraries follow a redirect with a new call. This has the last redirect of the thread or task. It is in a list,
#: because tasks inherit the variable, and only the one that pops the redirect may go on with it.
_last_redirect: ContextVar[list["_Redirect"]] = ContextVar("last_redirect")


class Options(TypedDict, total=False):
    """The keyword arguments of all adapters. docs/reference/client-options.md describes them."""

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
    deadline: float | None
    ttl: float
    client: Client | None


class _Call(NamedTuple):
    """A request that the library has passed to `Adapter.fetch`."""

    request: Any
    method: str
    url: str
    can_resend: bool
    is_stream: bool


class Attempted(NamedTuple):
    """How one attempt has ended."""

    ticket: Ticket
    #: The library's response or its exception.
    response: Any
    outcome: Outcome
    tries_again: bool
    #: If one attempt includes the redirects, as with Crawlee, this is the hop at which the next one begins.
    resumed: Any


class _KeptRefusal(NamedTuple):
    """The refusal that the program gets if the deadline passes before another response has come."""

    page: Page
    call: _Call
    attempted: Attempted


class _Redirect(NamedTuple):
    """A redirect that the library has got, and that its next call may follow."""

    crawl: object
    target: str
    page: Page
    #: The redirects up to this one. It is None if this one is a refusal that was given up.
    chain: RedirectChain[_Call] | None
    #: The first request of the program's call, and its response.
    first: tuple[Any, Any]


class Adapter(Generic[Request, Response, Transport]):
    """Fetches the pages of one session, client or transport of a library through leased proxies."""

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
        deadline: float | None = None,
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
        self._raise_refused = None if raise_refused is None else switch("raise_refused", raise_refused)
        self._retries = at_least(0, "retries", retries)
        if requests_per_proxy is not None:
            at_least(1, "requests_per_proxy", requests_per_proxy)
        self._max_leases = MAX_LEASES if max_leases is None else at_least(1, "max_leases", max_leases)
        self._requests_per_proxy = requests_per_proxy
        self._rotation = _rotation_policy(rotate, max_leases, self._session)
        self._pace = pace
        self._wait = math.inf if wait is None else min(whole_seconds("wait", wait), LARGEST_NUMBER)
        self._deadline = deadline_seconds("deadline", deadline)
        self._ttl = whole_seconds("ttl", ttl)
        self._client = client or Client()
        self._lock = _background.lock()
        #: By process ID: leases and connections do not survive a fork.
        self._crawls: dict[int, Crawl] = {}
        self._closed_in_process: int | None = None
        self._routes = Routes(library)
        self._refusal_cookies = RefusalCookies()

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
        """Returns the last response of a page, after its retries.

        `can_resend` says that the request's body can be sent again, and `is_stream` that no rule can read the body of
        the response. `on_give_up` is called if the page has failed for good, so that the library does not retry it.
        """
        crawl = self._crawl()
        with self._raising_url_errors(url, on_give_up):
            wanted = wanted_for(self._source, urlsplit(url).hostname or "", self._session, self._ttl, self._pace)
        page = Page(crawl, wanted, url)
        own_call = _Call(request, method, url, can_resend, is_stream)
        redirect = self._claim_redirect(crawl, page, own_call)
        chain = self._chain_to_continue(redirect, method)
        if chain:
            page = chain.add_hop(page, own_call)
        elif redirect:
            page.share_deadline(redirect.page)

        # Each round is one attempt. `page` and `call` go back to the first URL if the chain of redirects restarts, and
        # forward along the hops that it knows. The loop ends with the response or the error that the program gets.
        call = own_call
        kept: _KeptRefusal | None = None
        response: Response | Exception
        resumed = None
        is_repeated = False
        while True:
            attempted = None
            if not page.is_out_of_time:
                if call.method not in IDEMPOTENT:
                    kept = None  # The site may carry this attempt out, so its earlier refusal would mislead.
                with self._raising_url_errors(page.address.url, on_give_up):
                    attempted = await self._attempt(page, call, resumed, is_repeated=is_repeated)
                is_repeated = True

            if attempted is None:
                # The deadline has passed. The program gets the last refusal if there is one, and otherwise a timeout.
                message = page.expire()
                if kept is None:
                    on_give_up()
                    raise self._library.timeout_error(message, request)
                page = kept.page
                call = kept.call
                response = kept.attempted.response
                outcome = kept.attempted.outcome
                break

            ticket, response, outcome, tries_again, resumed = attempted
            keeps_response = page.deadline.is_set and self._can_keep(attempted)
            if keeps_response:
                kept = _KeptRefusal(page, call, attempted)
            if tries_again:
                if chain and chain.may_restart(outcome):
                    chain.restart(outcome)
                    page, call = chain.first
            elif outcome.result == Result.OK and outcome.redirect:
                chain = chain or self._begin_chain(page, call)
                chain.follow(page, ticket, outcome.redirect)
                known_hop = self._known_hop(chain, call, response)
                if known_hop is None:
                    break  # The library gets the redirect, and calls us again.
                page, call = known_hop
            else:
                break
            if not keeps_response:
                await self._discard(response)

        # A page that has failed may end with an exception.
        raises_page_refused = self._raises_page_refused(outcome)
        if raises_page_refused or _has_failed_for_good(outcome):
            on_give_up()
        if isinstance(response, Exception):
            raise response
        if raises_page_refused:
            await self._discard(response)
            raise PageRefused(page.address.url, outcome.status or 0, outcome.block)

        # The library gets the response. If that is a redirect, its next call goes on with the chain.
        self._library.mark(response, outcome.block)
        if outcome.redirect:
            first = redirect.first if redirect else (request, response)
            open_chain = chain if outcome.result == Result.OK else None
            _last_redirect.set([_Redirect(crawl, outcome.redirect, page, open_chain, first)])
        elif chain:
            chain.end(outcome)
        answers_other_request = call is not own_call
        if chain and answers_other_request:
            chain.forget(own_call)
            self._library.replace_request(request, call.request, response)
        return response

    @contextmanager
    def _raising_url_errors(self, url: str, on_give_up: Callable[[], None]) -> Iterator[None]:
        """Turns the refusal of a host into the library's error for a bad URL."""
        try:
            yield
        except ApiError as error:
            if not UnusableUrl.is_cause_of(error):
                raise
            on_give_up()
            raise self._library.url_error(error, url) from None

    # --- Redirects -----------------------------------------------------------------------------

    def _claim_redirect(self, crawl: object, page: Page, call: _Call) -> _Redirect | None:
        """Takes the last redirect of this thread or task out of its list, and returns it if this call is its hop."""
        try:
            last = _last_redirect.get([]).pop()
        except IndexError:
            return None
        is_target = last.crawl is crawl and unquote(last.target) == unquote(page.address.host_and_path)
        if is_target and self._library.follows(call.request, *last.first):
            return last
        return None

    def _chain_to_continue(self, redirect: _Redirect | None, method: str) -> RedirectChain[_Call] | None:
        """Returns the chain to which a request after this redirect belongs, or None if it is retried by itself."""
        if redirect and self._pace and method in SAFE_METHODS:
            return redirect.chain
        return None

    def _begin_chain(self, page: Page, call: _Call) -> RedirectChain[_Call]:
        """Returns a chain for a request that has got its first redirect. It restarts only if that is harmless."""
        may_restart = call.method in SAFE_METHODS and call.can_resend
        return RedirectChain(page, call, restarts=self._retries if may_restart else 0)

    def _known_hop(self, chain: RedirectChain[_Call], call: _Call, redirect: Any) -> tuple[Page, _Call] | None:
        """Returns the hop for this redirect if an earlier run through the chain has had it, so that we can send it."""
        hop = chain.next
        if hop is None:
            return None
        _, hop_call = hop
        _, headers = self._library.head(redirect)
        if hop_call.url != urljoin(call.url, headers["location"]):
            return None  # A new query may have a token that is valid only for this exit.
        return hop

    # --- What the program gets -----------------------------------------------------------------

    def _can_keep(self, attempted: Attempted) -> bool:
        """Whether this is a refusal that can be kept during the retries. A streamed one would hold its connection."""
        if isinstance(attempted.response, Exception) or attempted.outcome.result == Result.OK:
            return False
        return not (self._library.shows_one_response or self._library.is_streaming(attempted.response))

    def _raises_page_refused(self, outcome: Outcome) -> bool:
        """Whether the program gets PageRefused. By default, it does only for bans that it has defined itself."""
        if outcome.block:
            return self._raise_refused is True
        could_pass_for_page = outcome.result != Result.OK and outcome.looks_like_success
        return could_pass_for_page and self._raise_refused is not False

    # --- One attempt ---------------------------------------------------------------------------

    async def _attempt(
        self, page: Page, call: _Call, resumed: Request | None, *, is_repeated: bool
    ) -> Attempted | None:
        """Drives the steps of one attempt, which sends `resumed` if that is set. Returns None at the deadline."""
        # First step: get a ticket.
        cursor = Cursor(page.attempt(can_retry=call.can_resend and call.method in IDEMPOTENT))
        ticket = await self._acquire(page, cursor.expect(Acquire))
        if ticket is None:
            return None
        cursor.answer(ticket)

        # Second step: send the request, and let the page look for the cause of a failure.
        route = self._routes.choose(ticket)
        request = call.request if resumed is None else resumed
        response: Response | Exception | None = None
        token = running_deadline.set(page.deadline._replace(on_late_body=page.expire))
        try:
            async with self._time_limit(page.deadline):
                sent = self._library.renew(request) if is_repeated else request
                response, outcome = await self._send(
                    page.crawl, ticket, sent, call.url, route, has_body=not call.is_stream
                )
                is_refusal = outcome.result != Result.OK
                may_stay_unseen = is_refusal or bool(outcome.redirect)
                set_cookie = self._note_cookies(page, ticket, request, response, outcome, stores=may_stay_unseen)
                # `hop` is None unless the library has followed redirects within this one request.
                hop, last_method = self._library.last_hop(response) or (None, call.method)
                if hop is None:
                    page.note_own_redirect(None)
                elif hop is not sent:
                    page.note_own_redirect(ticket)
                may_repeat = call.can_resend and self._may_repeat(last_method, response, outcome)
                if may_repeat and is_refusal:
                    is_handed_over = self._hand_over_cookie(page, request, set_cookie, outcome)
                    may_repeat = not is_handed_over
                may_be_ban = page.redirects_to_refusal(call.method, outcome)
                in_browser = self._library.dialect == "playwright"
                cursor.answer(Sent(call.request, call.method, outcome, may_repeat, in_browser))
                await cursor.run_checks(partial(self._check, page, call.url, route, was_redirected=hop is not None))
        except BaseException as error:
            is_deadline = isinstance(error, TimeoutError) and page.deadline.has_passed
            if not is_deadline:
                page.abandon(ticket, was_sent=True)
                await self._discard(response)
                raise
            if response is None:
                page.cut_off(ticket)
                return None
            # The deadline has only interrupted the checks, so the response still counts.
            page.abandon(ticket, was_sent=True)
            return Attempted(ticket, response, outcome, tries_again=outcome.result != Result.OK, resumed=None)
        finally:
            running_deadline.reset(token)

        # Last step: the page decides about a retry.
        if page.progress.failures and is_refusal:
            page.tell_of_long_wait()
        self._routes.give_back(route, ticket, has_worked=not (is_refusal or may_be_ban))
        headers = self._library.request_headers(sent if resumed is None else call.request)
        login_sign = self._refusal_cookies.sign_of(
            page.address.hostname, call.method, headers, set_cookie, is_refusal=is_refusal
        )
        cursor.answer(Final(login_sign, self._control_request_maker(call, hop)))
        done = cursor.expect(Done)
        resumes = hop is not None and self._resumes_at_hop(page, call, outcome)
        return Attempted(ticket, response, done.outcome, done.tries_again, resumed=hop if resumes else None)

    def _control_request_maker(self, call: _Call, hop: Request | None) -> Callable[[], Any] | None:
        """Returns a function that gives the request for a later test of an exit, or None if this one does not suit."""
        # A control request repeats only the last hop, because the pace would not count a further one.
        last = call.request if hop is None else hop
        if not call.can_resend or call.is_stream or self._library.has_lasting_signature(last):
            return None
        return lambda: last

    def _note_cookies(
        self,
        page: Page,
        ticket: Ticket,
        request: Request,
        response: Response | Exception,
        outcome: Outcome,
        *,
        stores: bool,
    ) -> str:
        """Returns the response's Set-Cookie headers. `stores` says that the library may never get this response."""
        if isinstance(response, Exception) or not (set_cookie := self._library.set_cookie(response)):
            return ""
        self._refusal_cookies.note_response(page.address.hostname, set_cookie, is_refusal=outcome.result != Result.OK)
        # What the site says to another exit must not replace the cookie of a login. The cookie of a known block
        # marks the visitor, and would carry the ban to other exits.
        if stores and not (ticket.has_login_elsewhere or outcome.block):
            self._library.keep_cookies(request, response)
        return set_cookie

    def _hand_over_cookie(self, page: Page, request: Request, set_cookie: str, outcome: Outcome) -> bool:
        """Whether the program gets this refusal for its cookie. Other exits come first, since bans set cookies too."""
        if self._library.reaches_jar(request) or outcome.block:
            return False
        failures_with_this_one = len(page.progress.failures) + 1
        if failures_with_this_one < SUSPECT_STREAK:
            return False
        headers = self._library.request_headers(request)
        return self._refusal_cookies.hand_over(page.address.hostname, headers, set_cookie)

    def _time_limit(self, deadline: Deadline) -> AbstractAsyncContextManager[object]:
        """Ends an attempt at the deadline. A library that blocks shortens its own timeouts instead."""
        if deadline.is_set and not self._library.blocks:
            return asyncio.timeout(deadline.shorten())
        return nullcontext()

    async def _check(self, page: Page, url: str, route: str, step: Check, *, was_redirected: bool) -> object:
        """Carries out a step that looks for the cause of a failure, and returns the answer to it."""
        match step:
            case Wait(future):
                return await self._result(future, page.deadline.shorten())
            case CloseIdleConnections():
                await self._routes.close_idle()
                return None
            case Control(ticket, request):
                has_turn = await self._result(page.crawl.pool.wait_turn(ticket), page.deadline.shorten())
                if not has_turn:
                    return None
                sent = self._library.renew(request)
                response, outcome = await self._send(page.crawl, ticket, sent, url, route)
                self._note_cookies(page, ticket, request, response, outcome, stores=True)
                hop, _ = self._library.last_hop(response) or (sent, None)
                if was_redirected and outcome.result != Result.OK and hop is not sent:
                    # The redirect itself is the refusal.
                    outcome = replace(outcome, redirect=page.address.host_and_path)
            case AnonymousControl(ticket, request, asks_for_front_page):
                if asks_for_front_page:
                    anonymous = self._library.front_page(request)
                    control_url = front_page.url_of(url)
                else:
                    anonymous = self._library.without_login(request)
                    control_url = page.address.url
                control_route = self._routes.choose(ticket)
                response, outcome = await self._send(
                    page.crawl, ticket, anonymous, control_url, control_route, is_anonymous=True
                )
        await self._discard(response)
        return outcome

    def _resumes_at_hop(self, page: Page, call: _Call, outcome: Outcome) -> bool:
        """Whether the retry begins at the last hop. No form is sent twice, and a failing proxy causes no restart."""
        lacks_response = self._pace and outcome.status is None
        return page.progress.repeats_hop or call.method not in SAFE_METHODS or lacks_response

    def _may_repeat(self, method: str, response: Response | Exception, outcome: Outcome) -> bool:
        """Whether a retry can help, and cannot make the site carry out a request such as a POST twice."""
        if self._retries == 0 or outcome.is_block_url:
            return False
        if method in IDEMPOTENT or outcome.was_not_sent:
            return True
        if isinstance(response, Exception):
            return self._library.was_not_sent(response)
        return outcome.was_turned_away

    # --- Leases --------------------------------------------------------------------------------

    async def close(self) -> None:
        """Releases all leases. The next request starts anew."""
        with self._lock:
            crawl = self._crawls.pop(os.getpid(), None)
            if crawl:
                self._closed_in_process = os.getpid()
                self._finalizer.detach()
        releasing = None
        if crawl:
            releasing = crawl.pool.close()
            crawl.log.close_shared()
        await self._routes.close()
        if releasing and self._library.blocks:
            releasing.result()
        elif releasing:
            await asyncio.shield(asyncio.wrap_future(releasing))

    @property
    def _patience(self) -> float:
        """The seconds that a page may wait. Even a free proxy takes a moment to lease."""
        return max(self._wait, MIN_REPLACE_SECONDS)

    def _crawl(self) -> Crawl:
        """Returns the leases and records of this process, and creates them at the first request."""
        with self._lock:
            if os.getpid() not in self._crawls:
                self._routes.forget()
                api = self._client.api()
                log = CrawlLog.open_shared(was_closed=self._closed_in_process == os.getpid())
                pool = Pool(
                    api,
                    self._max_leases,
                    self._requests_per_proxy,
                    rotation=self._rotation,
                    on_wait=log.wait,
                    on_limit=log.limit,
                )
                self._finalizer = finalize(self, _close_garbage, os.getpid(), pool, log)
                self._finalizer.atexit = False
                self._crawls[os.getpid()] = Crawl(
                    pool,
                    log,
                    retries=self._retries,
                    patience=self._patience,
                    deadline=self._deadline,
                    is_impatient=self._wait == math.inf and not self._library.has_own_queue,
                    raise_option=None if self._raise_refused else "raise_refused=True",
                    dialect=self._library.dialect,
                )
            return self._crawls[os.getpid()]

    async def _acquire(self, page: Page, step: Acquire) -> Ticket | None:
        """Waits for a ticket. Returns None at the deadline, and raises an error if no proxy becomes free in time."""
        patience = self._patience
        pool = page.crawl.pool
        gives_up_at = monotonic() + patience - step.seconds_waited

        def gives_up() -> bool:
            nonlocal gives_up_at
            page.tell_of_long_wait()
            # A request that waits for the pace has a proxy.
            if patience < math.inf and step.is_held_back:
                gives_up_at = monotonic() + patience
            return monotonic() > gives_up_at or page.deadline.has_passed

        acquiring = step.start(gives_up)
        try:
            ticket = await self._result(acquiring)
        except BaseException:
            pool.cancel(acquiring)
            raise
        if page.deadline.has_passed:
            pool.cancel(acquiring)
            return None
        if ticket is None:
            message = f"no proxy for {page.wanted.target} became free in time"
            raise pool.obstacle(step.wanted) or NoProxyAvailable(message, {}, retry_after=1)
        return ticket

    async def _result(self, future: "Future[T]", blocking_timeout: float | None = None) -> T:
        """Waits for a future of the background loop. If the wait is interrupted, the future is cancelled."""
        if self._library.blocks or future.done():
            return _background.wait(future, blocking_timeout)
        return await asyncio.wrap_future(future)

    # --- Sending a request, and reading its response -------------------------------------------

    async def _send(
        self,
        crawl: Crawl,
        ticket: Ticket,
        request: Request,
        url: str,
        route_name: str,
        *,
        has_body: bool = True,
        is_anonymous: bool = False,
    ) -> tuple[Response | Exception, Outcome]:
        """Sends one request through the ticket's exit. Returns the response or the error, and its outcome."""
        route, unused = self._routes.enter(route_name, ticket, crawl.hosts)
        crawl.pool.feedback.keep_while(ticket, partial(self._routes.is_streaming, route))
        response: Response | Exception
        try:
            for transport in unused:
                await self._library.close(transport)
            crawl.pool.feedback.note_sent(ticket)
            meter = Meter(lambda size: crawl.pool.reports.count(ticket, bytes=size))
            response = await self._library.send(route.transport, request, meter)
            self._routes.add_response(route, response)
            body = await self._body(response) if has_body else None
        except self._library.network_errors as error:
            response = error
        except Exception as error:
            hide_password(error, ticket.exit)
            raise
        finally:
            self._routes.leave(route)
        if isinstance(response, Exception):
            if running_deadline.get().has_passed:
                raise TimeoutError
            return response, self.codes.read_error(NetworkError(response), ticket.exit)
        try:
            ruling = None
            # The user's rule may not expect the front page, or a login form in place of its data.
            with suppress(Exception) if is_anonymous else nullcontext():
                ruling = await self._apply_rule(response) if has_body else None
            status, headers = self._library.head(response)
            final_url = self._library.final_url(response)
            outcome = self.codes.read_response(
                url, status, headers, ruling, ticket.exit, body=body, final_url=final_url
            )
            if not outcome.no_tunnel:
                route.note_tunnel()
            return response, outcome
        except BaseException:
            await self._discard(response)
            raise

    async def _body(self, response: Response) -> bytes | None:
        if not self.codes.wants_body(*self._library.head(response)):
            return None
        try:
            return await self._library.body(response)
        except BaseException:
            await self._discard(response)
            raise

    async def _apply_rule(self, response: Response) -> object:
        """Calls the user's rule, and returns what that says about the response."""
        if self._rule is None:
            return None
        shown = self._library.for_rule(response)
        ruling = self._rule(shown)
        if inspect.isawaitable(ruling) and not self._library.blocks:
            ruling = await ruling
        self._copy_changes_of_rule(shown, response)
        return ruling

    def _copy_changes_of_rule(self, shown: Response, response: Response) -> None:
        """Gives the program's response what the rule has set in `shown`, which may be a copy of it."""
        # A rule may leave a note for the program, such as the page that it has parsed.
        for name in vars(shown).keys() - vars(response).keys():
            if not name.startswith("_"):
                setattr(response, name, getattr(shown, name))
        if shown is response:
            return
        # It may also correct the encoding. A new copy shows what that was, without fixing it in the response.
        encoding = getattr(shown, "encoding", None)
        if encoding and encoding != getattr(self._library.for_rule(response), "encoding", None):
            response.encoding = encoding  # type: ignore[attr-defined]

    async def _discard(self, response: Response | Exception | None) -> None:
        if response is not None and not isinstance(response, Exception):
            await self._library.discard(response)


def _rotation_policy(rotate: bool | None, max_leases: int | None, session: str | None) -> Policy | None:
    """Returns how the leases change their exits, or None if they never do. An argument of None was left out."""
    if rotate is not None:
        switch("rotate", rotate)  # This raises an error for anything but True and False.
    if rotate is False:
        return None
    if rotate and session:
        raise ConfigurationError("a session keeps its exit: leave out either session or rotate=True")
    has_no_maximum = max_leases is None
    return Policy(from_start=bool(rotate), skips_waits=has_no_maximum, takes_extras=has_no_maximum)


def _has_failed_for_good(outcome: Outcome) -> bool:
    """Whether the last outcome of a page is a failure that the library should not retry either."""
    if outcome.result == Result.OK:
        return False
    # A program that answers a challenge with a status such as 200 may then ask its library for a retry.
    may_be_answered = outcome.block and outcome.looks_like_success
    return not may_be_answered


def _close_garbage(process: int, pool: Pool, log: CrawlLog) -> None:
    """Releases the leases of an adapter that was garbage-collected, unless they belong to the parent process.

    The collector may interrupt any code, so this takes no lock.
    """
    if process == os.getpid():
        pool.close()
        _background.call(log.close_shared)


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
