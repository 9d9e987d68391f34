"""Reads one response or network error into an `Outcome`: a success, a ban, a rate limit or an error. No I/O and no
state.

A rule is the user's own function for that, and a ruling is what it has returned. It comes before the status codes and
before the known block pages.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from http import HTTPStatus

from .._blocks.known import Helps, find_block, needs_body
from .._blocks.unknown import Look, host_and_path, is_short, look_of
from .._lease.exit import Exit
from .._lease.pace import MAX_PAUSE
from .._lease.retry_after import retry_after_seconds
from ..errors import ConfigurationError
from .proxy_errors import build_head
from .tunnel import PROXY_FAULTS, NetworkError, names_proxy, quote_answer

REDIRECTS = (301, 302, 303, 307, 308)
#: The status codes of a ban and of a rate limit, unless the user sets others.
BANNED_STATUS = 403
RATE_LIMITED_STATUS = 429


class Result(StrEnum):
    """What one response looks like. The values are those of a report."""

    OK = "OK"
    BANNED = "Banned"
    RATE_LIMITED = "RateLimited"
    ERROR = "Error"


REFUSALS = (Result.BANNED, Result.RATE_LIMITED)


class Verdict(StrEnum):
    """Who is at fault for an attempt, as the log and Scrapy's stats name it."""

    BAD_PAGE = "bad page"
    BANNED_EXIT = "banned exit"
    PAUSED_EXIT = "paused exit"
    BROKEN_PROXY = "broken proxy"
    FAILING_HOST = "failing host"
    UNDECIDED = "undecided"


@dataclass(frozen=True)
class Outcome:
    """What one request has got: a response or a network error."""

    result: Result
    #: None if no response came.
    status: int | None = None
    retry_after: int | None = None
    #: The host and path that a redirect leads to.
    redirect: str | None = None
    #: Whether only its `Retry-After` makes a 503 a refusal for rate. It may be an outage, too.
    may_be_outage: bool = False
    #: Whether an error page has come inside TLS, so that it cannot be one of the proxy.
    is_from_site: bool = False
    #: Whether the request has not passed the proxy. The result is then ERROR.
    no_tunnel: bool = False
    #: Whether the site cannot be the reason for that: the proxy was unreachable, or has said 402, 407 or 429.
    is_proxy_at_fault: bool = False
    #: Whether the proxy seems to have said 407, to the request or to its CONNECT.
    is_login_refused: bool = field(default=False, compare=False)
    is_bad_certificate: bool = False
    #: The name of the known block that the response shows. The result is then BANNED.
    block: str | None = None
    #: Whether only a browser can pass that block.
    is_challenge: bool = False
    #: Whether the request has followed the redirect of that block, so that no retry can get another response.
    is_block_url: bool = False
    #: What happened, for messages. It is short, escaped and without the password.
    answer: str = field(default="", compare=False)
    #: What a response whose result is OK looks like, in case it is an unknown block.
    look: Look | None = field(default=None, compare=False, repr=False)

    @property
    def has_passed_proxy(self) -> bool:
        """Whether a response has come, and is not known to be the proxy's own."""
        return self.status is not None and not self.no_tunnel

    @property
    def is_rate_limit(self) -> bool:
        return self.result == Result.RATE_LIMITED and not self.may_be_outage

    @property
    def is_refusing_challenge(self) -> bool:
        """Whether it is a challenge whose status alone would make it a refusal."""
        return self.is_challenge and (self.status in (BANNED_STATUS, RATE_LIMITED_STATUS) or (self.status or 0) >= 500)

    @property
    def was_turned_away(self) -> bool:
        """Whether the site has refused the request without carrying it out, so that even a POST may be sent again.

        A known block counts only with a 3xx or a 4xx, because an ordinary page might be mistaken for a block page.
        """
        if self.block:
            return self.status in range(300, 500)
        return self.result in REFUSALS and not self.may_be_outage

    @property
    def is_overload(self) -> bool:
        """Whether the site itself has failed or asks for a pause, so that the same exit will probably work again."""
        if self.result == Result.RATE_LIMITED:
            return (self.retry_after or 0) <= MAX_PAUSE
        # Without TLS, the author of an error page is unknown. Broken proxies mostly answer with other codes.
        return self.is_from_site or (self.result == Result.ERROR and self.status in (500, 503))

    @property
    def is_proxy_failure(self) -> bool:
        """Whether it is certain that nothing came from the site."""
        return self.result == Result.ERROR and self.status in (None, 407)

    @property
    def was_not_sent(self) -> bool:
        """Whether the site cannot have got the request. A proxy's 5xx may follow a cut, and a site may say 402 too."""
        return self.status == 407 or (self.no_tunnel and self.status in (None, 401, 403, 429))

    @property
    def counted_as(self) -> str:
        """The field of a lease's counts to which this request belongs."""
        if self.result in REFUSALS or self.is_from_site:
            return "refusals"
        return "ok" if self.result == Result.OK else "errors"

    @property
    def is_served(self) -> bool:
        """Whether the site serves this exit. A 5xx does not show that, even if it counts as OK."""
        return self.result == Result.OK and (self.status or 0) < 500

    @property
    def looks_like_success(self) -> bool:
        return self.status is not None and self.status < 400

    @property
    def is_block_page(self) -> bool:
        """Whether it is a known block, or a refusal by the user's rule or status codes that could pass for a page."""
        return self.block is not None or (self.result != Result.OK and self.looks_like_success)


@dataclass(frozen=True)
class StatusCodes:
    """The user's settings for reading a response."""

    banned: Collection[int]
    rate_limited: Collection[int]
    #: Whether to recognise known blocks.
    known_blocks: bool = True
    #: The status codes whose meaning the user has set. A response with one of them never counts as a known block.
    explicit: Collection[int] = ()

    @classmethod
    def of(
        cls, banned: Collection[int] | None, rate_limited: Collection[int] | None, *, known_blocks: bool
    ) -> "StatusCodes":
        """Fills in the defaults. None stands for a setting that the user has left out."""
        # A list of the user decides about the codes in it, and also about the default code that it replaces.
        explicit: set[int] = set()
        if banned is None:
            banned = {BANNED_STATUS}
        else:
            explicit |= {BANNED_STATUS, *banned}
        if rate_limited is None:
            rate_limited = {RATE_LIMITED_STATUS}
        else:
            explicit |= {RATE_LIMITED_STATUS, *rate_limited}
        return cls(banned, rate_limited, known_blocks, explicit)

    def read(
        self, url: str, status: int, retry_after: int | None, ruling: object = None, location: str | None = None
    ) -> Outcome:
        """Reads a response by its status and the `ruling` alone."""
        if ruling and ruling not in list(Result):
            raise ConfigurationError(
                f'a rule must return "Banned", "RateLimited", "Error", "OK" or None, but it returned {ruling!r}'
            )
        may_be_outage = False
        has_tls = not url.startswith("http:")
        if status == 407:
            result = Result.ERROR
        elif ruling:
            result = Result(str(ruling))
        elif status in self.rate_limited:
            result = Result.RATE_LIMITED
        elif status in self.banned:
            result = Result.BANNED
        elif status == 503 and retry_after is not None:
            result = Result.RATE_LIMITED
            may_be_outage = True
        elif 500 <= status < 600 or (status == 402 and not has_tls):
            # Without TLS, a 402 may be the proxy's.
            result = Result.ERROR
        else:
            result = Result.OK
        redirect = host_and_path(url, location) if location and status in REDIRECTS else None
        is_error_page = result == Result.ERROR and status != 407 and not ruling
        is_from_site = is_error_page and has_tls
        return Outcome(result, status, retry_after, redirect, may_be_outage, is_from_site, answer=f"status {status}")

    def wants_body(self, status: int, headers: Mapping[str, str]) -> bool:
        """Whether the body of this response could show a known or an unknown block."""
        return self.known_blocks and (needs_body(status, headers) or is_short(status, headers))

    def read_response(
        self,
        url: str,
        status: int,
        headers: Mapping[str, str],
        ruling: object,
        exit: Exit,
        *,
        body: bytes | None = None,
        final_url: str | None = None,
    ) -> Outcome:
        """Also recognises known blocks and a proxy's own page. The names of `headers` are in lower case or ignore it.

        `body` is whole and decompressed. `final_url` is set if the library has already followed a redirect.
        """
        retry_after = retry_after_seconds(headers.get("retry-after"), date=headers.get("date"))
        outcome = self.read(url, status, retry_after, ruling, headers.get("location"))
        if self._may_be_block(url, status, headers, ruling):
            as_block = _read_known_block(outcome, url, status, headers, body, final_url)
            if as_block is not None:
                return as_block
        if self._is_from_proxy(url, status, headers, ruling):
            answer = quote_answer(status, "", build_head(status, "", headers.items()), exit)
            return Outcome(
                Result.ERROR,
                status,
                no_tunnel=True,
                is_proxy_at_fault=status in PROXY_FAULTS,
                is_login_refused=status == 407,
                answer=answer,
            )
        if outcome.result == Result.OK:
            return replace(outcome, look=look_of(url, status, headers, body))
        return outcome

    def read_error(self, error: NetworkError, exit: Exit) -> Outcome:
        """Reads a network error, and takes the password out of its exception."""
        outcome = Outcome(
            Result.ERROR,
            is_login_refused=error.may_be_407,
            is_bad_certificate=error.is_bad_certificate,
            answer=error.explain(exit),
        )
        if error.head is None:
            return outcome
        is_at_fault = error.is_unreachable or error.status in PROXY_FAULTS
        return replace(outcome, no_tunnel=True, is_proxy_at_fault=is_at_fault)

    def _may_be_block(self, url: str, status: int, headers: Mapping[str, str], ruling: object) -> bool:
        """Whether the response is compared with the known block pages."""
        user_has_decided = ruling or status in self.explicit
        if not self.known_blocks or user_has_decided or status == 407:
            return False
        is_error_page_of_proxy = status >= 400 and url.startswith("http:") and names_proxy(headers)
        return not is_error_page_of_proxy

    def _is_from_proxy(self, url: str, status: int, headers: Mapping[str, str], ruling: object) -> bool:
        """Whether the proxy has answered in place of the site, which is possible only without TLS."""
        if status < 400 or not url.startswith("http:"):
            return False
        if status == 407:
            return True
        if ruling:
            return False
        if status in (401, 403, 429):
            return names_proxy(headers)
        if status in self.banned or status in self.rate_limited:
            return False  # The user knows that the site refuses in this way.
        return status == 402 or (status >= 500 and names_proxy(headers))


def _read_known_block(
    by_status: Outcome, url: str, status: int, headers: Mapping[str, str], body: bytes | None, final_url: str | None
) -> Outcome | None:
    """Returns the outcome of a known block page, which takes the place of `by_status`, or else None."""
    block_of_response = find_block(status, headers, body)

    # Some blocks are known by the URL to which they redirect, and this response may come from such a URL. So we look
    # up a redirect to it.
    block_of_url = None
    if final_url:
        block_of_url = find_block(HTTPStatus.FOUND, {"location": final_url})
    elif status >= 400 and url:
        block_of_url = find_block(HTTPStatus.FOUND, {"location": url})

    block = block_of_response or block_of_url
    if block is None:
        return None
    return Outcome(
        Result.BANNED,
        status,
        redirect=by_status.redirect,
        block=block.name,
        is_challenge=block.helps is Helps.BROWSER,
        is_block_url=block_of_url is not None and final_url is None,
        answer=f"status {status}, {block.name}",
    )
