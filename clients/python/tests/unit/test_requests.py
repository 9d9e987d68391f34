"""Tests what the client does when a request to the lease API fails: what it repeats, and which errors it raises.

`fake_server` gives the listed answers in their order. BOUND is a lease with a proxy, and LOST closes the connection.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from fake_server import BOUND, LOST, fake_server

from crawl_leases import ApiError, ApiUnreachable, Client, NoProxyAvailable, lease
from crawl_leases._kube.api import exceeds_quota
from crawl_leases._lease.holding import Holding, Wanted


def refusal(status: int, reason: str, **details: Any) -> tuple[int, dict[str, Any]]:
    return status, {"kind": "Status", "reason": reason, "message": f"refused: {reason}", "details": details}


def test_a_create_whose_answer_is_lost_makes_one_lease(tmp_path: Path) -> None:
    with fake_server(LOST, refusal(503, "ServiceUnavailable"), (201, BOUND)) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", target="shop.example.com", client=client) as proxy:
            assert proxy.exit_ip == "203.0.113.7"
    creates = [body for _, path, body in server.requests if path.endswith("proxyleases?fieldValidation=Warn")]
    assert len(creates) == 3
    assert creates[0] == creates[1] == creates[2]
    assert creates[0]["spec"]["requestID"]
    release = server.requests[-1]
    assert release.method == "DELETE"
    assert release.path == "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyleases/crawler-x1"


def test_a_denial_says_why_and_when_to_try_again(tmp_path: Path) -> None:
    causes = [{"reason": "AtCapacity", "message": "3 proxies: every slot is taken"}]
    denial = refusal(409, "NoProxyAvailable", causes=causes, retryAfterSeconds=17)
    with fake_server(denial) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with pytest.raises(NoProxyAvailable) as denied, lease("eu", client=client):
            pass
    assert denied.value.causes == {"AtCapacity": "3 proxies: every slot is taken"}
    assert denied.value.retry_after == 17
    assert len(server.requests) == 1, "a denial is not repeated"


def test_other_refusals_are_errors_with_a_reason(tmp_path: Path) -> None:
    with fake_server(refusal(403, "Forbidden")) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with pytest.raises(ApiError, match="refused: Forbidden") as refused, lease("eu", client=client):
            pass
    assert (refused.value.status, refused.value.reason) == (403, "Forbidden")


def test_a_plugin_is_asked_again_when_its_token_is_refused(tmp_path: Path) -> None:
    plugin = tmp_path / "plugin"
    # Its first run prints the token t1, and its second one t2.
    plugin.write_text(
        "#!/bin/sh\n"
        f"echo x >> {tmp_path}/calls\n"
        f"""echo "{{\\"status\\": {{\\"token\\": \\"t$(wc -l < {tmp_path}/calls)\\"}}}}"\n"""
    )
    plugin.chmod(0o700)
    with fake_server(refusal(401, "Unauthorized"), (201, BOUND)) as server:
        # The path is relative to the kubeconfig.
        config = server.write_kubeconfig(tmp_path / "config", {"exec": {"command": "./plugin"}})
        with lease("eu", client=Client(config)):
            pass
    assert server.tokens == ["Bearer t1", "Bearer t2", "Bearer t2", "Bearer t2"]


def test_a_release_outlasts_the_start_of_kube_apiserver(tmp_path):
    """A kube-apiserver that has just started refuses everybody until it has read the roles."""
    with fake_server((201, BOUND), LOST, refusal(403, "Forbidden")) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", client=client):
            pass
    assert server.methods() == ["POST", "DELETE", "DELETE", "DELETE"]


def test_the_request_id_of_a_denial_is_repeated_until_a_lease_has_it(tmp_path):
    denial = refusal(409, "NoProxyAvailable")
    with fake_server(denial, denial, (201, BOUND), (201, BOUND)) as server:
        config = server.write_kubeconfig(tmp_path / "config", {"token": "t"})
        for page in ("a", "b"):
            with pytest.raises(NoProxyAvailable), lease("eu", target=f"http://ids.test/{page}", client=Client(config)):
                pass
        client = Client(config)
        with lease("crawlers/eu", target="ids.test", client=client), lease("eu", target="ids.test", client=client):
            pass
    ids = [
        body["spec"]["requestID"]
        for _, path, body in server.requests
        if path.endswith("proxyleases?fieldValidation=Warn")
    ]
    # The two denied creates and the first granted one share an ID. The next lease needs a new one.
    assert ids[0] == ids[1] == ids[2] != ids[3]


@pytest.mark.parametrize(
    ("message", "causes", "is_quota"),
    [
        ("any words", ["QuotaExceeded"], True),
        ("a policy says: exceeded quota", ["FieldValueInvalid"], False),
        ("the user cannot create proxyleases", [], False),
    ],
)
def test_a_quota_is_recognised_by_its_cause_and_not_by_its_words(tmp_path, message, causes, is_quota):
    status, body = refusal(403, "Forbidden", causes=[{"reason": cause} for cause in causes])
    with fake_server((status, {**body, "message": message})) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with pytest.raises(ApiError) as refused, lease("eu", client=client):
            pass
    assert exceeds_quota(refused.value) == is_quota


def test_a_release_is_repeated_after_an_outage_of_any_length(tmp_path, monkeypatch):
    down = refusal(503, "ServiceUnavailable")
    # With this, the time for which other requests are repeated is over at once.
    monkeypatch.setattr("crawl_leases._lease.holding.REPORT_SECONDS", -300)
    with fake_server((201, BOUND), down, down) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", ttl=300, client=client):
            pass
    assert server.methods() == ["POST", "DELETE", "DELETE", "DELETE"]


def test_a_lease_whose_create_was_never_answered_is_deleted_when_the_api_returns(tmp_path):
    async def give_up(api):
        wanted = Wanted(pool="eu", target=None, selector=None, schemes=("http",), ttl=300, wait=0, name=None)
        holding = Holding(api, wanted, patience=0)
        with pytest.raises(ApiUnreachable):
            await holding.acquire()
        await holding.release()

    with fake_server(LOST, refusal(503, "ServiceUnavailable"), (201, BOUND)) as server:
        asyncio.run(give_up(Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"})).api()))
    lost_create, *_, search, release = server.requests
    # The client does not know the lease's name, so it finds the name by repeating the create as a dry run.
    assert search.path.endswith("?fieldValidation=Warn&dryRun=All")
    assert search.body == lost_create.body
    assert release.method == "DELETE"
    assert release.path.endswith("/crawler-x1")
