"""The simulated HTTP requests and responses, and the errors of a connection.

The names of all headers are in lower case. A hop is a request that follows a redirect.
"""

from dataclasses import dataclass, field, replace
from http import HTTPStatus
from itertools import count
from urllib.parse import urljoin, urlsplit

from crawling.failures.answers import Answer

MAX_REDIRECTS = 10
#: The header that has a request's signature.
NONCE = "x-nonce"


class Sender:
    """The state of a library's session. Its jar keeps only the latest cookie."""

    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self._nonces = count()

    def sign(self) -> dict[str, str]:
        return {NONCE: str(next(self._nonces))}


@dataclass(frozen=True)
class Request:
    method: str
    url: str
    headers: dict[str, str]
    timeout: float
    #: An identity that a program's request shares with those that follow its redirects.
    call: object = field(default_factory=object)
    redirects: int = 0
    follows_redirects: bool = True
    sender: Sender = field(default_factory=Sender)

    def renewed(self) -> "Request":
        """Returns the request for a retry, with the session's latest cookie and, if it was signed, a new signature."""
        cookie = {name: value for name, value in self.sender.headers.items() if name == "cookie"}
        signature = self.sender.sign() if NONCE in self.headers and not self.redirects else {}
        return replace(self, headers=self.headers | cookie | signature)

    @property
    def host(self) -> str:
        return urlsplit(self.url).netloc

    @property
    def path(self) -> str:
        return urlsplit(self.url).path

    @property
    def has_tls(self) -> bool:
        return self.url.startswith("https:")


@dataclass(eq=False)
class Response:
    request: Request
    status: int
    text: str = ""
    headers: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        given = {name.lower(): value for name, value in self.headers.items()}
        self.headers = {"content-type": "text/html", "content-length": str(len(self.text.encode())), **given}

    @classmethod
    def of(cls, request: Request, answer: Answer) -> "Response":
        return cls(request, answer.status, answer.reason if answer.body is None else answer.body, answer.headers)

    @classmethod
    def redirect(cls, request: Request, location: str) -> "Response":
        return cls(request, HTTPStatus.FOUND.value, "", {"location": location})

    def keep_cookie(self) -> None:
        if cookie := self.headers.get("set-cookie"):
            self.request.sender.headers["cookie"] = cookie

    def next_hop(self) -> Request | None:
        """Returns the request that follows this response, if it is a redirect that may be followed."""
        request = self.request
        if "location" not in self.headers or not request.follows_redirects or request.redirects >= MAX_REDIRECTS:
            return None
        url = urljoin(request.url, self.headers["location"])
        return replace(request, method="GET", url=url, redirects=request.redirects + 1)


class NoResponse(Exception):
    """The connection was cut, or the request has timed out."""

    #: The request that has failed, which may be the hop of a redirect.
    request: Request | None = None


class NoTunnel(NoResponse):
    """The request has not passed its proxy. An answer without a status means that the proxy is unreachable."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(str(answer))
        self.answer = answer
