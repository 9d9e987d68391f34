"""Gets at the body of a response that is still compressed, or that Scrapy has written to a file."""

from contextlib import suppress
from inspect import iscoroutine
from pathlib import Path
from typing import Any, cast

from scrapy import Request
from scrapy.downloadermiddlewares.httpcompression import HttpCompressionMiddleware
from scrapy.http import Response
from scrapy.responsetypes import responsetypes

from .. import _background
from .._blocks.known import MAX_BODY_BYTES

#: The key in `meta` that makes Scrapy write a body to a file, and the attribute of the response that names the file.
BODY_FILE = "body_file"


def decompressed(middleware: HttpCompressionMiddleware | None, request: Request, response: Response) -> Response:
    """Returns the response with a decompressed body. A broken one stays as it is, so that its status decides."""
    if middleware is not None and "Content-Encoding" in response.headers:
        with suppress(Exception):
            # It gets a copy, because it changes the headers.
            result: Any = middleware.process_response(request, response.replace())
            # Since Scrapy 2.20 it is a coroutine, which our signal handlers cannot await in Scrapy's own loop.
            return cast("Response", _background.submit(result).result() if iscoroutine(result) else result)
    return response


def file_of(response: Response) -> Path | None:
    """Returns the file that has the body. If there is one, `response.body` raises an error."""
    name = getattr(response, BODY_FILE, None)
    return None if name is None else Path(name)


def with_small_file_loaded(response: Response) -> Response:
    """If the body is in a file that is small enough for a block page, returns a copy that has it in memory."""
    file = file_of(response)
    if file is None or not file.is_file() or file.stat().st_size > MAX_BODY_BYTES:
        return response
    fields = {name: getattr(response, name) for name in Response.attributes if name != "body"}
    body = file.read_bytes()
    return responsetypes.from_args(response.headers, response.url, body=body)(body=body, **fields)
