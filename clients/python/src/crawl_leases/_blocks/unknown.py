"""Notices a block that neither the table nor the user's settings know: some exits keep getting the same status,
redirect or body, while other exits get pages. No I/O. The caller of `UnknownBlocks` holds a lock.

"The table" is the list of known block pages in table.py. Each response is reduced to a `Look`. If one exit keeps
getting the same look, `UnknownBlocks.add` returns a `Suspicion`, whose warning offers the user a rule: a function that
recognises this answer as a ban.

A block page goes unnoticed if its body starts with a changing token that is not hexadecimal, or if each redirect has
another path. Real pages that differ only in numbers can be mistaken for one.
"""

import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar
from urllib.parse import urljoin, urlsplit

from .table import MAX_BODY_BYTES

T = TypeVar("T")
V = TypeVar("V")

#: The equal answers in a row that make an exit suspect, if other exits have got ANSWER_STREAK pages meanwhile.
ANSWER_STREAK = 5
#: The numbers of exits, kinds of answers, targets of redirects, and bodies that we remember for each site.
MAX_EXITS = 1000
MAX_KINDS = 64
MAX_TARGETS = 64
MAX_SAMPLES = 4
#: The bytes at the start of two bodies that are compared, without the path of the URL and without numbers and IDs.
COMPARED_BYTES = 2048
HEX_DIGITS = b"0123456789abcdefABCDEF"
#: The longest `Location` that a warning quotes.
MAX_LOCATION_CHARS = 200
#: The bounds for the length of a marker, which is the text by which the suggested rule recognises a body.
MIN_MARKER_BYTES = 4
MAX_MARKER_BYTES = 60

#: How a rule reads the status and the body of each library's response.
DIALECTS = {
    "scrapy": ("response.status", "response.body"),
    "requests": ("response.status_code", "response.content"),
    "httpx": ("response.status_code", "response.content"),
    "curl_cffi": ("response.status_code", "response.content"),
    "aiohttp": ("response.status", "await response.read()"),
    "crawlee": ("response.status_code", "await response.read()"),
    "playwright": ("response.status", "response.body"),
}


class Look(NamedTuple):
    """What a response looks like, as far as we compare it with others."""

    status: int
    #: The `Location` of a redirect without its query, and the host and path to which it leads.
    location: str = ""
    target: str = ""
    #: The body of a page, if it is small.
    body: bytes | None = None
    #: A hash of the start of that body, without the URL's path and without hexadecimal digits.
    fingerprint: int = 0

    @property
    def is_only_status(self) -> bool:
        return not self.location and self.body is None

    @property
    def key(self) -> tuple[int, str, int]:
        """Responses with equal keys count as the same answer."""
        return self.status, self.location, self.fingerprint

    @property
    def topic(self) -> int | str:
        """The status, "redirect" or "body". The user gets one warning for each topic."""
        if self.is_only_status:
            return self.status
        return "redirect" if self.location else "body"


#: A response that is not HTML, and whose body we do not have. Unlike a large HTML page, it may well be a block.
UNREAD = Look(200)


def is_short(status: int, headers: Mapping[str, str]) -> bool:
    """Whether a body that the table does not need, such as JSON, is short enough to be read for the comparison."""
    length = headers.get("content-length", "")
    return status == 200 and length.isdecimal() and float(length) <= COMPARED_BYTES


def look_of(url: str, status: int, headers: Mapping[str, str], body: bytes | None) -> Look | None:
    """Returns None for an HTML page that cannot be compared. `body` is whole and decompressed, or None."""
    if 300 <= status < 400:
        location = headers.get("location", "").partition("?")[0]
        target = host_and_path(url, location) or ""
        # The warning quotes the location, so it must be short and have no password.
        is_usable = target not in ("", host_and_path(url)) and len(location) <= MAX_LOCATION_CHARS
        return Look(status, location, target) if is_usable and "@" not in location else Look(status)
    if status != 200:
        return Look(status)
    if headers.get("content-length") == "0":
        body = b""
    if body is None or len(body) > MAX_BODY_BYTES:
        return None if "html" in headers.get("content-type", "html").lower() else UNREAD
    start = body[: 2 * COMPARED_BYTES]
    if len(path := urlsplit(url).path) > 1:
        start = start.replace(path.encode(errors="replace"), b"")
    return Look(status, body=body, fingerprint=hash(start.translate(None, HEX_DIGITS)[:COMPARED_BYTES]))


class Suspicion(NamedTuple):
    """An answer that seems to be a block."""

    look: Look
    #: A text that this body has, and the pages of other exits do not.
    marker: bytes = b""

    def warning(self, exit: str, site: str, banned_status_option: str, dialect: str) -> str:
        look = self.look
        if look.is_only_status:
            what = f"status {look.status}"
        elif look.location:
            what = f"a redirect to {look.location!a} for different URLs"
        else:
            what = "the same body for different URLs"
        start = f"{exit} keeps getting {what} from {site}, but other exits do not."
        if not look.is_only_status or look.status == 401:
            fix = 'set meta["lease_account"] in every request' if dialect == "scrapy" else 'pass session="NAME"'
            start += f" If your crawl logs in, the site may tie the login to one proxy, so {fix} to keep that proxy."
        if look.is_only_status:
            return f"{start} If that answer is a ban, add {look.status} to {banned_status_option}"
        how = "set CRAWL_LEASES_RULE to the import path of" if dialect == "scrapy" else "pass rule=is_ban with"
        return f"{start} If that answer is a ban, {how} this function:\n{self._rule(dialect)}"

    def _rule(self, dialect: str) -> str:
        """Returns the source of a function that recognises this answer, for the user to paste."""
        look = self.look
        status, body = DIALECTS[dialect]
        if look.location and dialect == "scrapy":
            test = f'response.headers.get("location", b"").split(b"?")[0] == {look.location.encode("latin-1")!r}'
        elif look.location:
            test = f'response.headers.get("location", "").split("?")[0] == {look.location!a}'
        elif self.marker:
            # Larger pages were not compared, so they may have the marker too.
            test = f"len(body := {body}) <= {MAX_BODY_BYTES} and {self.marker!r} in body"
        else:
            test = f"not {body}"
        is_async = "await " in body and not look.location
        head = "async def is_ban(response):" if is_async else "def is_ban(response):"
        return f'{head} return "Banned" if {status} == {look.status} and {test} else None'


@dataclass
class _Kind:
    """The answers that look the same."""

    key: object
    #: How many of the site's pages were of this kind.
    pages: int = 0
    #: How often an exit has got this answer, and then another one. Such an answer is probably about the page.
    ended: int = 0


@dataclass
class _AnswerStreak:
    """The answers of one kind that an exit has got in a row."""

    kind: _Kind
    #: How many pages of other kinds the site had served when it began.
    other_pages: int
    length: int = 0
    urls: deque[int] = field(default_factory=lambda: deque(maxlen=ANSWER_STREAK))


class UnknownBlocks:
    """Watches the answers of one site for a block that is not known."""

    def __init__(self) -> None:
        self._streaks: dict[str, _AnswerStreak] = {}
        self._kinds: dict[object, _Kind] = {}
        #: How many redirects have led to each host and path.
        self._targets: dict[str, int] = {}
        #: The latest bodies of different kinds. We keep none until an exit gets a body twice.
        self._samples: dict[object, bytes] = {}
        self._pages = 0
        #: The key of the answer about which we have warned, for each topic.
        self._warned: dict[int | str, object] = {}

    def is_suspect(self, look: Look | None) -> bool:
        return look is not None and look is not UNREAD and look.key in self._warned.values()

    def add(self, exit: str, url: str, look: Look | None) -> Suspicion | None:
        """Counts a response. Returns a suspicion at most once for each status, for a redirect and for a body."""
        if look and look.target:
            _remember(self._targets, look.target, self._targets.get(look.target, 0) + 1, MAX_TARGETS)
        elif look and 300 <= look.status < 400:
            if look.status == 304:
                self._pages += 1
            return None
        elif self._targets and (redirects := self._targets.get(host_and_path(url) or "")):
            # This request follows a redirect. If many lead here, it may have got the block page.
            if redirects == 1:
                self._pages += 1
            return None
        streak = self._continue_streak(exit, url, look)
        if look is None or look is UNREAD:
            return None
        earlier = self._samples.get(look.key)
        if look.body is not None and (self._samples or streak.length > 1):
            _remember(self._samples, look.key, look.body, MAX_SAMPLES)
        is_long = streak.length >= ANSWER_STREAK * (1 + streak.kind.ended)
        other_pages_since = self._pages - streak.kind.pages - streak.other_pages
        if look.topic in self._warned or not is_long or other_pages_since < ANSWER_STREAK:
            return None
        if look.body is not None and self._is_usual(streak.kind):
            return None
        marker = self._find_marker(look.body, look.key, earlier) if look.body else b""
        if marker is None:
            # No rule could tell this body from the others, so a much longer streak must come before we search again.
            streak.kind.ended += 1
            return None
        self._warned[look.topic] = look.key
        return Suspicion(look, marker)

    def _continue_streak(self, exit: str, url: str, look: Look | None) -> _AnswerStreak:
        """Counts the response, and returns the exit's streak. Another kind of answer begins a new one."""
        key = look and look.key
        streak = self._streaks.get(exit)
        if streak is None or streak.kind.key != key:
            if streak is not None:
                streak.kind.ended += 1
            kind = self._kinds.get(key) or _Kind(key)
            streak = _AnswerStreak(kind, self._pages - kind.pages)
        _remember(self._streaks, exit, streak, MAX_EXITS)
        _remember(self._kinds, key, streak.kind, MAX_KINDS)
        if look is None or look.status == 200:
            self._pages += 1
            streak.kind.pages += 1
        if hash(url) not in streak.urls or (look and look.is_only_status):
            streak.urls.append(hash(url))
            streak.length += 1
        return streak

    def _is_usual(self, kind: _Kind) -> bool:
        """Whether this body is the site's ordinary one. Of two bodies that keep coming, the rarer is the block."""
        exits_with_kind = sum(streak.kind is kind for streak in self._streaks.values())
        keys = {UNREAD.key, *self._samples}
        rivals = [
            streak.kind for streak in self._streaks.values() if streak.kind is not kind and streak.kind.key in keys
        ]
        has_steady_rival = any(rival.pages >= ANSWER_STREAK and not rival.ended for rival in rivals)
        return has_steady_rival and len(self._streaks) <= 2 * exits_with_kind

    def _find_marker(self, body: bytes, key: object, earlier: bytes | None) -> bytes | None:
        """Returns a text that this body and the `earlier` one of its kind have, and that other bodies lack.

        It prefers the title, then other text, and then markup. Words with digits are left out, as they may be IDs.
        """
        others = [sample for other, sample in self._samples.items() if other != key]
        start = body[: 2 * COMPARED_BYTES]
        texts = re.findall(rb"<(?:title|h1|h2|p)\b[^<>]*>([^<]+)", start, re.IGNORECASE)
        for text in (*texts, *re.split(rb"[<>]", start)):
            for piece in re.split(rb"[\r\n]|(?<!\S)\S*[\d/]\S*", text):
                marker = piece.strip()[:MAX_MARKER_BYTES]
                is_steady = len(marker) >= MIN_MARKER_BYTES and marker in (earlier or body)
                if is_steady and not any(marker in other for other in others):
                    # A whole title or text keeps its delimiters, so that "Check" does not match "Checkout".
                    whole = re.search(rb"(<title)?>\s*%b\s*<(/title>)?" % re.escape(marker), start)
                    return bytes(whole[0] if whole and whole[0] in (earlier or body) else marker)
        return None


def host_and_path(url: str, location: str = "") -> str | None:
    """Returns where a redirect leads. It leaves out the query, which often has the page that was asked for."""
    try:
        parts = urlsplit(urljoin(url, location))
    except ValueError:
        return None
    return f"{parts.hostname}{parts.path or '/'}"


def _remember(recent: dict[T, V], key: T, value: V, limit: int) -> None:
    """Stores the value. Above the limit, it forgets the entry that has been unused for longest."""
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > limit:
        del recent[next(iter(recent))]
