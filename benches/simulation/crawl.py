"""Runs the crawlers of a scenario, with our client or with round robin, and counts what they get."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from urllib.parse import urljoin

from crawling.failures.site import text_of

from . import clock, our_client, programs
from .fleet import Fleet
from .lease_server import ServerFiles, start_server
from .programs import HttpClient, Session
from .results import Figures
from .round_robin import RoundRobin
from .scenario import Crawler, Scenario
from .world.messages import NoResponse, Response
from .world.network import Network

log = logging.getLogger("program")

#: The server gets this time to take in the proxies before the crawl begins.
SETUP_SECONDS = 1


class Crawl:
    """One run of a scenario, which describes the proxies, the site and the crawlers. job.py creates it."""

    def __init__(self, scenario: Scenario, seed: str) -> None:
        self._scenario = scenario
        self._seed = seed
        self._network = Network(scenario.pools, scenario.website, Random(seed))
        #: What the program got for each URL. None stands for an error.
        self._pages: dict[str, Response | None] = {}
        self._call_seconds: list[float] = []
        self._seconds = 0.0

    async def with_our_client(self, files: ServerFiles) -> Figures:
        scenario = self._scenario
        with start_server(files, Random(self._seed).getrandbits(31), scenario.api_requests_per_second) as server:
            our_client.install(server, self._network)
            fleet = Fleet(server, scenario.pools, scenario.website.is_offline)
            async with asyncio.TaskGroup() as group:
                services = [group.create_task(server.keep_exchanging()), group.create_task(fleet.keep_probing())]
                await self._run(lambda _, crawler: our_client.OurClient(self._network, scenario.pools[0], crawler))
                for service in services:
                    service.cancel()
            return self._figures(server.requests)

    async def with_round_robin(self) -> Figures:
        urls = self._scenario.pools[0].urls

        def new_client(number: int, crawler: Crawler) -> HttpClient:
            return RoundRobin(self._network, [urls[number % len(urls)]] if crawler.keeps_proxy else urls)

        await self._run(new_client)
        return self._figures(api_requests=0)

    async def _run(self, new_client: Callable[[int, Crawler], HttpClient]) -> None:
        """Runs all crawlers to their end. `new_client` gets the number of each and its settings."""
        await asyncio.sleep(SETUP_SECONDS)
        self._scenario.website.front.started = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number, crawler in enumerate(self._scenario.crawlers):
                group.create_task(self._run_crawler(crawler, new_client(number, crawler)))

    async def _run_crawler(self, crawler: Crawler, client: HttpClient) -> None:
        session = Session(client, crawler.timeout, self._call_seconds.append)
        urls = iter(crawler.urls)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._scenario.time_limit), asyncio.TaskGroup() as threads:
                await asyncio.sleep(crawler.starts_at)
                if crawler.reads_robots_txt:
                    with suppress(NoResponse):
                        await programs.get(session, urljoin(crawler.urls[0], "/robots.txt"))
                for _ in range(crawler.threads):
                    threads.create_task(self._run_thread(crawler, session, urls))
        self._seconds = clock.elapsed() - SETUP_SECONDS
        await client.close()

    async def _run_thread(self, crawler: Crawler, session: Session, urls: Iterator[str]) -> None:
        """Fetches pages until none is left. It is a task, which stands for one thread of the program."""
        for url in urls:
            try:
                response = await crawler.program(session, url)
                self._pages[url] = response
            except NoResponse as error:
                self._pages[url] = None
                log.info("%s has failed: %s", url, error)
            else:
                if response.text != text_of(url):
                    log.info("%s has failed: status %d without the page", url, response.status)

    def _figures(self, api_requests: int) -> Figures:
        scenario = self._scenario
        network = self._network
        # The responses that look like a success. `text_of` gives the text that each page should have.
        texts = {url: page.text for url, page in self._pages.items() if page and page.status < 400}
        return Figures(
            lost=sum(texts.get(url) != text_of(url) for url in scenario.good),
            wrong=sum(text != text_of(url) for url, text in texts.items()),
            repeated_actions=scenario.website.actions.total() - len(scenario.website.actions),
            lost_logins=len(scenario.website.lost_logins),
            unfinished=len(scenario.urls) - len(self._pages),
            requests=network.requests.total(),
            paid_requests=sum(network.requests[pool.name] for pool in scenario.pools[1:]),
            control_connects=network.control_connects,
            api_requests=api_requests,
            seconds=round(self._seconds, 2),
            longest_call=round(max(self._call_seconds, default=0), 2),
            trace=network.trace.hexdigest()[:16],
        )
