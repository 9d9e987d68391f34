"""The middle layer of `Adapter`: makes one attempt at a page.

A `Page` is one URL with all attempts to fetch it. For each attempt it yields the steps of `_page/steps.py`, and a
`Cursor` passes our answers back. The steps always come in this order:

1. `Acquire` is answered with a `Ticket` for one request through a lease.
2. We send the request, and answer with `Sent`. After a failure, the page may ask for checks, such as a control request,
   which tests the exit.
3. We answer with `Final`, and the step `Done` says whether another attempt follows.

A hop is a request that follows a redirect, and the jar is the library's store of cookies.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from .._page.acquire import Acquire
from .._page.case import IDEMPOTENT, SAFE_METHODS, Address, Sent
from .._page.deadline import Deadline, running_deadline
from .._page.page import Page
from .._page.steps import Check, CloseIdleConnections, Control, Cursor, Done, Final, Wait
from .._pool import RefusalCookies, Ticket
from .._responses.outcome import Outcome, Result, StatusCodes
from .._rule.attempt import SUSPECT_STREAK
from . import control
from .library import Library, Request, Response, Transport
from .sending import Sending


class Call(NamedTuple):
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


class Attempts(Sending[Request, Response, Transport], ABC):
    def __init__(
        self,
        library: Library[Request, Response, Transport],
        rule: Callable[[Response], Any] | None,
        codes: StatusCodes,
        *,
        retries: int,
    ) -> None:
        super().__init__(library, rule, codes)
        self._retries = retries
        self._refusal_cookies = RefusalCookies()

    @abstractmethod
    async def _acquire(self, page: Page, step: Acquire) -> Ticket | None:
        """Waits for a ticket. Returns None at the deadline."""

    async def _attempt(self, page: Page, call: Call, resumed: Request | None, *, is_repeated: bool) -> Attempted | None:
        """Drives the steps of one attempt, which sends `resumed` if that is set.

        With `is_repeated`, the request first gets new cookies and a new signature. Returns None if the deadline passes
        before a response has come.
        """
        # First step: get a ticket.
        can_retry = call.can_resend and call.method in IDEMPOTENT
        headers = self._library.request_headers(call.request)
        sends_login = self._refusal_cookies.sends_login(page.address.hostname, headers)
        cursor = Cursor(page.attempt(can_retry=can_retry, sends_login=sends_login, is_post=call.method == "POST"))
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
                outgoing = self._library.renew(request) if is_repeated else request
                response, outcome = await self._send(
                    page.crawl, ticket, outgoing, call.url, route, has_body=not call.is_stream
                )
                is_refusal = outcome.result != Result.OK

                # We may retry a refusal or a redirect. The library then never sees it, so we store its cookies.
                must_store = is_refusal or bool(outcome.redirect)
                set_cookie = self._note_cookies(page, ticket, request, response, outcome, must_store=must_store)

                # `hop` is None unless the library has followed redirects within this one request.
                hop, last_method = self._library.last_hop(response) or (None, call.method)
                _note_redirects(page, ticket, outgoing, hop)

                may_repeat = call.can_resend and self._may_repeat(last_method, response, outcome)
                if may_repeat and is_refusal:
                    is_handed_over = self._hand_over_cookie(page, request, set_cookie, outcome)
                    may_repeat = not is_handed_over

                may_be_ban = page.redirects_to_refusal(call.method, outcome)
                in_browser = self._library.dialect == "playwright"
                cursor.answer(Sent(call.method, outcome, may_repeat, in_browser))
                await cursor.run_checks(partial(self._check, page, call, ticket, route, response))
        except BaseException as error:
            # The page will not get to its last step, so each of these three paths must end the ticket itself.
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
        # The sign of a login is read from the program's own request, and not from a hop at which we have resumed.
        if is_repeated and resumed is None:
            headers = self._library.request_headers(outgoing)
        login_sign = self._refusal_cookies.sign_of(
            page.address.hostname, call.method, headers, set_cookie, is_refusal=is_refusal
        )
        cursor.answer(Final(login_sign))
        done = cursor.expect(Done)
        resumes = hop is not None and self._resumes_at_hop(page, call, outcome)
        return Attempted(ticket, response, done.outcome, done.tries_again, resumed=hop if resumes else None)

    def _note_cookies(
        self,
        page: Page,
        ticket: Ticket,
        request: Request,
        response: Response | Exception,
        outcome: Outcome,
        *,
        must_store: bool,
    ) -> str:
        """Returns the response's Set-Cookie headers. With `must_store`, it also puts the cookies into the jar."""
        if isinstance(response, Exception) or not (set_cookie := self._library.set_cookie(response)):
            return ""
        self._refusal_cookies.note_response(page.address.hostname, set_cookie, is_refusal=outcome.result != Result.OK)
        # What the site says to another exit must not replace the cookie of a login. The cookie of a known block
        # marks the visitor, and would carry the ban to other exits.
        if must_store and not (ticket.has_login_elsewhere or outcome.block):
            self._library.keep_cookies(request, response)
        return set_cookie

    def _hand_over_cookie(self, page: Page, request: Request, set_cookie: str, outcome: Outcome) -> bool:
        """Decides whether we stop retrying and give this refusal to the program, so that it can store the cookie.

        That happens only once for each cookie. We try other exits first, because bans set cookies too.
        """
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

    async def _check(
        self, page: Page, call: Call, ticket: Ticket, route: str, failure: Response | Exception, step: Check
    ) -> object:
        """Carries out a step that looks for the cause of `failure`, and returns the answer to it."""
        match step:
            case Wait(future):
                return await self._result(future, page.deadline.shorten())
            case CloseIdleConnections():
                await self._routes.close_idle()
                return None
            case Control():
                route = route if step.ticket is ticket else self._routes.choose(step.ticket)
                return await self._send_control(page, call, route, failure, step)

    async def _send_control(
        self, page: Page, call: Call, route: str, failure: Response | Exception, step: Control
    ) -> Outcome | None:
        if step.waits_for_turn:
            has_turn = await self._result(page.crawl.pool.wait_turn(step.ticket), page.deadline.shorten())
            if not has_turn:
                return None
        url = control.url_of(call.url, step.path)
        request = self._library.control_request(call.request, step.method, url)
        response, outcome = await self._send(page.crawl, step.ticket, request, url, route, is_control=True)
        await self._discard(response)
        final_url = None if isinstance(failure, Exception) else self._library.final_url(failure)
        if final_url and outcome.redirect == Address.of(final_url).host_and_path:
            # The page knows only its first URL, so this tells it that both requests have led to the same failure.
            return replace(outcome, redirect=page.address.host_and_path)
        return outcome

    def _resumes_at_hop(self, page: Page, call: Call, outcome: Outcome) -> bool:
        """Whether the retry begins at the last hop, instead of following all redirects again."""
        # A restart would send the form a second time.
        has_sent_form = call.method not in SAFE_METHODS
        # If no response came, the proxy may have failed. That is no reason to repeat the earlier hops.
        lacks_response = outcome.status is None
        return page.progress.repeats_hop or has_sent_form or lacks_response

    def _may_repeat(self, method: str, response: Response | Exception, outcome: Outcome) -> bool:
        """Whether a retry can help, and cannot make the site carry out a request such as a POST twice."""
        if self._retries == 0 or outcome.is_block_url:
            return False
        if method in IDEMPOTENT or outcome.was_not_sent:
            return True
        if isinstance(response, Exception):
            return self._library.was_not_sent(response)
        return outcome.was_turned_away


def _note_redirects(page: Page, ticket: Ticket, outgoing: object, hop: object | None) -> None:
    """Tells the page whether the library has followed a redirect after it sent `outgoing`."""
    if hop is outgoing:
        return  # The attempt has resumed at this hop, so the page keeps the ticket that got the redirect to it.
    if hop is None:
        page.note_no_redirect()
    else:
        page.note_own_redirect(ticket)
