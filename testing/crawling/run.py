"""Runs the Scrapy spider of spider.py in a process of its own, and lets a test read its results and its log."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import crawl_leases

from .web import SECRETS

HERE = Path(__file__).resolve().parent
#: The interpreter that runs the spider. The tests of the oldest Scrapy replace it.
PYTHON = sys.executable
MIDDLEWARE = {"crawl_leases.scrapy.LeaseMiddleware": 740}
ADDON = {"crawl_leases.scrapy.Addon": 0}
SETTINGS = {
    "ADDONS": ADDON,
    "CRAWL_LEASES_POOL": "six",
    "CRAWL_LEASES_RULE": "crawling.spider.captcha",
    "TELNETCONSOLE_ENABLED": False,
    "REMOTE_CONTROL_ENABLED": False,
}


class Run:
    """A running crawl of spider.py. Use it in a `with` statement, which waits for the end of the crawl."""

    def __init__(self, folder, urls, *, exit_status=0, **settings):
        """`urls` has URLs, or pairs of a URL and its `meta`. Scrapy has to end with `exit_status`."""
        self._exit_status = exit_status
        self._folder = folder
        (folder / "urls.json").write_text(json.dumps([(url, {}) if isinstance(url, str) else url for url in urls]))
        (folder / "settings.json").write_text(json.dumps(SETTINGS | settings))
        (folder / "results.jsonl").write_text("")
        paths = f"{Path(crawl_leases.__file__).resolve().parents[1]}:{HERE.parent}"
        command = [PYTHON, "-m", "scrapy", "runspider", str(HERE / "spider.py")]
        # The command chooses its event loop before it reads the spider.
        command += [f"--set={name}={value}" for name, value in settings.items() if name.startswith("TWISTED_")]
        # Scrapy imports aiohttp, which needs long to parse the system's CA certificates. No crawl uses them.
        environment = {**os.environ, "PYTHONPATH": paths, "SSL_CERT_FILE": os.devnull}
        with (folder / "log").open("w") as log:
            self.process = subprocess.Popen(command, cwd=folder, env=environment, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        """Waits for the end of the crawl."""
        try:
            if kind is None:
                with suppress(subprocess.TimeoutExpired):
                    self.process.wait(300)
                assert self.process.returncode == self._exit_status, self.log[-6000:]
        finally:
            self.process.kill()

    @property
    def log(self):
        return (self._folder / "log").read_text()

    @property
    def results(self):
        """What the spider has recorded for each URL so far. A page has `text`, and a failure has `error`."""
        lines = (self._folder / "results.jsonl").read_text().split("\n")[:-1]
        return {result["url"]: result for result in map(json.loads, lines)}

    @property
    def parsed(self):
        """The URLs whose pages the spider has got."""
        return {url for url, result in self.results.items() if "text" in result}

    def files_with_password(self):
        files = (file for file in self._folder.rglob("*") if file.is_file())
        return [file for file in files if any(secret.encode() in file.read_bytes() for secret in SECRETS)]


def crawl(folder, urls, **settings):
    """Runs a crawl to its end and returns its `Run`. Checks that no file has the password, and that no error went
    unhandled.
    """
    with Run(folder, urls, **settings) as run:
        pass
    assert run.files_with_password() == []
    assert "never retrieved" not in run.log
    assert "Error caught on signal handler" not in run.log
    return run


def pages(base, count, kind="page"):
    """Returns `count` URLs of the form BASE/KIND/NUMBER."""
    return [f"{base}/{kind}/{number}" for number in range(count)]
