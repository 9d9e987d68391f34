"""Tests that ordinary programs for fetch and Crawlee get the same results with the npm package as through a plain
proxy.

The programs are in testing/ordinary/programs/nodejs. The functions here add the pages that they crawl to a Flask app.
"""

import itertools
import json
import mimetypes
import socket
import time

import pytest
from flask import Response, redirect, request
from ordinary.compare import Program, compare, each_case
from ordinary.shop import Condition
from test_nodejs import launch_options

pytestmark = [pytest.mark.group("ordinary"), pytest.mark.needs("npm")]


def pages(shop):
    @shop.get("/")
    def home():
        links = ["/to?url=/item/0", *(f"/item/{number}" for number in range(1, 12))]
        return '<link rel="icon" href="data:,">' + "".join(f'<a href="{link}">More</a>' for link in links)

    @shop.get("/item/<number>")
    def item(number):
        return f"<h1>Item {number}</h1>"

    @shop.get("/to")
    def to():
        return redirect(request.args["url"])

    @shop.get("/loop")
    def loop():
        return "", 302, {"Location": "/loop"}

    @shop.get("/status/<int:code>")
    def status(code):
        return json.dumps({"status": code}), code

    @shop.get("/slow/<seconds>")
    def slow(seconds):
        time.sleep(float(seconds))
        return "At last"


def errors(shop):
    pages(shop)

    @shop.get("/translated-status")
    def translated_status():
        return "Missing", "404 Не найдено".encode().decode("latin1")  # noqa: RUF001

    @shop.get("/hang-up")
    def hang_up():
        request.environ["werkzeug.socket"].shutdown(socket.SHUT_RDWR)
        return ""

    @shop.get("/needs-token")
    def needs_token():
        is_fresh = request.headers.get("Authorization") == "fresh"
        return "Welcome" if is_fresh else ("Expired", int(request.args.get("status", 403)))

    @shop.get("/trial/<number>")
    def trial(number):
        return ("Subscribe", 403) if request.cookies else (f"Article {number}", {"Set-Cookie": "read=1; Path=/trial"})


def forms(shop):
    pages(shop)

    @shop.post("/login")
    def login():
        response = redirect("/account", 303)
        response.set_cookie("user", request.form["user"])
        response.set_cookie("currency", "EUR")
        return response

    @shop.get("/account")
    def account():
        return dict(request.cookies)

    @shop.route("/moved/<int:code>", methods=["GET", "POST"])
    def moved(code):
        return redirect("/echo", code)

    @shop.route("/echo", methods=["GET", "POST", "PUT", "DELETE"])
    def echo():
        files = {file.filename: file.read().decode() for file in request.files.values()}
        headers = [request.headers.get(name) for name in ("Authorization", "Referer", "Pragma")]
        return {"method": request.method, "headers": headers, "body": [request.form, files, request.data.decode()]}

    @shop.get("/header-order")
    def header_order():
        return [name for name, _ in request.headers if name.startswith("X-")]


def files(shop):
    pages(shop)
    attempts = itertools.count()

    @shop.get("/file/<name>")
    def file(name):
        return Response(name * 200_000, mimetype=mimetypes.guess_type(name)[0])

    @shop.get("/breaks-once")
    def breaks_once():
        connection = request.environ["werkzeug.socket"]

        def halves():
            yield "12"
            if next(attempts) == 0:
                connection.shutdown(socket.SHUT_RDWR)
            yield "34"

        return Response(halves(), mimetype="application/zip", headers={"Content-Length": "4"})

    @shop.get("/endless/<subtype>")
    def endless(subtype):
        def lines():
            while True:
                yield "data: 7\n\n"
                time.sleep(0.05)

        return Response(lines(), mimetype=f"text/{subtype}")


PROGRAMS = [
    Program("nodejs/fetch_forms.mjs", forms),
    Program("nodejs/fetch_links.mjs", errors),
    Program("nodejs/fetch_downloads.mjs", files),
    Program("nodejs/crawlee_catalogue.mjs", pages),
    Program("nodejs/crawlee_api.mjs", forms),
    Program("nodejs/crawlee_errors.mjs", errors, exit_code=3),
    Program("nodejs/crawlee_sessions.mjs", errors),
    Program("nodejs/crawlee_files.mjs", files),
    Program("nodejs/crawlee_resumed.mjs", pages, stop_after=8),
]


@each_case(PROGRAMS)
def test_a_program_gets_the_same_results_in_node(web, program, condition):
    compare(web, program, condition)


@pytest.mark.parametrize(
    "program", [program for program in PROGRAMS if "fetch" in program.command], ids=lambda program: program.command
)
def test_the_oldest_undici_gets_the_same_results_in_node(web, program, monkeypatch):
    monkeypatch.setenv("TEST_NODE_PACKAGES", json.dumps({"undici": "undici-oldest"}))
    compare(web, program, Condition.HEALTHY)


@pytest.mark.needs("chromium")
@each_case([Program("nodejs/crawlee_browser.mjs", pages)])
def test_a_browser_gets_the_same_results_in_node(web, program, condition, monkeypatch):
    monkeypatch.setenv("LAUNCH_OPTIONS", json.dumps(launch_options()))
    compare(web, program, condition)
