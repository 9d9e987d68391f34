"""Fetches the pages of an HTTP library through leased proxies. `Adapter` has three layers, each in its own module:

- This one takes the user's options, owns the leases, and in `fetch` follows a page through its retries and redirects.
- attempts.py makes one attempt at a page.
- sending.py sends one request, and reads its response.

A `Page` is one URL with all attempts to fetch it. Each attempt gets a `Ticket` for one request through a lease. A hop
is a request that follows a redirect, and a chain is a request with its hops. hops.py finds the chain of a call.

The methods are coroutines even for a library that blocks. They then never suspend, and `run_blocking` runs them.
"""

import asyncio
import math
import os
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from time import monotonic
from typing import Any, NamedTuple, TypedDict, TypeVar, cast
from urllib.parse import urlsplit
from weakref import finalize

from .. import _background
from .._lease.holding import MIN_REPLACE_SECONDS
from .._lease.lease import Client
from .._lease.wanted import LARGEST_NUMBER, at_least, session_name, source_of, switch, wanted_for, whole_seconds
from .._log.crawl_log import CrawlLog
from .._page.acquire import Acquire
from .._page.case import IDEMPOTENT, SAFE_METHODS
from .._page.crawl import Crawl
from .._page.deadline import deadline_seconds
from .._page.page import Page
from .._page.redirects import RedirectChain
from .._pool import Policy, Pool, Ticket
from .._responses.outcome import Outcome, Result, StatusCodes
from ..errors import ApiError, ConfigurationError, NoProxyAvailable, PageRefused, UnusableUrl
from .attempts import Attempted as Attempted
from .attempts import Attempts, Call
from .hops import Redirect, claim_redirect, known_hop, remember_redirect
from .library import Library, Request, Response, Transport

T = TypeVar("T")

#: The default of `max_leases`.
MAX_LEASES = 16


class Options(TypedDict, total=False):
    """The keyword arguments of all adapters. docs/reference/client-options.md describes them."""

    selector: Mapping[str, str] | None
    session: str | int | None
    rule: Callable[[Any], Any] | None
    banned_status: Collection[int]
    rate_limited_status: Collection[int]
    known_blocks: bool
    raise_refused: bool
    retries: int
    max_leases: int
    requests_per_proxy: int | None
    rotate: bool | None
    wait: float | None
    deadline: float | None
    ttl: float
    client: Client | None


class _KeptRefusal(NamedTuple):
    """The refusal that the program gets if the deadline passes before another response has come."""

    page: Page
    call: Call
    attempted: Attempted


class Adapter(Attempts[Request, Response, Transport]):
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
        known_blocks: bool = True,
        raise_refused: bool = True,
        retries: int = 5,
        max_leases: int | None = None,
        requests_per_proxy: int | None = None,
        rotate: bool | None = None,
        wait: float | None = None,
        deadline: float | None = None,
        ttl: float = 300,
        client: Client | None = None,
    ) -> None:
        self._source = source_of(pool, selector)
        self._session = session_name(session)
        codes = StatusCodes.of(
            _status_codes("banned_status", banned_status),
            _status_codes("rate_limited_status", rate_limited_status),
            known_blocks=switch("known_blocks", known_blocks),
        )
        self._raise_refused = switch("raise_refused", raise_refused)
        retries = at_least(0, "retries", retries)
        if requests_per_proxy is not None:
            at_least(1, "requests_per_proxy", requests_per_proxy)
        self._max_leases = MAX_LEASES if max_leases is None else at_least(1, "max_leases", max_leases)
        self._requests_per_proxy = requests_per_proxy
        self._rotation = _rotation_policy(rotate, max_leases, self._session)
        self._wait = math.inf if wait is None else min(whole_seconds("wait", wait), LARGEST_NUMBER)
        self._deadline = deadline_seconds("deadline", deadline)
        self._ttl = whole_seconds("ttl", ttl)
        self._client = client or Client()
        self._lock = _background.lock()
        #: By process ID: leases and connections do not survive a fork.
        self._crawls: dict[int, Crawl] = {}
        #: The ID of the process in which `close` has last ended a crawl.
        self._closed_in_process: int | None = None
        super().__init__(library, rule, codes, retries=retries)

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
            wanted = wanted_for(self._source, urlsplit(url).hostname or "", self._session, self._ttl)
        page = Page(crawl, wanted, url)
        own_call = Call(request, method, url, can_resend, is_stream)
        # If this call follows a redirect, it goes on with the chain or at least the deadline of the call before.
        redirect = claim_redirect(self._library, crawl, page, own_call)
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
        # The hop at which the next attempt begins, if the library follows redirects within one attempt.
        resumed = None
        # Whether an attempt has been made, so that the next request needs new cookies and a new signature.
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
                hop = known_hop(self._library, chain, call, response)
                if hop is None:
                    break  # The library gets the redirect, and calls us again.
                page, call = hop
            else:
                break
            if not keeps_response:
                await self._discard(response)

        # A page that has failed may end with an exception.
        raises_page_refused = self._raise_refused and outcome.is_block_page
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
            remember_redirect(Redirect(crawl, outcome.redirect, page, open_chain, first))
        elif chain:
            chain.end(outcome)
        answers_other_request = call is not own_call
        if chain and answers_other_request:
            chain.forget(own_call)
            self._library.replace_request(request, call.request, response)
        return cast(Response, response)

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

    def _chain_to_continue(self, redirect: Redirect | None, method: str) -> RedirectChain[Call] | None:
        """Returns the chain to which a request after this redirect belongs, or None if it is retried by itself."""
        if redirect and method in SAFE_METHODS:
            return redirect.chain
        return None

    def _begin_chain(self, page: Page, call: Call) -> RedirectChain[Call]:
        """Returns a chain for a request that has got its first redirect. It restarts only if that is harmless."""
        may_restart = call.method in SAFE_METHODS and call.can_resend
        return RedirectChain(page, call, restarts=self._retries if may_restart else 0)

    # --- What the program gets -----------------------------------------------------------------

    def _can_keep(self, attempted: Attempted) -> bool:
        """Whether this is a refusal that can be kept during the retries. A streamed one would hold its connection."""
        if isinstance(attempted.response, Exception) or attempted.outcome.result == Result.OK:
            return False
        return not (self._library.shows_one_response or self._library.is_streaming(attempted.response))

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
                    raises_refused=self._raise_refused,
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
