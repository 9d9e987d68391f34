"""Reads what a response or an error of Scrapy means, such as a ban or a rate limit. The result is an `Outcome`.

The rule is the spider's own function for that, which it names in CRAWL_LEASES_RULE.
"""

from collections.abc import Callable

from scrapy import Request
from scrapy.crawler import Crawler
from scrapy.downloadermiddlewares.httpcompression import HttpCompressionMiddleware
from scrapy.exceptions import NotSupported
from scrapy.http import Response
from scrapy.settings import BaseSettings
from scrapy.utils.misc import load_object

from .._blocks.known import decompress
from .._lease.exit import Exit
from .._responses.outcome import Outcome, StatusCodes
from .._responses.tunnel import NetworkError
from .bodies import decompressed, file_of, with_small_file_loaded
from .tunnels import explain_unwatched


class Reader:
    def __init__(self, crawler: Crawler, is_control: Callable[[Request], bool], *, known_blocks: bool) -> None:
        """`is_control` says whether a request is our own test of an exit."""
        self._is_control = is_control
        settings = crawler.settings
        banned = _status_codes(settings, "CRAWL_LEASES_BANNED_STATUS")
        rate_limited = _status_codes(settings, "CRAWL_LEASES_RATE_LIMITED_STATUS")
        self._codes = StatusCodes.of(banned, rate_limited, known_blocks=known_blocks)
        rule = settings.get("CRAWL_LEASES_RULE")
        self._rule: Callable[[Response], object] | None = load_object(rule) if rule else None
        self._decompression: HttpCompressionMiddleware | None = None
        self._decompression_for_rule: HttpCompressionMiddleware | None = None
        if rule and settings.getbool("COMPRESSION_ENABLED"):
            self._decompression = HttpCompressionMiddleware(crawler=crawler)
            self._decompression_for_rule = HttpCompressionMiddleware(crawler=crawler)
            # The response is counted later, when it is decompressed for the spider.
            self._decompression_for_rule.stats = None

    def read(self, request: Request, response: Response, exit: Exit) -> Outcome:
        """Returns what the response means, by the spider's rule, its status and the known block pages."""
        response = with_small_file_loaded(response)
        ruling = self._ask_rule(request, response)
        fields = dict.items(response.headers)
        headers = {name.decode("latin-1").lower(): values[-1].decode("latin-1") for name, values in fields if values}
        body = None
        if self._codes.wants_body(response.status, headers) and not file_of(response):
            # Scrapy's own middleware decompresses it only later.
            body = decompress(response.body, headers.get("content-encoding"))
        # A browser follows redirects itself.
        final_url = response.url if "playwright" in response.flags and response.url != request.url else None
        return self._codes.read_response(
            request.url, response.status, headers, ruling, exit, body=body, final_url=final_url
        )

    def read_error(self, error: Exception, exit: Exit) -> Outcome:
        explain_unwatched(error)
        return self._codes.read_error(NetworkError(error), exit)

    def decompress(self, request: Request, response: Response) -> Response:
        """With a rule, the following middlewares get the body that the rule has read."""
        return decompressed(self._decompression, request, response)

    def _ask_rule(self, request: Request, response: Response) -> object:
        if self._rule is None or response.status in (304, 407):
            return None
        try:
            return self._rule(decompressed(self._decompression_for_rule, request, response.replace(request=request)))
        except Exception as error:
            # The status code decides if the rule wants the body of a large file, or does not expect the front page.
            wants_file = isinstance(error, AttributeError | NotSupported) and file_of(response)
            if wants_file or self._is_control(request):
                return None
            raise


def _status_codes(settings: BaseSettings, name: str) -> set[int] | None:
    return set(map(int, settings.getlist(name))) if name in settings else None
