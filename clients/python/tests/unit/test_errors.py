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
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))
