"""Tests that ordinary programs get the same results with our adapters as through one plain proxy.

The programs are in testing/ordinary/programs/adapters, and use requests, httpx, aiohttp, curl_cffi, Crawlee and
Playwright. `routes` adds the pages that they crawl to a Flask app.
"""

import gzip
import json
import random
import time
from hashlib import sha256

import pytest
from flask import redirect, request
from ordinary.compare import Program, compare, each_case
from test_browsers import launch_arguments

METHODS = ["GET", "POST", "PUT"]
PACKED = gzip.compress(random.Random(1).randbytes(300_000), mtime=0)
LINKS = "".join(f'<a class="plain" href="{path}">link</a>' for path in ("/item/1", "/item/2", "/missing", "/private"))
PAGES = {
    "/catalogue": f'<html>{LINKS}<a href="/moved/301/item/3">old link</a></html>',
    "/private": "private",
    "/robots.txt": ("User-agent: *\nDisallow: /private", {"Content-Type": "text/plain"}),
    "/cyrillic": ("чай".encode("cp1251"), {"Content-Type": "text/html"}),
    "/packed": (
        PACKED,
        {"Content-Encoding": "gzip", "Content-Disposition": "attachment; filename=all.bin", "Set-Cookie": "loaded=1"},
    ),
    "/long-redirect": ("moved " * 500_000, 302, {"Location": "/packed"}),
    "/untidy-redirect": ("This is not gzip.", 302, {"Location": "/item/1", "Content-Encoding": "gzip"}),
}


def routes(shop):
    for path, page in PAGES.items():
        shop.add_url_rule(path, path, lambda page=page: page)

    @shop.get("/item/<number>")
    def item(number):
        return f"item {number}"

    @shop.get("/slow/<number>")
    def slow(number):
        time.sleep(0.5)
        return item(number)

    @shop.route("/hang", methods=METHODS)
    def hang():
        request.environ["werkzeug.socket"].recv(1)
        return "The client has left."

    @shop.get("/feed")
    def feed():
        return (f"/item/{number}\n" for number in range(2))

    @shop.route("/moved/<int:status>/<path:target>", methods=METHODS)
    def moved(status, target):
        request.get_data()
        return redirect(f"/{target}", status)

    @shop.post("/login")
    def login():
        return "", 303, {"Location": "/account", "Set-Cookie": f"user={request.form['user']}"}

    @shop.get("/account")
    def account():
        return f"account of {request.cookies.get('user')}"

    @shop.route("/guestbook", methods=METHODS)
    def guestbook():
        return redirect("/guestbook") if request.form else "entries"

    @shop.get("/digest")
    def digest():
        if request.authorization:
            return f"hello {request.authorization['username']}"
        return "", 401, {"WWW-Authenticate": 'Digest realm="shop", nonce="1", qop="auth"'}

    @shop.route("/echo", methods=METHODS)
    def echo():
        return {
            "method": request.method,
            "values": request.values.to_dict(flat=False),
            "files": {name: [file.filename, sha256(file.read()).hexdigest()] for name, file in request.files.items()},
            "body": sha256(request.get_data()).hexdigest(),
            # The host and a form's random boundary differ between the two runs.
            "headers": {name: value.partition("boundary=")[0] for name, value in request.headers if name != "Host"},
        }


def programs(*commands, **options):
    return [Program(f"adapters/{command}", routes, **options) for command in commands]


@pytest.mark.group("ordinary", main=["adapters/aiohttp_files.py-banned-exit", "adapters/requests_account.py-healthy"])
@each_case(
    programs(
        "requests_account.py",
        "requests_files.py",
        "requests_files.py with-rule",
        "httpx_files.py",
        "httpx_files.py with-rule",
        "httpx_tasks.py",
        "aiohttp_account.py",
        "aiohttp_files.py",
        "aiohttp_files.py with-rule",
        "curl_account.py with-rule",
        "curl_files.py",
        "curl_tasks.py",
        "crawlee_catalogue.py",
    )
    + programs("requests_stopped.py", "aiohttp_stopped.py", stop_after=4)
)
def test_a_program_gets_the_same_results_with_an_adapter(web, program, condition):
    compare(web, program, condition)


@pytest.mark.group("ordinary")
@pytest.mark.needs("chromium")
@each_case(programs("playwright_catalogue.py"))
def test_a_browser_gets_the_same_results_in_a_leased_context(web, program, condition, monkeypatch):
    monkeypatch.setenv("LAUNCH_ARGUMENTS", json.dumps(launch_arguments()))
    compare(web, program, condition)
