"""Takes turns through a forwarder that selects by label, and repeats only a failed hop: script_turns.py POOL URL"""

import os
import socket
import subprocess
import sys
import time
from urllib.parse import quote, urljoin, urlsplit

import requests

pool, page = sys.argv[1:]
with socket.create_server(("127.0.0.1", 0)) as free:
    address = f"127.0.0.1:{free.getsockname()[1]}"


def send(user: str, method: str, url: str, **options: object) -> requests.Response:
    proxies = dict.fromkeys(["http", "https"], f"http://{quote(user)}:x@{address}")
    return requests.request(method, url, proxies=proxies, verify=False, allow_redirects=False, **options)


def ask(**fields: object) -> dict:
    response = send("-", "POST", "http://px.invalid/turn", json=fields)
    assert response.status_code == 200, response.text
    return response.json()


def fetch(first_url: str) -> requests.Response:
    url = first_url
    host = urlsplit(url).hostname
    turn = ask(target=host)
    while True:
        assert turn["proxy"].startswith(pool) and "anonymousControl" in turn, turn
        response = send(turn["user"], "GET", url)
        report = {"id": turn["id"], "httpStatus": response.status_code, "impatient": True}
        if turn.get("hop"):
            report["hop"] = True
        if response.is_redirect:
            url = report["redirect"] = urljoin(url, response.headers["Location"])
        turn = ask(target=host, **report)
        if turn["action"] == "Fetch":
            assert ask(id=turn["id"])["action"] == "Stop"
            return response
        url = {"Follow": url, "Retry": first_url}[turn["action"]]


connect = ["kubectl", "px", "connect", "--listen", address]
with subprocess.Popen([*connect, "--listen-without-auth=none", "-l", f"crawl.example.com/pool={pool}"]) as forwarder:
    try:
        while subprocess.run([*connect, "--check"], capture_output=True).returncode != 0:
            assert forwarder.poll() is None
            time.sleep(0.1)
        for url in [page, os.environ["LINK_HTTPS_SITE"] + "link/turns"]:
            assert fetch(url).text.startswith("Hello"), url
    finally:
        forwarder.terminate()
