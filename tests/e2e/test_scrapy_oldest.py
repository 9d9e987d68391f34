"""Runs some of the Scrapy tests again, with the oldest Scrapy that our package supports.

pytest collects the imported tests as tests of this module, so the fixture `oldest` applies to them.
"""

import subprocess

import pytest
import test_crawls as crawls
import test_proxy_failures as proxy_failures
from crawling import REPOSITORY
from crawling.run import crawl
from crawling.web import EXITS
from test_blocked_crawls import test_scrapy_marks_or_replaces_a_block_page_that_an_earlier_crawl_has_cached  # noqa: F401
from test_counts import test_scrapy_counts_the_bytes_on_the_wire  # noqa: F401
from test_crawls import (  # noqa: F401
    test_ctrl_c_ends_a_waiting_spider_and_the_job_continues_later,
    test_gateways_change_the_exit_after_a_ban,
    test_other_middlewares_can_change_the_proxy_and_read_what_the_rule_has_read,
    test_unusual_requests,
)
from test_proxy_failures import (  # noqa: F401
    lines,
    test_scrapy_closes_idle_tunnels_at_a_limit_of_connections,
    test_scrapy_gives_the_answer_to_the_errback,
    vendor,
)
from test_redirects import test_scrapy_reports_a_redirect_to_a_captcha  # noqa: F401
from test_scrapy_addon import test_a_spider_uses_one_middleware_whatever_replaces_the_settings  # noqa: F401
from test_scrapy_handlers import test_a_rule_reads_large_compressed_pages, warnings_about_names  # noqa: F401
from test_scrapy_settings import (  # noqa: F401
    test_pages_that_wait_hold_up_no_others_and_stay_in_the_scheduler,
    test_the_settings_of_a_slot_apply_to_each_exit,
)

from crawl_leases._versions import NEEDED

pytestmark = [pytest.mark.group("oldest-scrapy"), pytest.mark.needs("oldest-scrapy")]


@pytest.fixture(autouse=True)
def oldest(monkeypatch):
    command = [REPOSITORY / "hack/setup/python.sh", "requirements-oldest-scrapy.txt"]
    monkeypatch.setattr("crawling.run.PYTHON", f"{subprocess.check_output(command, text=True).strip()}/python")


def test_it_has_all_private_names_and_ignores_the_name_of_a_handler(shop, tmp_path):
    run = crawl(tmp_path, [(shop.https, {"download_handler": "unknown"})])
    assert f"Scrapy {NEEDED['scrapy']['scrapy']}.0 started" in run.log
    assert not warnings_about_names(run)
    assert run.parsed
    assert set(shop.addresses()) <= set(EXITS)


def test_a_wrong_pool_closes_the_spider_although_scrapy_cannot_exit_with_an_error(shop, tmp_path):
    crawls.test_a_wrong_pool_closes_the_spider_with_one_message(shop, tmp_path, exit_status=0)


def test_a_tunnel_that_is_refused_closed_or_hangs_costs_no_retry(vendor, shop, tmp_path):  # noqa: F811
    proxy_failures.test_scrapy_uses_no_retry_for_a_tunnel_that_is_refused_closed_or_hangs(vendor, shop, tmp_path, {})
