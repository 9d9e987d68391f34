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
#: `NESTED_LISTS` and `NESTED_OBJECTS` have this number of values, each within the one before.
DEPTH = 50
NESTED_LISTS = "[" * DEPTH + "]" * DEPTH
NESTED_OBJECTS = '{"":' * (DEPTH - 1) + "0" + "}" * (DEPTH - 1)
INVALID_LABEL = '"!"'
BATCH_PATH = "proxyleases/_batch/report"


class Request(NamedTuple):
    method: str
    path: str
    media_type: str
    body: str


def list_of(items: list[str]) -> str:
    return "[" + ",".join(items) + "]"


def with_field(key: str, value: str) -> str:
    """Returns a JSON object with this one field."""
    return f'{{"{key}":{value}}}'


def repeated(item: str, count: int = 0) -> str:
    """A list that has the item `count` times, or as often as a body has room for."""
    most_that_fit = ROOM // (len(item) + len(","))
    return list_of([item] * (count or most_that_fit))


def keyed(value: str, count: int, prefix: str = "!") -> str:
    """Returns a JSON object with `count` numbered keys, which all have this value. The default prefix is invalid in a
    label.
    """
    return "{" + ",".join(f'"{prefix}{n}":{value}' for n in range(count)) + "}"


def long_invalid_labels() -> str:
    return keyed(INVALID_LABEL, VALUES, prefix="!" * 240)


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
    return Request("POST", BATCH_PATH, JSON, with_field("items", repeated(item, 256)))


def large_selectors() -> Iterator[tuple[str, Request]]:
    """Creates and applies leases with huge selectors. Most come as large as a body may be, and just within `VALUES`."""
    hundred_fields = keyed("0", 100).strip("{}")
    each_field_twice = "{" + hundred_fields + "," + hundred_fields + "}"
    objects_with_long_keys = NESTED_OBJECTS.replace('""', json.dumps("k" * 240))
    huge_key = "k" * 3_000_000
    selectors = {
        "200,000 invalid values": expression(repeated(INVALID_LABEL, 200_000)),
        "11,900 invalid values": expression(repeated(INVALID_LABEL, VALUES)),
        "3 MiB of zeros": expression(repeated("0")),
        "3 MiB of nested lists": expression(repeated(NESTED_LISTS)),
        "3 MiB of nested objects": expression(repeated(NESTED_OBJECTS)),
        "11,900 nested objects": keyed(NESTED_OBJECTS, VALUES // DEPTH),
        "11,900 nested objects with long keys": keyed(objects_with_long_keys, VALUES // DEPTH),
        "200,000 invalid labels": keyed(INVALID_LABEL, 200_000),
        "11,900 long invalid labels": long_invalid_labels(),
        "duplicates below a long key": with_field(huge_key, each_field_twice),
    }
    for name, selector in selectors.items():
        yield f"create, {name}", create(lease(selector))
        yield f"apply, {name}", patch(lease(selector), APPLY)


def other_verbs() -> Iterator[tuple[str, Request]]:
    """Puts the large part into the other places that a client can reach."""
    with_long_labels = lease(labels=long_invalid_labels())
    yield "merge patch, long labels", patch(with_long_labels, MERGE_PATCH)
    yield "apply, long labels", patch(with_long_labels, APPLY)

    review = with_field("spec", with_field("selector", keyed("0", 200_000)))
    yield "review", Request("POST", "leasereviews", JSON, review)
    yield "renewal", Request("POST", "proxyleases/large/renew", JSON, with_field("spec", repeated(NESTED_LISTS)))
    yield "delete", Request("DELETE", "proxyleases/large", JSON, with_field("dryRun", repeated(NESTED_LISTS)))

    long_unknown_fields = keyed("0", 100, prefix="k" * 30_000)
    yield "strict", Request("POST", "proxyleases?fieldValidation=Strict", JSON, long_unknown_fields)

    longest_key = "k" * 63
    invalid_values = ",".join(f"-{n}" for n in range(1000))
    yield "query", Request("GET", f"proxyleases?labelSelector={longest_key}+in+({invalid_values})", JSON, "")


def json_patches() -> Iterator[tuple[str, Request]]:
    def set_selector(value: str) -> str:
        return '{"op":"add","path":"/spec/selector","value":' + value + "}"

    double_selector = '{"op":"copy","from":"/spec/selector","path":"/spec/selector/-"}'
    yield "JSON patch, nested lists", patch(list_of([set_selector(repeated(NESTED_LISTS))]), JSON_PATCH)
    yield "JSON patch, copies", patch(list_of([set_selector(NESTED_LISTS)] + [double_selector] * 30), JSON_PATCH)


def batches() -> Iterator[tuple[str, Request]]:
    yield "batch, nested objects", batch(with_field("result", repeated(NESTED_OBJECTS, 48)))
    yield "batch, 39,000 nested objects", batch(with_field("result", repeated(NESTED_OBJECTS, 3)))
    yield "batch, long unknown fields", batch(keyed("0", 100, prefix="k" * 110))


def yaml_documents() -> Iterator[tuple[str, Request]]:
    """Uses what only YAML has: `?` starts a complex key, `<<` merges a mapping, and `*a` repeats the anchor `&a`."""

    def mapping(count: int, prefix: str = "!") -> str:
        return keyed("[[]]", count, prefix).replace(":", ": ")

    def nested_merges(innermost: str, depth: int) -> str:
        return "{<<: " * depth + innermost + "}" * depth

    yield "YAML, zeros", create("spec: " + repeated("0"), YAML)
    yield "YAML, nested lists", create(repeated(NESTED_LISTS), YAML)
    yield "YAML, a list as a key", create(f"? {repeated(NESTED_LISTS)}\n: 0", YAML)
    yield "YAML, merge key", create(f"<<: {mapping(80_000)}", YAML)
    yield "YAML, merge key in a batch", Request("POST", BATCH_PATH, YAML, f"<<: {mapping(21_000)}")
    yield "YAML, nested merge keys", create(nested_merges(mapping(10_000), depth=50), YAML)

    many_aliases = repeated("*a ", 90)
    yield "YAML, merged aliases", create(f"a: &a {mapping(3000)}\n<<: {many_aliases}", YAML)

    few_long_keys = mapping(290, prefix="k" * 800)
    yield "YAML, nested merge keys within their limit", create(nested_merges(few_long_keys, depth=58), YAML)

    deep_key = "[" * 60 + repeated("0", 64_000) + "]" * 60
    yield "YAML, a deep key in a batch", Request("POST", BATCH_PATH, YAML, f"? {deep_key}\n: 0")

    comment_lines = "#\n" * (ROOM // 2)
    yield "YAML, comments", create(f"a:\n{comment_lines}  - ]", YAML)

    aliases_of_long_text = "{a: &a " + "x" * 1_000_000 + ", b: " + repeated("*a ", 60) + "}"
    yield "YAML, aliases", patch(lease(aliases_of_long_text), APPLY)

    opening_anchors = "".join(f"&a{n} [" for n in range(DEPTH))
    yield "YAML, nested anchors", create(opening_anchors + repeated("x" * 60, VALUES) + "]" * DEPTH, YAML)


def requests() -> Iterator[tuple[str, Request]]:
    """Yields each request that the server must refuse, with a name for the test's output."""
    yield from large_selectors()
    yield from other_verbs()
    yield from json_patches()
    yield from batches()
    yield from yaml_documents()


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
    manifest = lease(expression(repeated(INVALID_LABEL, 200)))
    created = subprocess.run(
        ["kubectl", "create", "-f", "-"], input=manifest, text=True, capture_output=True, check=False
    )
    assert 'spec.selector.matchExpressions[0].values: Invalid value: "!"' in created.stderr
    assert re.search(r"and \d+ more", created.stderr), created.stderr
