"""Tells a `Page` what its request has got, and carries out the checks with which it looks for the cause of a failure.

The page asks for one step after the other, and the download's `Cursor` passes our answers back:

1. `Send` is answered by `collect_evidence` or `collect_evidence_of_error`, before any middleware sees the result.
2. Each `Check` is answered there too. It may be a control request, which tests the exit.
3. `Confirm` is answered by `last_step`, when the result has reached our middleware. `Done` then has the decision.
"""

from collections.abc import Callable
from functools import partial

from scrapy import Request
from scrapy.crawler import Crawler
from scrapy.http import Response
from scrapy.http.request import NO_CALLBACK

from .._adapter import control
from .._page.case import Sent
from .._page.deadline import Deadline
from .._page.steps import Check, CloseIdleConnections, Confirm, Control, Done, Final, Send, Wait
from .._pool import Pool, Ticket
from .._responses.outcome import Outcome, Result
from .._responses.proxy_errors import record_failure
from .browser import is_navigation_error
from .cookies import Cookies
from .download import CONTROL, Download, Downloads
from .futures import without_blocking
from .repeats import Repeats
from .stop import Stop


class Investigation:
    def __init__(
        self,
        crawler: Crawler,
        *,
        pool: Callable[[], Pool],
        downloads: Downloads,
        repeats: Repeats,
        stop: Stop,
        network_errors: tuple[type[Exception], ...],
        count: Callable[[str], None],
    ) -> None:
        """`pool` is a function because the first request creates the pool. `count` adds 1 to one of our stats."""
        self._crawler = crawler
        self._pool = pool
        self._downloads = downloads
        self._repeats = repeats
        self._stop = stop
        self._network_errors = network_errors
        self._count = count
        self._cookies = Cookies(crawler)

    async def collect_evidence(self, request: Request, response: Response) -> Response:
        """Sends a control request if the verdict on this response needs one."""
        download = self._downloads.active.get(request)
        if download is not None and isinstance(download.outcome, Outcome):
            self._cookies.note_response(request, response, download.ticket, download.outcome)
            await self._investigate(request, download, download.outcome)
        return response

    async def collect_evidence_of_error(self, request: Request, exception: Exception) -> None:
        """Tests the exit after a network error, because a site may refuse an exit by dropping its connections."""
        download = self._downloads.active.get(request)
        if download is None or download.is_control:
            return
        if download.was_sent and self.is_network_error(exception):
            record_failure(exception, download.failure_at_proxy)
            await self._investigate(
                request, download, self._downloads.reader.read_error(exception, download.ticket.exit)
            )

    async def _investigate(self, request: Request, download: Download, outcome: Outcome) -> None:
        """Tells the page what its request has got, and carries out the checks for which the page then asks."""
        if download.deadline.has_passed:
            return
        if (cursor := download.cursor) is not None and isinstance(cursor.step, Send):
            cursor.answer(self._sent(request, download, outcome))
            await cursor.run_checks(partial(self._check, request, download))

    async def _check(self, failed: Request, download: Download, step: Check) -> object:
        """Carries out a step that looks for the cause of a failure, and returns the answer to it."""
        deadline = download.deadline
        match step:
            case Wait(future):
                return await without_blocking(future)
            case CloseIdleConnections():
                self._downloads.connections.close_unused()
                return None
            case Control(ticket, method, path, waits_for_turn):
                request = _control_request(failed, download, method, path)

                def gives_up() -> bool:
                    return self._stop.gives_up(request) or deadline.has_passed

                if waits_for_turn and not await without_blocking(self._pool().wait_turn(ticket, gives_up)):
                    return None
                outcome = await self._download_control(request, ticket, deadline)
                return None if deadline.has_passed else outcome

    def sends_login(self, request: Request) -> bool:
        return self._cookies.sends_login(request)

    def is_network_error(self, exception: Exception) -> bool:
        return isinstance(exception, self._network_errors) or is_navigation_error(exception)

    def _sent(self, request: Request, download: Download, outcome: Outcome, *, may_repeat: bool = True) -> Sent:
        may_repeat = may_repeat and self._repeats.may_repeat(request, outcome)
        return Sent(request.method, outcome, may_repeat, in_browser=download.browser is not None)

    async def _download_control(self, request: Request, ticket: Ticket, deadline: Deadline) -> Outcome | None:
        """Sends a control request through all middlewares, so that it obeys robots.txt. Returns None if one objects."""
        download = Download(ticket, self._downloads.place_of(request), deadline=deadline)
        self._downloads.start(request, download)
        self._count("control_requests")
        outcome = Outcome(Result.ERROR)
        try:
            await self._crawler.engine.download_async(request)
        except Exception as error:
            if self.is_network_error(error):
                outcome = self._downloads.reader.read_error(error, ticket.exit)
        self._downloads.finish(request)
        if not download.was_sent:
            return None
        return download.outcome if isinstance(download.outcome, Outcome) else outcome

    def last_step(self, request: Request, download: Download, outcome: Outcome, *, may_repeat: bool) -> Done:
        """Answers the remaining steps of the attempt, and returns the last one, which has the page's decision."""
        cursor = download.cursor
        assert cursor is not None
        if isinstance(cursor.step, Send):
            cursor.answer(None)  # `_investigate` has not run for this attempt.
        investigated = cursor.expect(Confirm).outcome
        # Another middleware may have changed the response since then.
        changed = None
        if outcome is not investigated and outcome != investigated:
            changed = self._sent(request, download, outcome, may_repeat=may_repeat)
        login_sign = self._cookies.sign_of(request, download.response, outcome)
        cursor.answer(Final(login_sign, changed))
        if download.page_watch:
            download.page_watch.end_download()
        return cursor.expect(Done)


def _control_request(failed: Request, download: Download, method: str, path: str) -> Request:
    """Returns a plain Request, because a subclass may add a body or headers again."""
    url = control.url_of(failed.url, path)
    sent = failed.headers.copy()
    if download.page_watch:
        # Scrapy may be unable to decode what the browser accepts.
        sent.update({name: it for name, it in download.page_watch.headers.items() if name != "accept-encoding"})
    headers = {name: values for name, values in sent.items() if control.keeps_header(name)}
    meta = failed.meta | {CONTROL: (method, url)}
    meta |= dict.fromkeys(["dont_cache", "dont_retry", "dont_redirect", "dont_merge_cookies"], True)
    return Request(url, NO_CALLBACK, method, headers=headers, meta=meta)
