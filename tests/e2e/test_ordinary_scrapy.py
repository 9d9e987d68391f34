"""Tests that ordinary spiders get the same results with our middleware as through one plain proxy.

The spiders are in testing/ordinary/programs/spiders. The functions here add the pages that they crawl to a Flask app.
"""

import gzip
import signal
import time

import pytest
import scrapy
from flask import redirect, request, session
from ordinary.compare import Program, compare, each_case
from ordinary.shop import Condition

PRODUCTS = range(8)
#: The time for a page of a crawl that gets a signal. The crawl must still be running when the signal comes.
PAGE_SECONDS = 0.2


def links(paths):
    return "<html>" + "".join(f'<a href="{path}">{path.rpartition("/")[2]}</a>' for path in paths)


def categories(shop):
    @shop.get("/category/<int:number>")
    def category(number):
        time.sleep(PAGE_SECONDS)
        # The 121 categories form a tree. Each links to the root and to its three children.
        children = range(3 * number + 1, min(3 * number + 4, 121))
        return links(f"/category/{other}" for other in [0, *children])


def products(shop):
    @shop.get("/products")
    def index():
        return links(f"/product/{number}" for number in PRODUCTS)

    @shop.get("/product/<int:number>")
    def product(number):
        return f"<h1>Product {number}</h1>" + "".join(f'<img src="/photo/{number}-{side}.jpg">' for side in range(5))

    @shop.get("/photo/<name>")
    def photo(name):
        time.sleep(PAGE_SECONDS)
        return name.encode() * 1000, {"Content-Type": "image/jpeg"}


def account(shop):
    shop.secret_key = "test"

    @shop.route("/login", methods=["GET", "POST"])
    def login():
        if request.method == "POST" and request.form["token"] == session.get("token"):
            session["user"] = request.form["user"]
            return redirect("/orders")
        session["token"] = "t0"
        return '<form method="post"><input type="hidden" name="token" value="t0"><input name="user"></form>'

    @shop.get("/orders")
    def orders():
        return links(f"/order/{number}" for number in range(6)) if "user" in session else redirect("/login")

    @shop.route("/order/<int:number>", methods=["GET", "POST"])
    def order(number):
        if "user" not in session:
            return redirect("/login")
        return redirect(request.path, 303) if request.method == "POST" else f"Order {number} of {session['user']}"


def sitemaps(shop):
    products(shop)

    @shop.get("/robots.txt")
    def robots():
        rules = f"User-agent: *\nDisallow: /product/3\nSitemap: {request.host_url}sitemap.xml.gz\n"
        return rules, {"Content-Type": "text/plain"}

    @shop.get("/sitemap.xml.gz")
    def sitemap():
        entries = "".join(f"<url><loc>{request.host_url}product/{number}</loc></url>" for number in PRODUCTS)
        return gzip.compress(f"<urlset>{entries}</urlset>".encode()), {"Content-Type": "application/gzip"}


def articles(shop):
    @shop.get("/article/<int:number>")
    def article(number):
        return ("Only for phones", 403) if number % 4 == 3 and request.user_agent.string != "mobile" else "An article"


def broken_links(shop):
    @shop.get("/links")
    def index():
        return links(["/status/200", "/status/401", "/status/403", "/status/404", "/status/500", "/large", "/loop/0"])

    @shop.get("/status/<int:code>")
    def status(code):
        return "The simple version" if request.headers["Accept"] == "text/plain" else (f"Status {code}", code)

    @shop.get("/large")
    def large():
        return "x" * 20_000

    @shop.get("/loop/<int:step>")
    def loop(step):
        return redirect(f"/loop/{(step + 1) % 3}")


@pytest.mark.group("ordinary", main=["spiders/login.py-banned-exit"])
@each_case(
    [
        Program("spiders/job_folder.py", categories),
        Program("spiders/job_folder.py SIGINT", categories, stop_after=30),
        Program("spiders/job_folder.py SIGTERM", categories, stop_after=30, stop_signal=signal.SIGTERM),
        Program("spiders/photos.py", products, stop_after=10),
        Program("spiders/item_count.py", products),
        Program("spiders/inline.py", products, stop_after=10),
        Program("spiders/login.py", account),
        Program("spiders/sitemap.py", sitemaps),
        Program("spiders/own_retries.py", articles),
        Program("spiders/errbacks.py", broken_links),
    ]
)
def test_a_spider_gets_the_same_results(web, program, condition):
    assert "dropped at the stop" not in compare(web, program, condition).log


@pytest.mark.group("ordinary")
@pytest.mark.skipif(scrapy.version_info < (2, 20), reason="body_file is new in Scrapy 2.20")
@each_case([Program("spiders/body_file.py", products)])
def test_a_spider_gets_the_same_bodies_in_files(web, program, condition):
    compare(web, program, condition)


@pytest.mark.group("ordinary")
@pytest.mark.parametrize("condition", Condition)
def test_redirects_obey_the_filters_of_a_spider(web, condition):
    partner = web.site()

    def offers(shop):
        products(shop)

        @shop.get("/offers")
        def all_offers():
            return links(f"/offer/{number}" for number in range(24))

        @shop.get("/offer/<int:number>")
        def offer(number):
            return redirect(f"{partner.https}/{number}" if number % 3 == 0 else f"/product/{number % 8}")

    compare(web, Program("spiders/rules.py", offers), condition)
    assert partner.visits == []
