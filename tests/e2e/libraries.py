"""Lists of libraries for the tests that run the same crawl through the engine in Python and through the forwarder."""

import pytest

IN_NODE = [pytest.mark.group("node"), pytest.mark.needs("npm")]
#: The client of the forwarder's engine.
FETCH = pytest.param("fetch", marks=IN_NODE)
each_engine = pytest.mark.parametrize("library", ["requests", FETCH])
MAIN_LIBRARIES = ["requests", "scrapy", FETCH]
ALL_LIBRARIES = [*MAIN_LIBRARIES, "httpx", "aiohttp", "curl_cffi", "crawlee"]
