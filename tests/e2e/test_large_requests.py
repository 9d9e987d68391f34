"""Tests that lease-apiserver refuses huge or deeply nested requests without using much memory.

The refusal must also be short enough for kubectl to read. The bodies are built as text, because some are invalid on
purpose. "!" is an invalid key or value of a label.
"""

import http.client
import json
import os
import re
import ssl
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
from crawling.system import administer, killed, kubectl, namespace, wait_for

pytestmark = pytest.mark.group("slow")

GROUP = "leases.crawl.example.com/v1alpha1"
JSON = "application/json"
YAML = "application/yaml"
APPLY = "application/apply-patch+yaml"
MERGE_PATCH = "application/merge-patch+json"
JSON_PATCH = "application/json-patch+json"
#: The bytes that a body can use for its large part.
ROOM = 3 * 1024 * 1024 - 1000
#: Just fewer values than the server accepts in a request.
VALUES = 11_900
MAX_GROWTH_MB = 100
MAX_RESPONSE_BYTES = 512 * 1024


class Request(NamedTuple):
    method: str
    path: str
    media_type: str
    body: str


def repeated(item: str, count: int = 0) -> str:
    """A list that has the item `count` times, or as often as a body has room for."""
    most_that_fit = ROOM // (len(item) + len(","))
    items = ",".join([item] * (count or most_that_fit))
    return f"[{items}]"


def keyed(value: str, count: int, prefix: str = "!") -> str:
    """Returns a JSON object with `count` numbered keys, which all have this value. The default prefix is invalid in a
    label.
    """
    return "{" + ",".join(f'"{prefix}{n}":{value}' for n in range(count)) + "}"


def lease(selector: str = "{}", labels: str = "{}") -> str:
    """Returns the JSON of the lease `large`."""
    metadata = f'{{"name":"large","labels":{labels}}}'
    return f'{{"apiVersion":"{GROUP}","kind":"ProxyLease","metadata":{metadata},"spec":{{"selector":{selector}}}}}'


def expression(values: str) -> str:
    """Returns the JSON of a label selector with this list of values."""
    return f'{{"matchExpressions":[{{"key":"a","operator":"In","values":{values}}}]}}'


def create(body: str, media_type: str = JSON) -> Request:
    return Request("POST", "proxyleases", media_type, body)


def patch(body: str, media_type: str) -> Request:
    return Request("PATCH", "proxyleases/large?fieldManager=test", media_type, body)


def batch(spec: str) -> Request:
    """Returns a request with 256 reports that all have this spec."""
    item = f'{{"name":"large","subresource":"report","body":{{"spec":{spec}}}}}'
    return Request("POST", "proxyleases/_batch/report", JSON, f'{{"items":{repeated(item, 256)}}}')


def requests() -> Iterator[tuple[str, Request]]:
    """Yields named hostile requests. Most shapes come as large as a body may be, and just within `VALUES`."""
    # Each of these has 50 values, which are nested in each other.
    lists = "[" * 50 + "]" * 50
    objects = '{"":' * 49 + "0" + "}" * 49
    hundred_fields = keyed("0", 100).strip("{}")
    each_field_twice = "{" + hundred_fields + "," + hundred_fields + "}"
    selectors = {
        "200,000 invalid values": expression(repeated('"!"', 200_000)),
        "11,900 invalid values": expression(repeated('"!"', VALUES)),
        "3 MiB of zeros": expression(repeated("0")),
        "3 MiB of nested lists": expression(repeated(lists)),
        "3 MiB of nested objects": expression(repeated(objects)),
        "11,900 nested objects": keyed(objects, VALUES // 50),
        "11,900 nested objects with long keys": keyed(objects.replace('""', f'"{"k" * 240}"'), VALUES // 50),
        "200,000 invalid labels": keyed('"!"', 200_000),
        "11,900 long invalid labels": keyed('"!"', VALUES, "!" * 240),
        "duplicates below a long key": f'{{"{"k" * 3_000_000}":{each_field_twice}}}',
    }
    for name, selector in selectors.items():
        yield f"create, {name}", create(lease(selector))
        yield f"apply, {name}", patch(lease(selector), APPLY)
    yield "merge patch, long labels", patch(lease(labels=keyed('"!"', VALUES, "!" * 240)), MERGE_PATCH)
    yield "apply, long labels", patch(lease(labels=keyed('"!"', VALUES, "!" * 240)), APPLY)
    yield "review", Request("POST", "leasereviews", JSON, f'{{"spec":{{"selector":{keyed("0", 200_000)}}}}}')
    yield "renewal", Request("POST", "proxyleases/large/renew", JSON, f'{{"spec":{repeated(lists)}}}')
    yield "delete", Request("DELETE", "proxyleases/large", JSON, f'{{"dryRun":{repeated(lists)}}}')
    yield "strict", Request("POST", "proxyleases?fieldValidation=Strict", JSON, keyed("0", 100, "k" * 30_000))
    values = ",".join(f"-{n}" for n in range(1000))
    yield "query", Request("GET", f"proxyleases?labelSelector={'k' * 63}+in+({values})", JSON, "")
    add = '{"op":"add","path":"/spec/selector","value":%s}'
    copy = '{"op":"copy","from":"/spec/selector","path":"/spec/selector/-"}'
    yield "JSON patch, nested lists", patch(f"[{add % repeated(lists)}]", JSON_PATCH)
    # Each of the 30 copies would double the selector. The slice drops the opening bracket of their list.
    yield "JSON patch, copies", patch(f"[{add % lists},{repeated(copy, 30)[1:]}", JSON_PATCH)
    yield "batch, nested objects", batch(f'{{"result":{repeated(objects, 48)}}}')
    yield "batch, 39,000 nested objects", batch(f'{{"result":{repeated(objects, 3)}}}')
    yield "batch, long unknown fields", batch(keyed("0", 100, "k" * 110))
    yield "YAML, zeros", create(f"spec: {repeated('0')}", YAML)
    yield "YAML, nested lists", create(repeated(lists), YAML)
    yield "YAML, a list as a key", create(f"? {repeated(lists)}\n: 0", YAML)
    yield "YAML, merge key", create(f"<<: {keyed('[[]]', 80_000).replace(':', ': ')}", YAML)
    merged = keyed("[[]]", 21_000).replace(":", ": ")
    yield "YAML, merge key in a batch", Request("POST", "proxyleases/_batch/report", YAML, f"<<: {merged}")
    merged = keyed("[[]]", 10_000).replace(":", ": ")
    yield "YAML, nested merge keys", create(f"{'{<<: ' * 50}{merged}{'}' * 50}", YAML)
    yield (
        "YAML, merged aliases",
        create(f"a: &a {keyed('[[]]', 3000).replace(':', ': ')}\n<<: {repeated('*a ', 90)}", YAML),
    )
    merged = keyed("[[]]", 290, "k" * 800).replace(":", ": ")
    yield "YAML, nested merge keys within their limit", create(f"{'{<<: ' * 58}{merged}{'}' * 58}", YAML)
    key = "[" * 60 + repeated("0", 64_000) + "]" * 60
    yield "YAML, a deep key in a batch", Request("POST", "proxyleases/_batch/report", YAML, f"? {key}\n: 0")
    yield "YAML, comments", create("a:\n" + "#\n" * (ROOM // 2) + "  - ]", YAML)
    yield "YAML, aliases", patch(lease(f"{{a: &a {'x' * 1_000_000}, b: {repeated('*a ', 60)}}}"), APPLY)
    anchors = "".join(f"&a{n} [" for n in range(50))
    yield "YAML, nested anchors", create(f"{anchors}{repeated('x' * 60, VALUES)}{']' * 50}", YAML)


def send(request: Request) -> tuple[int, bytes]:
    """Sends a request as the crawler."""
    context = ssl.create_default_context(cafile=Path(os.environ["TEST_ACCOUNT"], "ca.crt"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    connection = http.client.HTTPSConnection(urlsplit(os.environ["TEST_SERVER"]).netloc, context=context, timeout=90)
    token = Path(os.environ["TEST_ACCOUNT"], "token").read_text()
    headers = {"Content-Type": request.media_type, "Authorization": f"Bearer {token}"}
    try:
        connection.request(
            request.method, f"/apis/{GROUP}/namespaces/{namespace()}/{request.path}", request.body, headers
        )
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def send_if_available(request: Request) -> tuple[int, bytes] | None:
    """kube-apiserver may notice a restart late, and then refuses requests itself for a moment."""
    answer = send(request)
    return None if answer == (503, b"service unavailable\n") else answer


def peak_megabytes() -> float:
    """The most memory that lease-apiserver has used since its start."""
    pid = Path(os.environ["TEST_PIDS"], "lease-apiserver").read_text().strip()
    status = Path(f"/proc/{pid}/status").read_text()
    kibibytes = int(re.search(r"VmHWM:\s*(\d+)", status)[1])
    return kibibytes * 1024 / 1e6


@pytest.mark.alone
def test_no_refused_request_takes_much_memory():
    kubectl("create", "role", "patch-leases", "--verb=patch", "--resource=proxyleases")
    kubectl("create", "rolebinding", "patch-leases", "--role=patch-leases", f"--serviceaccount={namespace()}:crawler")
    assert send(create(lease()))[0] == 201
    try:
        for name, request in requests():
            # A new process has no freed memory that it could use again.
            with killed("lease-apiserver"):
                pass
            before = peak_megabytes()
            status, body = wait_for("an answer of lease-apiserver", partial(send_if_available, request))
            growth = peak_megabytes() - before
            print(f"{name}: {status}, {len(body)} bytes, {growth:.0f} MB")
            # A batch gets 201, with a status code for each of its items.
            codes = [item["code"] for item in json.loads(body)["items"]] if status == 201 else [status]
            assert set(codes) <= {400, 409, 413, 422}, f"{name}: {body[:500]}"
            assert len(body) < MAX_RESPONSE_BYTES, name
            assert growth < MAX_GROWTH_MB, name
    finally:
        administer("DELETE", "proxyleases/large", version=GROUP)
        kubectl("delete", "role,rolebinding", "patch-leases")


def test_kubectl_shows_the_first_causes_and_counts_the_others():
    manifest = lease(expression(repeated('"!"', 200)))
    created = subprocess.run(
        ["kubectl", "create", "-f", "-"], input=manifest, text=True, capture_output=True, check=False
    )
    assert 'spec.selector.matchExpressions[0].values: Invalid value: "!"' in created.stderr
    assert re.search(r"and \d+ more", created.stderr), created.stderr
