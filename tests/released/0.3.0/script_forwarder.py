"""Meets bans, rate limits and a block through the forwarder: script_forwarder.py POOL URL"""

import json
import os
import socket
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import requests

pool, url = sys.argv[1:]
with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
    address, metrics = (f"127.0.0.1:{free.getsockname()[1]}" for free in (first, second))
log = Path("forwarder.log")


@contextmanager
def forwarder(*flags):
    connect = ["kubectl", "px", "connect", "--listen", address]
    command = [*connect, "--listen-without-auth=none", "--pool", pool, *flags]
    with log.open("w") as errors, subprocess.Popen(command, stderr=errors) as process:
        try:
            while subprocess.run([*connect, "--check"], capture_output=True).returncode != 0:
                assert process.poll() is None, log.read_text()
                time.sleep(0.1)
            yield
        finally:
            process.terminate()


def send(user, url, method="GET", **options):
    proxies = dict.fromkeys(["http", "https"], f"http://{user}:x@{address}")
    return requests.request(method, url, proxies=proxies, verify=False, timeout=120, **options)


def assert_page_follows_refusal(url, status, report):
    user = f"site={urlsplit(url).hostname}"
    for _ in range(5):
        response = send(user, url)
        if response.status_code != status:
            break
        if report is not None:
            reported = send(user, "http://px.invalid/report", "POST", json=report)
            assert reported.status_code == 200, reported.text
    assert response.text.startswith("Hello"), (url, response.text)


with forwarder("--log-connections", "--metrics-listen", metrics):
    assert_page_follows_refusal(os.environ["BANNING_SITE"], 403, {})
    assert_page_follows_refusal(os.environ["BANNING_HTTPS_SITE"], 403, {"result": "Banned", "httpStatus": 403})
    # The forwarder sees a 429 by itself in plain HTTP.
    assert_page_follows_refusal(os.environ["BUSY_SITE"], 429, None)
    assert_page_follows_refusal(os.environ["BUSY_HTTPS_SITE"], 429, {"result": "RateLimited", "retryAfterSeconds": 1})
    blocked = send("-", os.environ["BLOCKED_SITE"])
    assert (blocked.status_code, blocked.reason) == (503, "NoProxyAvailable SiteBlocked"), blocked.text
    counters = requests.get(f"http://{metrics}/metrics", proxies={"http": ""}).text
    assert 'px_forwarder_connections_total{outcome="Connected"}' in counters, counters
lines = [json.loads(line) for line in log.read_text().splitlines() if line.startswith("{")]
assert "Connected" in [line["outcome"] for line in lines], lines

with forwarder("--no-pace", "--rotate", "--leases-per-site", "2", "--session-policy", "required"):
    pages, deadline = set(), time.monotonic() + 90
    while len(pages) < 2:
        assert time.monotonic() < deadline, "the exit does not change"
        response = send("-", url)
        assert response.text == f"Hello, {response.headers['Px-Exit-IP']}."
        pages.add(response.text)
    for path, status in [("/forbidden", 403), ("/limited", 429)]:
        assert send("-", urlsplit(url)._replace(path=path).geturl()).status_code == status
