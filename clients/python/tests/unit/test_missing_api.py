"""Tests the 404 of a kube-apiserver that has just started, and does not know the lease API yet."""

import pytest
from fake_server import BOUND, fake_server

from crawl_leases import ApiError, Client, lease

UNAVAILABLE = 503, {"message": "service unavailable"}
#: From Kubernetes 1.38, an unknown path gets this Status. Earlier versions answer with plain text.
NO_API = {"reason": "NotFound", "message": "the server could not find the requested resource", "details": {}}


def test_a_lease_waits_for_an_api_that_is_not_registered_yet(tmp_path):
    with fake_server(UNAVAILABLE, (404, NO_API), (201, BOUND)) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with lease("eu", client=client) as proxy:
            assert proxy.exit_ip == "203.0.113.7"


def test_a_missing_object_is_not_waited_for(tmp_path):
    no_namespace = {"reason": "NotFound", "message": "no such namespace", "details": {"name": "crawlers"}}
    with fake_server(UNAVAILABLE, (404, no_namespace), (201, BOUND)) as server:
        client = Client(server.write_kubeconfig(tmp_path / "config", {"token": "t"}))
        with pytest.raises(ApiError, match="no such namespace"), lease("eu", client=client):
            pass
