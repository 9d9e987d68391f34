"""Connects the calls of `Adapter.fetch` that belong to one chain of redirects.

A hop is a request that follows a redirect. Most libraries send each hop with a new call, which does not say what has
led to it. So `fetch` calls `remember_redirect` when it returns a redirect, and `claim_redirect` when it begins.
"""

from contextvars import ContextVar
from typing import Any, NamedTuple
from urllib.parse import unquote, urljoin

from .._page.page import Page
from .._page.redirects import RedirectChain
from .attempts import Call
from .library import Library

#: The libraries follow a redirect with a new call. This has the last redirect of the thread or task. It is in a list,
#: because tasks inherit the variable, and only the one that pops the redirect may go on with it.
_last_redirect: ContextVar[list["Redirect"]] = ContextVar("last_redirect")


class Redirect(NamedTuple):
    """A redirect that the library has got, and that its next call may follow."""

    crawl: object
    target: str
    page: Page
    #: The redirects up to this one. It is None if this one is a refusal that was given up.
    chain: RedirectChain[Call] | None
    #: The first request of the program's call, and its response.
    first: tuple[Any, Any]


def remember_redirect(redirect: Redirect) -> None:
    """Keeps a redirect for the next call of this thread or task."""
    _last_redirect.set([redirect])


def claim_redirect(library: Library[Any, Any, Any], crawl: object, page: Page, call: Call) -> Redirect | None:
    """Takes the last redirect of this thread or task out of its list, and returns it if this call is its hop."""
    try:
        last = _last_redirect.get([]).pop()
    except IndexError:
        return None
    is_target = last.crawl is crawl and unquote(last.target) == unquote(page.address.host_and_path)
    if is_target and library.follows(call.request, *last.first):
        return last
    return None


def known_hop(
    library: Library[Any, Any, Any], chain: RedirectChain[Call], call: Call, redirect: Any
) -> tuple[Page, Call] | None:
    """Returns the hop for this redirect if an earlier run through the chain has had it, so that we can send it."""
    hop = chain.next
    if hop is None:
        return None
    _, hop_call = hop
    _, headers = library.head(redirect)
    if hop_call.url != urljoin(call.url, headers["location"]):
        return None  # A new query may have a token that is valid only for this exit.
    return hop
