"""Notices a block that neither the table nor the user's settings know: some exits keep getting the same status,
redirect or body, while other exits get pages. No I/O. The caller of `UnknownBlocks` holds a lock.

"The table" is the list of known block pages in table.py. Each response is reduced to a `Look`. If one exit keeps
getting the same look, `UnknownBlocks.add` returns a `Suspicion`, whose warning offers the user a rule: a function that
recognises this answer as a ban.

A "page" is a response that shows that the site works, which is mostly one with status 200. A block page with that
status counts too, so a kind of answer is compared only with the pages of other kinds. A look of None is an HTML page
that is too large to be a block, or whose body we lack. Neither it nor `UNREAD` ever causes a warning.

A block page goes unnoticed if its body starts with a changing token that is not hexadecimal, or if each redirect has
another path. Real pages that differ only in numbers can be mistaken for one.
"""

import re
from collections import deque
from collections.abc import Iterator, Mapping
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
#: Captures the text that follows the opening tag of a title, a heading or a paragraph.
TITLE_OR_PARAGRAPH = rb"<(?:title|h1|h2|p)\b[^<>]*>([^<]+)"
#: A marker ends at a line break, and at a word with a digit or a slash, which may be an ID or a path.
LINE_END_OR_ID = rb"[\r\n]|(?<!\S)\S*[\d/]\S*"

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
        return _look_of_redirect(url, status, headers)
    if status != 200:
        return Look(status)
    if headers.get("content-length") == "0":
        body = b""
    if body is None or len(body) > MAX_BODY_BYTES:
        return None if "html" in headers.get("content-type", "html").lower() else UNREAD
    return Look(status, body=body, fingerprint=_fingerprint(url, body))


def _look_of_redirect(url: str, status: int, headers: Mapping[str, str]) -> Look:
    """Returns a look that has the redirect's target, or only its status if no warning could name that target."""
    location = headers.get("location", "").partition("?")[0]
    target = host_and_path(url, location) or ""
    leads_elsewhere = target not in ("", host_and_path(url))
    # The warning quotes the location, so it must be short and have no password.
    can_be_quoted = len(location) <= MAX_LOCATION_CHARS and "@" not in location
    if leads_elsewhere and can_be_quoted:
        return Look(status, location, target)
    return Look(status)


def _fingerprint(url: str, body: bytes) -> int:
    """Hashes the start of a body without what varies between copies of one block page: the path, numbers and IDs."""
    start = body[: 2 * COMPARED_BYTES]
    path = urlsplit(url).path
    if len(path) > 1:
        start = start.replace(path.encode(errors="replace"), b"")
    return hash(start.translate(None, HEX_DIGITS)[:COMPARED_BYTES])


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
    #: How often an exit has got this answer, and then another one. Such an answer is probably about the page, so
    #: each time makes the streak longer that is needed for a warning. A search for a marker that has failed counts too.
    broken_streaks: int = 0


@dataclass
class _AnswerStreak:
    """The answers of one kind that an exit has got in a row."""

    kind: _Kind
    #: How many pages of other kinds the site had served when it began.
    other_pages_before: int
    length: int = 0
    #: The hashes of its latest URLs. To get the same body for the same URL again does not make it longer.
    urls: deque[int] = field(default_factory=lambda: deque(maxlen=ANSWER_STREAK))


class UnknownBlocks:
    """Watches the answers of one site for a block that is not known."""

    def __init__(self) -> None:
        #: The present streak of each exit.
        self._streaks: dict[str, _AnswerStreak] = {}
        #: The kinds of answers, by their `Look.key`.
        self._kinds: dict[object, _Kind] = {}
        #: How many redirects have led to each host and path.
        self._targets: dict[str, int] = {}
        #: The latest bodies of different kinds. We keep none until an exit gets a body twice.
        self._samples: dict[object, bytes] = {}
        #: How many pages the site has served, of all kinds.
        self._pages = 0
        #: The key of the answer about which we have warned, for each topic.
        self._warned: dict[int | str, object] = {}

    def is_suspect(self, look: Look | None) -> bool:
        """Whether this is an answer about which we have warned."""
        return look is not None and look is not UNREAD and look.key in self._warned.values()

    def add(self, exit: str, url: str, look: Look | None) -> Suspicion | None:
        """Counts a response. Returns a suspicion at most once for each status, for a redirect and for a body."""
        if look and look.target:
            _remember(self._targets, look.target, self._targets.get(look.target, 0) + 1, MAX_TARGETS)
        elif look and 300 <= look.status < 400:
            # It has no target that we could compare. "Not Modified" stands for a page, though.
            if look.status == 304:
                self._pages += 1
            return None
        elif redirects := self._redirects_to(url):
            # This request follows a redirect, which was compared in its place. If several redirects lead here, it may
            # have got the block page, so it does not even count as a page.
            if redirects == 1:
                self._pages += 1
            return None
        streak = self._continue_streak(exit, url, look)
        if look is None or look is UNREAD:
            return None
        return self._judge(look, streak)

    def _judge(self, look: Look, streak: _AnswerStreak) -> Suspicion | None:
        """Keeps a sample of the body, and returns a suspicion if this streak deserves the warning of its topic."""
        # The previous body of this kind is read before the new one takes its place.
        previous_body = self._samples.get(look.key)
        if look.body is not None and (self._samples or streak.length > 1):
            _remember(self._samples, look.key, look.body, MAX_SAMPLES)
        if look.topic in self._warned or not self._looks_like_block(look, streak):
            return None
        # An answer without a body needs no marker, and gets the empty one. None means that the search has failed.
        marker = self._find_marker(look.body, look.key, previous_body) if look.body else b""
        if marker is None:
            # No rule could tell this body from the others, so a much longer streak must come before we search again.
            streak.kind.broken_streaks += 1
            return None
        self._warned[look.topic] = look.key
        return Suspicion(look, marker)

    def _redirects_to(self, url: str) -> int:
        """Returns how many redirects have led to the host and path of this URL."""
        if not self._targets:
            return 0  # This saves parsing the URL.
        return self._targets.get(host_and_path(url) or "", 0)

    def _continue_streak(self, exit: str, url: str, look: Look | None) -> _AnswerStreak:
        """Counts the response, and returns the exit's streak. Another kind of answer begins a new one."""
        # All pages that cannot be compared form one kind, whose key is None.
        key = None if look is None else look.key
        streak = self._streaks.get(exit)
        if streak is not None and streak.kind.key != key:
            streak.kind.broken_streaks += 1
            streak = None
        if streak is None:
            kind = self._kinds.get(key) or _Kind(key)
            streak = _AnswerStreak(kind, other_pages_before=self._pages - kind.pages)
        _remember(self._streaks, exit, streak, MAX_EXITS)
        _remember(self._kinds, key, streak.kind, MAX_KINDS)
        if look is None or look.status == 200:
            self._pages += 1
            streak.kind.pages += 1
        # A body or a redirect says something only if it comes for different URLs, but a status always does.
        is_new_url = hash(url) not in streak.urls
        if is_new_url or (look is not None and look.is_only_status):
            streak.urls.append(hash(url))
            streak.length += 1
        return streak

    def _looks_like_block(self, look: Look, streak: _AnswerStreak) -> bool:
        """Whether the exit has got this answer for long enough, while the site has served other pages."""
        needed_length = ANSWER_STREAK * (1 + streak.kind.broken_streaks)
        if streak.length < needed_length:
            return False
        other_pages = self._pages - streak.kind.pages
        if other_pages - streak.other_pages_before < ANSWER_STREAK:
            return False
        return look.body is None or not self._is_usual(streak.kind)

    def _is_usual(self, kind: _Kind) -> bool:
        """Whether this body is the site's ordinary one. Of two bodies that keep coming, the rarer is the block.

        So it is ordinary if at least half of the exits get it now, while some other exit keeps getting another body,
        its "rival". Without such a rival, the site's real pages vary, and any body that repeats is suspect.
        """
        kinds_of_exits = [streak.kind for streak in self._streaks.values()]
        exits_with_kind = sum(other is kind for other in kinds_of_exits)
        keys_of_bodies = {UNREAD.key, *self._samples}
        rivals = (other for other in kinds_of_exits if other is not kind and other.key in keys_of_bodies)
        has_steady_rival = any(rival.pages >= ANSWER_STREAK and not rival.broken_streaks for rival in rivals)
        return has_steady_rival and 2 * exits_with_kind >= len(kinds_of_exits)

    def _find_marker(self, body: bytes, key: object, previous_body: bytes | None) -> bytes | None:
        """Returns a text that this body and the previous one of its kind have, and that other bodies lack."""
        other_bodies = [sample for other_key, sample in self._samples.items() if other_key != key]
        same_kind = previous_body or body
        start = body[: 2 * COMPARED_BYTES]
        for marker in _possible_markers(start):
            if marker in same_kind and not any(marker in other for other in other_bodies):
                # A whole title or text keeps its delimiters, so that "Check" does not match "Checkout".
                delimited = re.search(rb"(<title)?>\s*%b\s*<(/title>)?" % re.escape(marker), start)
                if delimited and delimited[0] in same_kind:
                    return bytes(delimited[0])
                return bytes(marker)
        return None


def _possible_markers(html: bytes) -> Iterator[bytes]:
    """Yields the pieces of a body that could be its marker: first from titles and paragraphs, then from the rest."""
    prominent_texts = re.findall(TITLE_OR_PARAGRAPH, html, re.IGNORECASE)
    all_texts_and_tags = re.split(rb"[<>]", html)
    for text in (*prominent_texts, *all_texts_and_tags):
        for piece in re.split(LINE_END_OR_ID, text):
            marker = piece.strip()[:MAX_MARKER_BYTES]
            if len(marker) >= MIN_MARKER_BYTES:
                yield marker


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
