"""Tests the Python client in programs whose standard library gevent has patched.

Each program has its own process. They are the functions of testing/crawling/greenlets.py, which also have most of the
assertions, and a Celery worker.
"""

import importlib
import json
import subprocess
import sys

import pytest
from crawling import CLIENT_SOURCE, TESTING
from crawling.system import TIMEOUT, objects, wait_for
from crawling.web import EXITS

pytestmark = pytest.mark.group("more-crawls")


@pytest.fixture(autouse=True)
def import_path(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", f"{TESTING}:{CLIENT_SOURCE}")


def run(program, shop, moment="first"):
    """Runs a program, and returns its standard error. `moment` says when gevent patches the standard library."""
    command = [sys.executable, "-m", "crawling.greenlets", program, shop.http, moment]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=3 * TIMEOUT)
    assert result.returncode == 0 and "Traceback" not in result.stderr, result.stderr
    assert shop.visits
    assert set(shop.addresses()) <= set(EXITS)
    assert objects("proxyleases") == []
    return result.stderr


@pytest.mark.parametrize("moment", ["first", "after-import", "after-lease"])
def test_leases_leave_asyncio_and_other_greenlets_alone(shop, moment):
    run("share", shop, moment)


def test_hundreds_of_greenlets_get_their_pages(shop):
    shop.ban_first()
    ban = shop.policy
    shop.policy = lambda visit: None if visit.path == "/" else ban(visit)
    run("crowd", shop)
    assert {f"/{number}" for number in range(300)} <= {visit.path for visit in shop.visits if not visit.was_refused}


def test_busy_greenlets_leave_no_lease_when_the_program_ends(shop):
    run("leave", shop)


def test_a_fork_with_a_credential_plugin_and_a_host_name(shop, tmp_path, monkeypatch):
    config = json.loads(subprocess.check_output(["kubectl", "config", "view", "--minify", "--flatten", "-ojson"]))
    cluster = config["clusters"][0]["cluster"]
    user = config["users"][0]
    cluster |= {"server": cluster["server"].replace("127.0.0.1", "localhost"), "tls-server-name": "127.0.0.1"}
    output = json.dumps({"status": {"token": user["user"]["token"]}})
    user["user"] = {"exec": {"command": "sh", "args": ["-c", 'echo "Log in" >&2; echo "$0"', output]}}
    (tmp_path / "config").write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    # The credential plugin prints "Log in" each time, and must not run again in the child.
    assert run("fork", shop).count("Log in") == 1


def test_a_worker_of_celery_with_the_gevent_pool(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("CELERY_FOLDER", str(tmp_path))
    for name in ("queue", "results"):
        (tmp_path / name).mkdir()
    tasks = importlib.import_module("crawling.celery_app")
    results = [task.delay(shop.http) for task in [tasks.with_lease] * 5 + [tasks.with_session] * 40]
    command = [sys.executable, "-m", "celery", "--app=crawling.celery_app", "worker", "--pool=gevent", "-c50"]
    with subprocess.Popen([*command, "--without-mingle", "--without-gossip"]) as worker:
        try:
            wait_for("the results", lambda: all(result.ready() for result in results))
            assert tasks.with_asyncio.delay().get(TIMEOUT, interval=0.05) == "done"
        finally:
            worker.terminate()
    assert {result.get() for result in results} <= {f"Hello, {exit}." for exit in EXITS}
    assert worker.returncode == 0
    assert objects("proxyleases") == []
