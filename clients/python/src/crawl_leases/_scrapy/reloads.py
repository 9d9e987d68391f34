"""Makes scrapy-playwright wait if a refused page reloads itself, and return the response that follows.

The script of a challenge does that once the browser has passed it. `Documents` records each response that a browser
page shows, and the handler is scrapy-playwright's download handler.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from scrapy import Request
from scrapy.http import Headers, HtmlResponse, Response

from .._browser.documents import MAX_RELOADS, Documents
from .._private import scrapy_playwright as private

#: These are keys of scrapy-playwright in `meta`.
INCLUDE_PAGE = "playwright_include_page"
PAGE = "playwright_page"
#: Playwright says this if a page replaces itself while it is being read.
REPLACED = "the page is navigating"


def follow_reloads(handler: Any, may_pass: Callable[[Request, Response], bool]) -> None:
    """Makes the handler wait for reloads. `may_pass` says whether the page's own script may end a refusal."""
    original_download = private.page_download(handler)
    if original_download is None:
        return

    async def download_and_follow(request: Request, page: Any, spider: Any) -> Response:
        """Takes the place of the handler's method, which loads a request in an open page."""
        spider_meta = {key: request.meta[key] for key in (INCLUDE_PAGE, PAGE) if key in request.meta}
        spider_wants_page = spider_meta.get(INCLUDE_PAGE)
        # Otherwise the handler would close the page as soon as it has read it. With this, it puts the page into `meta`.
        request.meta[INCLUDE_PAGE] = True
        try:
            with Documents(page) as documents:
                first_reading = original_download(request, page, spider)
                response = await _last_response(first_reading, request, page, documents, may_pass)
        finally:
            # Put `meta` back as the spider has asked for it.
            if spider_wants_page:
                request.meta.update({**spider_meta, PAGE: page})
            else:
                del request.meta[INCLUDE_PAGE]
                del request.meta[PAGE]
                request.meta.update(spider_meta)
        if not spider_wants_page:
            # This is what the handler would have done.
            await page.close()
            handler.stats.inc_value("playwright/page_count/closed")
        return response

    private.set_page_download(handler, download_and_follow)


async def _last_response(
    reading: Awaitable[Response],
    request: Request,
    page: Any,
    documents: Documents,
    may_pass: Callable[[Request, Response], bool],
) -> Response:
    """Awaits the first `reading` of the page, and reads it again after each reload, at most MAX_RELOADS times."""
    shown_document = None
    for reloads in range(MAX_RELOADS + 1):
        # The result is an exception if the page has replaced itself while it was being read.
        result: Response | Exception
        try:
            result = await reading
        except Exception as error:
            if REPLACED not in str(error):
                raise
            result = error
        if reloads == MAX_RELOADS or documents.first is None or page.is_closed():
            break
        may_reload = isinstance(result, Exception) or may_pass(request, result)
        if not may_reload:
            break
        shown_document = await documents.next(shown_document or documents.first)
        if shown_document is None:
            break  # The page has stayed as it is.
        reading = _read(request, page, shown_document)
    if isinstance(result, Exception):
        raise result
    return result


async def _read(request: Request, page: Any, document: Any) -> Response:
    """Builds Scrapy's response from the document that the page shows after a reload."""
    await page.wait_for_load_state()
    headers = Headers(await document.all_headers())
    headers.pop("Content-Encoding", None)
    body = (await page.content()).encode()
    return HtmlResponse(page.url, document.status, headers, body, ["playwright"], request, encoding="utf-8")
