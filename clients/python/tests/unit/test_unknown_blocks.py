"""Tests the warning about a block page that is not in the table of known blocks.

`UnknownBlocks` warns if some exits keep getting the same answer while others get pages. `look_of` reduces a response to
what is compared. The warning proposes a rule, which is code that recognises the block. tests/e2e runs those rules.
"""

import pickle
import random

import pytest

from crawl_leases._blocks.unknown import Suspicion, UnknownBlocks, look_of

WORDS = ["green", "tiny", "iron", "royal", "plain", "sturdy", "round", "smooth", "shiny", "lively"]
#: The numbers of the exits that get the block page.
BLOCKED = {0, 3, 6}


def html(title, text=""):
    """Returns a page as its status, headers and body."""
    return 200, {}, f"<html><title>{title}</title><p>Welcome to our shop.</p><p>{text}</p></html>".encode()


def product(rng, path):
    return html(" ".join(rng.choices(WORDS, k=4)))


GOOD_PAGES = {
    "different": product,
    "alike": lambda rng, path: html("Teapot", f"Item {rng.random()}"),
    "large": lambda rng, path: (200, {}, None),
}
#: The key of each block page is a text that its warning must have. A page is its status, headers and body.
BLOCK_PAGES = {
    "b'<title>Check</title>' in body": lambda rng, path: html("Check", f"No {path} for ID {rng.getrandbits(64):x}"),
    "== '/blocked'": lambda rng, path: (302, {"location": f"/blocked?from={path}"}, b""),
    "== 200 and not response.content": lambda rng, path: (200, {"content-length": "0"}, None),
    """b'{"error": "blocked"}' in body""": lambda rng, path: (200, {}, b'{"error": "blocked"}'),
    "add 202 to banned_status": lambda rng, path: (202, {}, None),
}


def crawl(site, seed, pages=600, exits=10):
    """Fetches pages through random exits, and follows redirects. Returns the warnings and the `UnknownBlocks`.

    `site` gets a random generator, the exit and the path, and returns the page.
    """
    rng = random.Random(seed)
    watcher = UnknownBlocks()
    warnings = []
    for number in range(pages):
        exit = rng.randrange(exits)
        path = f"/{rng.choice(WORDS)}/{number}"
        while path:
            status, headers, body = html("Sorry") if path.startswith("/blocked") else site(rng, exit, path)
            url = f"https://shop.example{path}"
            suspicion = watcher.add(str(exit), url, look_of(url, status, headers, body))
            if suspicion:
                warnings.append(suspicion.warning(str(exit), "shop.example", "banned_status", "requests"))
            path = headers.get("location")
    return warnings, watcher


@pytest.mark.parametrize("good", GOOD_PAGES)
@pytest.mark.parametrize("rule", BLOCK_PAGES)
def test_a_block_of_some_exits_causes_one_warning(good, rule):
    def site(rng, exit, path):
        return (BLOCK_PAGES[rule] if exit in BLOCKED else GOOD_PAGES[good])(rng, path)

    for seed in range(5):
        warnings, _ = crawl(site, seed, pages=200)
        (warning,) = warnings
        named_exit = int(warning.split()[0])
        assert named_exit in BLOCKED
        assert rule in warning


@pytest.mark.parametrize("good", GOOD_PAGES)
@pytest.mark.parametrize("rule", BLOCK_PAGES)
@pytest.mark.parametrize("pages", ["all", "a third", "a section"])
def test_an_answer_that_every_exit_gets_causes_no_warning(good, rule, pages):
    def site(rng, exit, path):
        in_section = 100 < int(path.split("/")[2]) < 200
        is_odd = {"all": True, "a third": rng.random() < 0.3, "a section": in_section}[pages]
        return (BLOCK_PAGES[rule] if is_odd else GOOD_PAGES[good])(rng, path)

    warnings, _ = crawl(site, seed=1, pages=300)
    assert warnings == []


def test_good_pages_are_not_taken_for_the_block_if_that_cannot_be_read():
    def site(rng, exit, path):
        return (200, {"content-type": "application/json"}, None) if exit in BLOCKED else html("Teapot")

    warnings, _ = crawl(site, seed=1)
    assert warnings == []


@pytest.mark.parametrize(("dialect", "remedy"), [("scrapy", 'meta["lease_account"]'), ("httpx", "session=")])
def test_the_warning_about_a_redirect_first_names_a_login(dialect, remedy):
    look = look_of("https://shop.example/page", 302, {"location": "/signin"}, None)
    warning = Suspicion(look).warning("a", "shop.example", "banned_status", dialect)
    assert warning.index(remedy) < warning.index("is a ban")


def test_a_page_that_is_polled_is_no_block():
    watcher = UnknownBlocks()
    rng = random.Random(1)
    for number in range(50):
        for exit, url, page in [
            ("a", "http://a/status", html("Running")),
            ("b", f"http://a/{number}", product(rng, "")),
        ]:
            assert watcher.add(exit, url, look_of(url, *page)) is None


@pytest.mark.parametrize("location", ["https://me:secret@shop.example/", "/" + "x" * 300, "http://[", ""])
def test_a_location_that_must_not_be_quoted_causes_no_warning(location):
    assert look_of("https://shop.example/page", 302, {"location": location}, None).location == ""


def test_the_memory_does_not_grow_with_pages_or_exits():
    def site(rng, exit, path):
        return (301, {"location": f"{path}/"}, b"") if rng.random() < 0.2 else product(rng, path)

    def size_after(pages):
        _, watcher = crawl(site, seed=1, pages=pages, exits=10**6)
        return len(pickle.dumps(watcher))

    assert size_after(4500) < 1.1 * size_after(1500)
