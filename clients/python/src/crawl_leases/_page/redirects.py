"""A page includes its redirects. If the site keeps refusing their last hop, its retry begins at the first URL.

A hop is a request that follows a redirect. It is identified by its path, which lists the targets of all redirects that
have led to it. The first request has the empty path.

Most libraries follow redirects above our adapters, so a request is linked to the last redirect that its thread or task
has seen, unless the program has sent it itself. The adapters for curl_cffi and Crawlee follow redirects themselves,
because their libraries would hide the hops. A browser does hide them, so each of its retries starts at the first URL.
"""

from typing import Generic, NamedTuple, TypeVar

from .._pool import Ticket
from .._responses.outcome import Outcome, Result
from .page import Page

#: The HTTP library's type for a request.
R = TypeVar("R")


class _Redirect(NamedTuple):
    page: Page
    #: The ticket of the request that got the redirect. It is None if a cache had it.
    ticket: Ticket | None
    #: The host and path of each redirect up to this one.
    path: tuple[str, ...]


class RedirectChain(Generic[R]):
    """The first request and the hops that follow it. Each has its own `Page`, whose attempts go on after a restart."""

    def __init__(self, page: Page, request: R, *, restarts: int) -> None:
        """`restarts` is the number of different hops that may cause a restart. A block page may keep changing paths."""
        #: The page and the request at which the chain begins.
        self.first = page, request
        self._restarts = restarts
        self._pages: dict[tuple[str, ...], Page] = {(): page}
        self._requests: dict[tuple[str, ...], R] = {(): request}
        self._followed: list[_Redirect] = []
        self._refused_hops: set[tuple[str, ...]] = set()
        #: The redirects of earlier runs through the chain, each with the refusal to which it has led.
        self._suspects: list[tuple[_Redirect, Outcome]] = []

    @property
    def next(self) -> tuple[Page, R] | None:
        """The page and the request that come next, if the redirects have led there before."""
        return (self._pages[self._path], self._requests[self._path]) if self._path in self._requests else None

    @property
    def is_at_start(self) -> bool:
        return not self._followed

    def add_hop(self, page: Page, request: R) -> Page:
        """Registers the next hop. Returns the page of its earlier attempts if there is one, and otherwise `page`."""
        self._requests[self._path] = request
        first_page, _ = self.first
        page.share_deadline(first_page)
        if self._followed:
            page.follow_redirect(self._followed[-1].ticket)
        return self._pages.setdefault(self._path, page)

    def forget(self, request: R) -> None:
        self._requests = {path: known for path, known in self._requests.items() if known is not request}

    def follow(self, page: Page, ticket: Ticket | None, target: str) -> None:
        """Notes that `page` has been redirected to `target`."""
        self._followed.append(_Redirect(page, ticket, (*self._path, target)))
        if hop := self._pages.get(self._path):
            hop.follow_redirect(ticket)

    def may_restart(self, outcome: Outcome) -> bool:
        """Whether the retry after this outcome begins at the first URL."""
        if self.is_at_start or outcome.result == Result.OK or not outcome.has_passed_proxy:
            return False
        if (hop := self._pages.get(self._path)) and hop.progress.repeats_hop:
            return False
        return len(self._refused_hops | {self._path}) <= self._restarts

    def restart(self, refusal: Outcome) -> None:
        """Goes back to the first URL. Each page on the way avoids the exit that got its redirect."""
        self._refused_hops.add(self._path)
        for step in self._followed:
            # A crawl with a login stays on its exit, because another exit would get the login form.
            stays = step.ticket is not None and step.ticket.has_login
            avoided_exit = step.ticket.exit.name if step.ticket and not stays else None
            step.page.reopen(avoided_exit, self._pages.get(self._path))
            self._suspects.append((step, refusal))
        self._followed = []

    def end(self, outcome: Outcome) -> bool:
        """Ends the chain. If the page has come, this blames the exits that were redirected to a refusal instead.

        Returns whether the page has come on another path than one that was refused.
        """
        if outcome.result != Result.OK or not outcome.looks_like_success:
            return False
        for step, refusal in self._suspects:
            # Compare the redirects that have now led to the page with those that had led to the refusal.
            taken = self._path[: len(step.path)]
            has_reached_same_page = taken[: len(step.path) - 1] == step.path[:-1]
            was_redirected_alike = taken == step.path
            if step.ticket and has_reached_same_page and not was_redirected_alike:
                step.page.blame(step.ticket, refusal)
        return bool(self._refused_hops - {self._path})

    @property
    def _path(self) -> tuple[str, ...]:
        return self._followed[-1].path if self._followed else ()
