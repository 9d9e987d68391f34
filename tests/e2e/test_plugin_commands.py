"""Tests the plugin's commands that list and release leases, and that start cooldowns."""

import subprocess

import pytest
from crawling.system import cooldowns, kubectl, namespace, objects
from crawling.web import Site

pytestmark = pytest.mark.group("slow")


def as_crawler(*arguments: str) -> str:
    return subprocess.check_output(["kubectl", *arguments], text=True)


def test_a_lease_is_listed_by_its_pool_and_site_and_then_released(shop: Site) -> None:
    wanted = {"wanted": ("six", shop.host), "other-pool": ("listed", shop.host), "other-site": ("six", "news.example")}
    for name, (pool, site) in wanted.items():
        as_crawler("create", "lease", name, "--pool", pool, "--site", site, "--wait", "1m")

    table = as_crawler("px", "lease", "list", "--pool", f"{namespace()}/six", "--site", f"{shop.http}/page")
    assert [row.split()[0] for row in table.splitlines()[1:]] == ["wanted"]

    as_crawler("px", "lease", "release", "other-pool", "other-site")
    assert [lease["metadata"]["name"] for lease in objects("proxyleases")] == ["wanted"]
    as_crawler("px", "lease", "release", "wanted")


def test_cooling_again_prolongs_a_cooldown_and_never_shortens_it(shop: Site) -> None:
    def cool(duration: str) -> str:
        return kubectl("px", "cool", "--pool=six", "--site", shop.host, "--for", duration)

    def ends() -> set[str]:
        return {it["spec"]["until"] for it in objects("proxycooldowns") if it["spec"].get("target") == shop.host}

    assert cool("1h").count(" created") == 6
    (first_end,) = ends()
    assert cool("2h").count(" prolonged") == 6
    (second_end,) = ends()
    assert second_end > first_end
    assert cool("1m").count(" already lasts longer") == 6
    assert ends() == {second_end}
    assert len(cooldowns(shop)) == 6
