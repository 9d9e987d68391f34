"""The interface between `Adapter` and an HTTP library.

The module for each library, such as requests.py or httpx.py, has a subclass of `Library`. "The program" is the user's
code that calls the library, and "the jar" is the library's store of cookies.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar, Generic, TypeVar

from .._lease.downloads import Download
from .._pool import Ticket
from .._responses.meter import Meter
from ..errors import ApiError

T = TypeVar("T")
Request = TypeVar("Request")
Response = TypeVar("Response")
Transport = TypeVar("Transport")


class Library(ABC, Generic[Request, Response, Transport]):
    """What `Adapter` needs of an HTTP library. A transport has the connections through one exit.

    A rule is the user's function that judges responses, and a hop is a request that follows a redirect.
    """

    #: Whether the methods block instead of suspending.
    blocks: ClassVar[bool] = False
    #: Whether each attempt takes the place of the last response, as in the tab of a browser.
    shows_one_response: ClassVar[bool] = False
    #: Whether it is a crawler whose other pages go on while one waits.
    has_own_queue: ClassVar[bool] = False
    #: The exceptions which mean that no response came.
    network_errors: ClassVar[tuple[type[Exception], ...]]
    #: The library for which the warning about an unknown block prints a rule.
    dialect: ClassVar[str] = "requests"

    @abstractmethod
    def open(self, ticket: Ticket) -> Transport: ...

    @abstractmethod
    async def close(self, transport: Transport) -> None: ...

    @abstractmethod
    async def send(self, transport: Transport, request: Request, meter: Meter) -> Response: ...

    @abstractmethod
    def request_headers(self, request: Request) -> Mapping[str, str]:
        """Returns the headers of a request, whose names ignore case."""

    @abstractmethod
    def head(self, response: Response) -> tuple[int, Mapping[str, str]]:
        """Returns the status code and the headers, whose names ignore case."""

    @abstractmethod
    async def discard(self, response: Response) -> None: ...

    @abstractmethod
    def was_not_sent(self, error: Exception) -> bool:
        """Whether the site cannot have got the request."""

    def timeout_error(self, message: str, request: Request) -> Exception:
        """Returns an error that the program's handler for the library's timeouts catches."""
        return TimeoutError(message)

    def url_error(self, refusal: ApiError, url: str) -> Exception:
        """Returns an `UnusableUrl` that the program's handler for the library's bad URLs catches."""
        return refusal

    def set_cookie(self, response: Response) -> str:
        """Returns all Set-Cookie headers, joined with commas."""
        _, headers = self.head(response)
        return headers.get("set-cookie") or ""

    def reaches_jar(self, request: Request) -> bool:
        """Whether a repetition of the request can have the cookies that its refusal has set."""
        return True

    def keep_cookies(self, request: Request, response: Response) -> None:
        """Gives the jar the cookies of a response that the library may never see, unless `send` has done that."""

    def renew(self, request: Request) -> Request:
        """Returns what the library would send now, with the jar's cookies and a new signature, unless `send` does."""
        return request

    async def body(self, response: Response) -> bytes | None:
        """Returns the whole decompressed body, which may be a block page, unless the program streams it."""
        return None

    def for_rule(self, response: Response) -> Response:
        """Returns the response that a rule gets. That is a copy if reading it could change what the program sees."""
        return response

    def mark(self, response: Response, block: str | None) -> None:
        """Labels the response that the program gets with `block`, the name of the known block page that it is."""
        response.lease_block = block  # type: ignore[attr-defined]

    def final_url(self, response: Response) -> str | None:
        """Returns where the redirects have ended, if `send` has followed any."""
        return None

    def last_hop(self, response: Response | Exception) -> tuple[Request, str] | None:
        """Returns the request at which the redirects have ended, and its method, if `send` has followed any."""
        return None

    def follows(self, request: Request, first: Request, redirect: Response) -> bool:
        """Whether the library sends `request` by itself, within the program's call that got `redirect` for `first`."""
        return False

    @abstractmethod
    def control_request(self, request: Request, method: str, url: str) -> Request:
        """Returns a request with only the headers that `keeps_header` allows, and no other login.

        It stores no cookie, and follows no redirect.
        """

    def replace_request(self, hop: Request, earlier: Request, response: Response) -> None:
        """Called if the library has asked for `hop`, but gets the response to the retry of the `earlier` request."""

    def is_streaming(self, response: Response) -> bool:
        """Whether the body is still on its way, so that its transport must stay."""
        return False

    def download(self, response: Response, meter: Meter) -> Download[Any]:
        """Returns what shows the lease whether the body of a streaming response keeps arriving."""
        return Download(response, lambda it: meter.passed if self.is_streaming(it) else None)


def twin_of(response: T) -> T:
    """Returns a shallow copy. For `copy.copy`, the libraries would read the body or drop attributes."""
    twin = object.__new__(type(response))
    vars(twin).update(vars(response))
    return twin
