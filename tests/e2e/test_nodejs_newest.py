"""Runs the quicker tests of the npm package again, on the newest LTS of Node.js, with the newest undici and Puppeteer.

pytest collects the imported tests as tests of this module, so the fixture `newest` applies to them.
"""

import json
import os
import subprocess

import pytest
from crawling import REPOSITORY
from test_nodejs import (  # noqa: F401
    documented,
    forwarder,
    run,
    test_a_browser_of_crawlee_retries_through_another_exit_and_keeps_that_for_its_handler,
    test_a_client_that_would_ignore_the_proxy_is_refused,
    test_a_code_block_works,
    test_cheerio_crawler_keeps_cookies_and_robots_and_gives_up_a_forbidden_page_once,
    test_fetch_behaves_like_the_standard_and_repeats_a_post_only_if_that_is_safe,
    test_fetch_limits_its_requests_and_gives_back_the_turns_of_aborted_ones,
    test_fetch_retries_a_broken_transfer_and_crawlee_a_refusal_over_http2,
    test_fetch_rotates_through_the_pool_while_an_account_keeps_its_exit,
    test_fetch_tells_a_refused_exit_from_a_forbidden_page,
    test_lists_and_extra_requests_of_crawlee_use_leases,
    test_mistakes_are_named_with_a_remedy,
)

pytestmark = [pytest.mark.group("node"), pytest.mark.needs("newest-node", "npm")]


@pytest.fixture(autouse=True)
def newest(monkeypatch):
    programs, modules = subprocess.check_output([REPOSITORY / "hack/setup/node-newest.sh"], text=True).splitlines()
    monkeypatch.setenv("PATH", programs, prepend=os.pathsep)
    packages = {name: f"{modules}/{name}" for name in ("undici", "puppeteer-core")}
    monkeypatch.setenv("TEST_NODE_PACKAGES", json.dumps(packages))
    # The sidecar sets HTTPS_PROXY, and with this variable Node.js itself follows that.
    monkeypatch.setenv("NODE_USE_ENV_PROXY", "1")


def test_the_package_gets_the_newest_versions():
    text = """
        import { createRequire } from "node:module";
        const require = createRequire(import.meta.resolve("crawl-leases"));
        assert(process.release.lts && parseInt(process.versions.node) >= 24, process.version);
        assert(parseInt(require("undici/package.json").version) >= 8);"""
    run("", text)
