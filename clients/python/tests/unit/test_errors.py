"""The package's exceptions survive pickle, with which a worker process sends them to its parent."""

import pickle

import pytest

from crawl_leases import ApiError, ApiUnreachable, NoProxyAvailable, PageRefused


@pytest.mark.parametrize(
    "error",
    [
        ApiUnreachable("no answer"),
        ApiError(403, "Forbidden", "no"),
        NoProxyAvailable("none is free", {"AtCapacity": "3 proxies"}, 17),
        PageRefused("https://shop.example.com/", 200),
    ],
)
def test_an_error_can_go_to_another_process(error):
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error)
    assert str(copy) == str(error)
    assert vars(copy) == vars(error)
