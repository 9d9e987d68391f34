"""Makes scrapy-playwright wait if a refused page reloads itself, and return the response that follows.

The script of a challenge does that once the browser has passed it. `Documents` records each response that a browser
page shows, and the handler is scrapy-playwright's download handler.
"""

from collections.abc import Callable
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
    if (download := private.page_download(handler)) is None:
        return

    async def download_and_follow(request: Request, page: Any, spider: Any) -> Response:
        # Otherwise the handler would close the page as soon as it has read it.
        spider_meta = {key: request.meta[key] for key in (INCLUDE_PAGE, PAGE) if key in request.meta}
        spider_wants_page = spider_meta.get(INCLUDE_PAGE)
        request.meta[INCLUDE_PAGE] = True
        try:
            with Documents(page) as documents:
                response = await follow(request, page, spider, documents)
        finally:
            if spider_wants_page:
                request.meta.update({**spider_meta, PAGE: page})
            else:
                del request.meta[INCLUDE_PAGE], request.meta[PAGE]
                request.meta.update(spider_meta)
        if not spider_wants_page:
            await page.close()
            handler.stats.inc_value("playwright/page_count/closed")
        return response

    async def follow(request: Request, page: Any, spider: Any, documents: Documents) -> Response:
        """Downloads the page, and reads it again after each reload, at most MAX_RELOADS times."""
        reading = download(request, page, spider)
        shown = None
        reloads = 0
        while True:
            result: Response | Exception
            try:
                result = await reading
            except Exception as error:
                if REPLACED not in str(error):
                    raise
                result = error
            may_follow = reloads < MAX_RELOADS and documents.first is not None and not page.is_closed()
            if not may_follow:
                break
            is_final = not isinstance(result, Exception) and not may_pass(request, result)
            if is_final:
                break
            shown = await documents.next(shown or documents.first)
            if shown is None:
                break
            reading = _read(request, page, shown)
            reloads += 1
        if isinstance(result, Exception):
            raise result
        return result

    private.set_page_download(handler, download_and_follow)


async def _read(request: Request, page: Any, document: Any) -> Response:
    """Builds Scrapy's response from the document that the page shows after a reload."""
    await page.wait_for_load_state()
    headers = Headers(await document.all_headers())
    headers.pop("Content-Encoding", None)
    body = (await page.content()).encode()
    return HtmlResponse(page.url, document.status, headers, body, ["playwright"], request, encoding="utf-8")
