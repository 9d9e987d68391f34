"""One program for each library, which sends a given list of requests with default settings, and keeps its cookies.

The requests come in rounds. Those of one round run in parallel, and the next round begins when all have ended. Tests
call `send`, which runs this module or rounds.mjs in a process of its own.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from . import CLIENT_SOURCE, TESTING

#: The most requests that a synchronous library sends at a time.
THREADS = 16
TIMEOUT = 400
#: Gets the method, the URL, the headers and the body, and returns the status and the text.
Send = Callable[[str, str, dict[str, str], str | None], Awaitable[tuple[int, str]]]


class Request(NamedTuple):
    url: str
    #: A request with a body is a POST.
    body: str | None = None
    headers: dict[str, str] = {}


class Result(NamedTuple):
    """What the program has got for a request. For an exception, `status` is None and `text` names it."""

    status: int | None
    text: str


def one_by_one(requests: Sequence[Request | str]) -> list[list[Request | str]]:
    return [[request] for request in requests]


def send(library: str, pool: str, rounds: Sequence[Sequence[Request | str]], **options: Any) -> list[Result]:
    """Runs the program, and returns the results in the order of the requests. Its log goes to the standard error.

    `options` are those of the adapter. Scrapy gets `session` in each request, and the others as its settings.
    """
    requests = [[Request(it) if isinstance(it, str) else it for it in parallel] for parallel in rounds]
    source = os.environ.get("BENCH_CLIENT_SOURCE", CLIENT_SOURCE)
    # Parsing the system's CA certificates takes long, and no crawl uses them.
    environment = {**os.environ, "PYTHONPATH": f"{source}:{TESTING}", "SSL_CERT_FILE": os.devnull}
    with ExitStack() as stack:
        command: list[Any] = [sys.executable, "-m", __name__]
        if library == "fetch":
            # The programs in Python import this module too, and must not load the test system.
            from .node import connect, write_program

            command = ["node", write_program(Path(__file__).with_suffix(".mjs").read_text())]
            options["forwarder"] = stack.enter_context(connect(pool))
        job = json.dumps({"library": library, "pool": pool, "rounds": requests, "options": options})
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        output = subprocess.check_output(command, input=job, text=True, env=environment, cwd=folder, timeout=TIMEOUT)
    results = [Result(*result) for result in json.loads(output)]
    assert len(results) == sum(map(len, rounds)), f"the program has ended early, with {results}"
    return results


def _failure(error: BaseException) -> Result:
    public_class = next(kind for kind in type(error).__mro__ if not kind.__name__.startswith("_"))
    return Result(None, f"{public_class.__name__}: {error}")


def _in_threads(request: Callable[..., Any], body_argument: str = "data", **arguments: Any) -> Send:
    threads = ThreadPoolExecutor(THREADS)

    async def send(method: str, url: str, headers: dict[str, str], body: str | None) -> tuple[int, str]:
        running = threads.submit(request, method, url, headers=headers, **{body_argument: body}, **arguments)
        response = await asyncio.wrap_future(running)
        return response.status_code, response.text

    return send


@asynccontextmanager
async def _requests(pool: str, options: dict[str, Any]) -> AsyncIterator[Send]:
    from crawl_leases.requests import LeaseSession

    with LeaseSession(pool, **options) as session:
        yield _in_threads(session.request, verify=False)


@asynccontextmanager
async def _curl_cffi(pool: str, options: dict[str, Any]) -> AsyncIterator[Send]:
    from crawl_leases.curl_cffi import LeaseSession

    with LeaseSession(pool, verify=False, **options) as session:
        yield _in_threads(session.request)


@asynccontextmanager
async def _httpx(pool: str, options: dict[str, Any]) -> AsyncIterator[Send]:
    import httpx

    from crawl_leases.httpx import LeaseTransport

    with httpx.Client(transport=LeaseTransport(pool, verify=False, **options)) as client:
        yield _in_threads(client.request, "content", follow_redirects=True)


@asynccontextmanager
async def _aiohttp(pool: str, options: dict[str, Any]) -> AsyncIterator[Send]:
    import aiohttp

    from crawl_leases.aiohttp import LeaseMiddleware, lease_session

    async def send(method: str, url: str, headers: dict[str, str], body: str | None) -> tuple[int, str]:
        async with session.request(method, url, headers=headers, data=body, ssl=False) as response:
            return response.status, await response.text()

    # By default, aiohttp takes no cookies from an IP address.
    async with lease_session(LeaseMiddleware(pool, **options), cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
        yield send


@asynccontextmanager
async def _crawlee(pool: str, options: dict[str, Any]) -> AsyncIterator[Send]:
    from crawlee.sessions import Session

    from crawl_leases.crawlee import LeaseHttpClient

    async def send(method: Any, url: str, headers: dict[str, str], body: str | None) -> tuple[int, str]:
        payload = body.encode() if body else None
        response = await client.send_request(url, method=method, headers=headers, payload=payload, session=session)
        return response.status_code, (await response.read()).decode()

    session = Session()
    async with LeaseHttpClient(pool, impit={"verify": False}, **options) as client:
        yield send


_CLIENTS = {"requests": _requests, "curl_cffi": _curl_cffi, "httpx": _httpx, "aiohttp": _aiohttp, "crawlee": _crawlee}


async def _run_adapter(library: str, pool: str, rounds: list[list[Any]], options: dict[str, Any]) -> list[Result]:
    async def result_of(request: Request) -> Result:
        try:
            return Result(*await send("POST" if request.body else "GET", request.url, request.headers, request.body))
        except Exception as error:
            return _failure(error)

    results: list[Result] = []
    async with _CLIENTS[library](pool, options) as send:
        for parallel in rounds:
            results += await asyncio.gather(*(result_of(Request(*fields)) for fields in parallel))
    return results


def _run_spider(pool: str, rounds: list[list[Any]], options: dict[str, Any]) -> list[Result]:
    import scrapy
    from scrapy.crawler import AsyncCrawlerProcess
    from scrapy.spidermiddlewares.httperror import HttpError

    results: dict[tuple[int, int], Result] = {}
    session = options.pop("session", None)
    meta = {"lease_account": session, "cookiejar": session} if session else {}

    class RoundsSpider(scrapy.Spider):
        name = "rounds"

        async def start(self) -> Any:
            for request in self.requests_of(0):
                yield request

        def requests_of(self, number: int) -> Any:
            for position, (url, body, headers) in enumerate(rounds[number]):
                arguments = {"method": "POST" if body else "GET", "body": body, "headers": headers, "meta": meta}
                place = {"place": (number, position)}
                yield scrapy.Request(url, errback=self.failed, cb_kwargs=place, dont_filter=True, **arguments)

        def parse(self, response: Any, place: tuple[int, int]) -> Any:
            return self.record(place, Result(response.status, response.text))

        def failed(self, failure: Any) -> Any:
            place = failure.request.cb_kwargs["place"]
            if failure.check(HttpError):
                return self.parse(failure.value.response, place)
            return self.record(place, _failure(failure.value))

        def record(self, place: tuple[int, int], result: Result) -> Any:
            results[place] = result
            next_round = place[0] + 1
            if next_round < len(rounds) and len(results) == sum(map(len, rounds[:next_round])):
                yield from self.requests_of(next_round)

    settings = {
        "ADDONS": {"crawl_leases.scrapy.Addon": 0},
        "CRAWL_LEASES_POOL": pool,
        "LOG_LEVEL": "INFO",
        "TELNETCONSOLE_ENABLED": False,
        "REMOTE_CONTROL_ENABLED": False,
    }
    process = AsyncCrawlerProcess(settings | options)
    process.crawl(RoundsSpider)
    process.start()
    return [results[place] for place in sorted(results)]


if __name__ == "__main__":
    job = json.load(sys.stdin)
    if job["library"] == "scrapy":
        print(json.dumps(_run_spider(job["pool"], job["rounds"], job["options"])))
    else:
        print(json.dumps(asyncio.run(_run_adapter(**job))))
