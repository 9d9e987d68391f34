"""Keeps to a ceiling, rotates, and reports a ban and a rate limit by taking turns: forwarder.py POOL"""

import os
import socket
import subprocess
import sys
import time
from urllib.parse import quote, urlsplit

import requests

with socket.create_server(("127.0.0.1", 0)) as free:
    address = f"127.0.0.1:{free.getsockname()[1]}"


def send(user: str, method: str, url: str, **options: object) -> requests.Response:
    proxies = dict.fromkeys(["http", "https"], f"http://{quote(user)}:x@{address}")
    return requests.request(method, url, proxies=proxies, verify=False, **options)


def ask(**fields: object) -> dict:
    response = send("-", "POST", "http://px.invalid/turn", json=fields)
    assert response.status_code == 200, response.text
    return response.json()


def fetch(url: str, **fields: object) -> requests.Response:
    turn = ask(target=urlsplit(url).hostname)
    assert turn["action"] == "Fetch", turn
    while turn["action"] != "Stop":
        response = send(turn["user"], "GET", url)
        assert not response.ok or response.text == f"Hello, {turn['exitIP']}.", (response.text, turn)
        pause = {"retryAfterSeconds": int(response.headers["Retry-After"])} if response.status_code == 429 else {}
        turn = ask(id=turn["id"], httpStatus=response.status_code, **pause, **fields)
        assert turn["action"] in ("Retry", "Stop"), turn
    return response


connect = ["kubectl", "px", "connect", "--listen", address]
with subprocess.Popen([*connect, "--listen-without-auth=none", "--pool", sys.argv[1]]) as forwarder:
    try:
        while subprocess.run([*connect, "--check"], capture_output=True).returncode != 0:
            assert forwarder.poll() is None
            time.sleep(0.1)
        for site in ["BANNING_HTTPS_SITE", "BUSY_HTTPS_SITE"]:
            assert fetch(os.environ[site]).ok, site
        assert fetch(os.environ["BUSY_HTTPS_SITE"] + "crash", retry=False).status_code == 500
        greetings = set()
        while len(greetings) < 2:
            page = fetch(os.environ["CEILING_SITE"])
            assert page.ok, page.text
            greetings.add(page.text)
    finally:
        forwarder.terminate()
