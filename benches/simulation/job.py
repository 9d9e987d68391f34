"""Runs one simulated crawl, and returns its figures.

bench.py calls `run` in a new process each time, because the client keeps state in its modules.
"""

import logging
import os
import signal
import sys
import time
import traceback
from dataclasses import replace
from typing import NamedTuple

from . import clock
from .crawl import SETUP_SECONDS, Crawl
from .kinds import KINDS
from .lease_server import ServerFiles
from .mechanisms import turn_off
from .repeatable import make_repeatable
from .results import Figures

#: A client that blocks or spins lets no virtual time pass, so a crawl is also stopped after this real time.
REAL_SECONDS = 600


class Job(NamedTuple):
    kind: str
    seed: int
    #: Any text. It changes the random numbers of the client, the server and the network, but not the scenario.
    variant: str
    #: Without a server, the crawl uses round robin.
    server: ServerFiles | None
    prints_log: bool = False
    #: The name of a mechanism of the client that is turned off. mechanisms.py lists them.
    without: str = ""


class _Log(logging.Handler):
    """Prints the log with virtual times, if asked to. It also keeps the exceptions that asyncio only logs."""

    def __init__(self, prints: bool) -> None:
        super().__init__()
        self._prints = prints
        self.errors: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        if record.name == "asyncio" and record.exc_info:
            self.errors.append(text)
        if self._prints:
            print(f"{clock.elapsed() - SETUP_SECONDS:8.3f} {record.name}: {text}", flush=True)


def run(job: Job) -> Figures:
    seed = f"{job.kind} {job.seed} {job.variant}"
    log = _Log(job.prints_log)
    logging.basicConfig(level=logging.INFO, handlers=[log], format="%(message)s", force=True)
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"the crawl has not ended in {REAL_SECONDS} real seconds"))
    signal.alarm(REAL_SECONDS)
    make_repeatable(seed)
    loop = clock.VirtualLoop()
    try:
        if job.without:
            turn_off(job.without)
        crawl = Crawl(KINDS[job.kind](job.seed), seed)
        figures = loop.run_until_complete(crawl.with_our_client(job.server) if job.server else crawl.with_round_robin())
    except BaseException:
        return Figures(error=traceback.format_exc())
    times = os.times()
    return replace(
        figures,
        error=log.errors[0] if log.errors else "",
        client_processor_seconds=round(time.process_time(), 2),
        server_processor_seconds=round(times.children_user + times.children_system, 2),
    )
