"""Tests the package's own HTTP client with unusual responses, as load balancers in front of an API server give them.

The text "hunter2" stands for a secret in a response, which no error or repr may show.
"""

import asyncio
from contextlib import suppress

import pytest

from crawl_leases._kube.api import MAX_DELETES, Api
from crawl_leases._kube.cluster import Cluster, Credentials
from crawl_leases._kube.http import Http, Response


async def receive(response: bytes) -> Response:
    """Sends a request to a local server that answers with these bytes, and returns what the client has read."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return await Http(Cluster(url, "default", Credentials())).request("GET", "/")


@pytest.mark.parametrize(
    "response",
    [
        b"hunter2\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhunter2\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\nhunter2",
        b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 200 + b"\r\n",
    ],
    ids=["status", "chunk", "length", "headers"],
)
def test_a_broken_response_is_a_connection_error_that_does_not_quote_it(response: bytes) -> None:
    with pytest.raises((OSError, EOFError)) as failed:
        asyncio.run(receive(response))
    assert "hunter2" not in repr(failed.value)


def test_repr_hides_the_body() -> None:
    response = asyncio.run(receive(b"HTTP/1.0 200 OK\r\n\r\nhunter2"))
    assert response.body == b"hunter2"
    assert "hunter2" not in repr(response)


def test_not_modified_has_no_body() -> None:
    assert asyncio.run(receive(b"HTTP/1.1 304 \r\nConnection: close\r\nContent-Length: 9\r\n\r\n")).body == b""


def test_the_names_of_headers_ignore_case() -> None:
    response = asyncio.run(receive(b"HTTP/1.1 429 \r\nretry-after:7 \r\nCONTENT-LENGTH: 2\r\n\r\nno more"))
    assert (response.headers["Retry-After"], response.body) == ("7", b"no")


def test_a_burst_of_deletes_reuses_its_connections() -> None:
    deletes_by_connection = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        deletes = []
        deletes_by_connection.append(deletes)
        with suppress(EOFError, asyncio.CancelledError):
            while True:
                deletes.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        writer.close()

    async def delete_many() -> None:
        server = await asyncio.start_server(respond, "127.0.0.1", 0, backlog=200)
        api = Api(Cluster(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "default", Credentials()))
        await asyncio.gather(*(api.delete(f"lease-{number}") for number in range(200)))
        server.close()

    asyncio.run(delete_many())
    assert sum(map(len, deletes_by_connection)) == 200
    assert len(deletes_by_connection) <= MAX_DELETES
