"""Lets tests read and change the running system: its objects, its pools and its servers.

KUBECONFIG is that of a crawler, and TEST_ADMIN_KUBECONFIG that of the administrator. The folder TEST_PIDS has a file
with the process ID of each server that may be restarted.
"""

import json
import os
import signal
import socket
import subprocess
import tempfile
import threading
import time
import uuid
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

from crawl_leases import Client, _background
from crawl_leases._kube.api import GROUP_VERSION

TIMEOUT = 90
#: The group and version of the operator's own kinds. GROUP_VERSION is that of the lease API.
API_VERSION = "crawl.example.com/v1alpha1"
POOL_LABEL = "crawl.example.com/pool"
LIST_LABEL = {"crawl.example.com/proxy-list": "true"}
#: Whether other tests may be using the servers now.
is_shared = False
_reservations = []
_client = Client()


@cache
def _administrator() -> Client:
    """The administrator's client. It is created on first use, because the system may start after this import."""
    return Client(os.environ["TEST_ADMIN_KUBECONFIG"])


def wait_for(what, check, timeout=TIMEOUT):
    """Polls until `check` returns something true."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        started = time.monotonic()
        found = check()
        if found:
            return found
        # An expensive check, such as a request to the API, is repeated less often.
        time.sleep(min(0.05 + 20 * (time.monotonic() - started), 0.25))
    raise AssertionError(f"not within {timeout} s: {what}")


def reserve_port(host="127.0.0.1"):
    """A port for a server that starts later. It stays bound, so the kernel gives it to nobody else. The server can
    listen on it all the same, because both sockets have SO_REUSEADDR and this one never listens."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((host, 0))
    _reservations.append(reservation)
    return reservation.getsockname()[1]


def namespace():
    """The namespace of the crawler."""
    return _client.api().namespace


def _path(resource, version=GROUP_VERSION):
    root = "api" if version == "v1" else "apis"
    return f"/{root}/{version}/namespaces/{namespace()}/{resource}"


def _request(client, method, path, body=b""):
    return _background.submit(client.api()._http.request(method, path, body)).result()


def _list(resource):
    """Lists a resource as the crawler. The result is false while the API does not answer."""
    with suppress(OSError, EOFError):
        response = _request(_client, "GET", _path(resource))
        return response.status == 200 and json.loads(response.body)


def administer(method, resource, body=None, version=GROUP_VERSION):
    """Sends a request as the administrator, which costs much less than a run of kubectl.

    `resource` is the part of the path after the namespace. If an object to read does not exist, the result is empty.
    """
    response = _request(_administrator(), method, _path(resource, version), json.dumps(body).encode() if body else b"")
    if (method, response.status) == ("GET", 404):
        return {}
    assert response.status < 300, f"{method} {resource}: {response.body}"
    return json.loads(response.body)


def objects(resource):
    """Returns the objects of a resource of the lease API in the crawler's namespace, once that API answers."""
    return wait_for("the lease API", lambda: _list(resource))["items"]


def cooldowns(site):
    """The exits that are in cooldown for the site."""
    return {item["spec"]["exitIP"] for item in objects("proxycooldowns") if item["spec"].get("target") == site.host}


def end_cooldowns(site):
    """Lets the cooldowns for the site run out now. Deleting them would also make the server forget the bans."""
    for item in objects("proxycooldowns"):
        if item["spec"].get("target") == site.host:
            item["spec"]["until"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 5))
            administer("PUT", f"proxycooldowns/{item['metadata']['name']}", item)
    wait_for("the end of the cooldowns", lambda: not cooldowns(site))


@contextmanager
def pools(web, wanted=None, specs=None, dead=(), *, per_lease=True):
    """Creates pools for the block. `wanted` maps each pool's name to its proxy URLs and the spec of its members.

    A pool of `web.machines` has a login for each lease, unless `per_lease` is false. Any other pool is a vendor's list
    with one password. `specs` has further fields for some pools. It waits for all proxies, except those in `dead`.

    By default, `six` has six exits with one slot each, and `one` the first of them. `listed` is like `six`, but always
    has one password. `rotating` and `sessions` have a gateway.
    """
    session = {"usernameTemplate": "{{username}}-{{session}}"}
    vendors = set() if wanted else {"listed"}
    wanted = wanted or {
        "six": (web.static, {"maxLeases": 1}),
        "listed": (web.static, {"maxLeases": 1}),
        "one": (web.static[:1], {"maxLeases": 1}),
        "rotating": ([web.rotating], {"maxLeases": 1, "exit": {"mode": "Rotating"}}),
        "sessions": ([web.sessions], {"maxLeases": 6, "exit": {"mode": "Session", "session": session}}),
    }
    with ExitStack() as stack:
        _wait_for_accepting(wanted, 0)
        machines = {}
        for name, (urls, proxy) in wanted.items():
            spec = (specs or {}).get(name, {})
            if per_lease and name not in vendors and web.machines.issuperset(urls):
                stack.enter_context(_pool_of_machines(name, urls, web.lease_key, proxy, spec))
                machines[name] = urls
            else:
                stack.enter_context(_listed_pool(name, {"proxies": "\n".join(urls)}, proxy, spec))
        for name, urls in machines.items():
            _assign_machines(name, urls)
        _wait_for_accepting(wanted, sum(url not in dead for urls, _ in wanted.values() for url in urls))
        yield


def kubectl(*arguments, **options):
    """Runs kubectl as the administrator, and returns its output."""
    # kubectl accepts no flag before the name of a plugin.
    flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", namespace()]
    return subprocess.check_output(["kubectl", *arguments, *flags], text=True, **options)


def own_kubeconfig() -> dict:
    """The crawler's kubeconfig, with one cluster, one user and one context."""
    return json.loads(
        subprocess.check_output(["kubectl", "config", "view", "--raw", "--minify", "--flatten", "-ojson"])
    )


def write_kubeconfig(folder: Path, token: str) -> str:
    """Writes a kubeconfig with this token for the crawler's namespace, and returns its path."""
    config = own_kubeconfig()
    config["contexts"][0]["context"]["namespace"] = namespace()
    config["users"][0]["user"] = {"token": token}
    file = folder / "kubeconfig"
    file.write_text(json.dumps(config))
    return str(file)


@contextmanager
def pod(in_namespace=None):
    """Creates a pod of the ServiceAccount `crawler`, and yields a kubeconfig with its token. No kubelet runs it."""
    name = f"crawler-{uuid.uuid4().hex[:8]}"
    place = in_namespace or namespace()

    def run(*arguments):
        flags = ["--kubeconfig", os.environ["TEST_ADMIN_KUBECONFIG"], "-n", place]
        return subprocess.check_output(["kubectl", *arguments, *flags], text=True).strip()

    run("run", name, "--image=crawler", "--overrides", '{"spec": {"serviceAccountName": "crawler"}}')
    token = run("create", "token", "crawler", "--bound-object-kind=Pod", f"--bound-object-name={name}")
    config = json.loads(run("config", "view", "--raw", "--minify", "--flatten", "--output=json"))
    config["users"][0]["user"] = {"token": token}
    config["contexts"][0]["context"]["namespace"] = place
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(json.dumps(config).encode())
        try:
            yield file.name
        finally:
            run("delete", "pod", name, "--wait=false")


@contextmanager
def listed_pools(lists, size):
    """Creates pools from lists in Secrets, waits for `size` proxies, and deletes the pools after the block.

    `lists` maps each pool's name to the data of its Secret and the spec of its members.
    """
    with ExitStack() as stack:
        _wait_for_accepting(lists, 0)
        for name, (keys, proxy) in lists.items():
            stack.enter_context(_listed_pool(name, keys, proxy, {}))
        _wait_for_accepting(lists, size)
        yield


def members(pool):
    return administer("GET", f"proxies?labelSelector={POOL_LABEL}%3D{pool}", version=API_VERSION)["items"]


def _wait_for_accepting(names, count):
    """Waits until exactly `count` proxies of these pools accept leases. With 0, earlier such pools have ended."""

    def accepting():
        endpoints = [item for item in objects("proxyendpoints") if item["status"].get("accepting")]
        return sum(item["metadata"].get("labels", {}).get(POOL_LABEL) in names for item in endpoints)

    wait_for(f"{count} proxies in {', '.join(names)}", lambda: accepting() == count, TIMEOUT + count)


def _listed_pool(name, keys, proxy, spec):
    source = {"listFrom": {"secretRef": {"name": name, "key": "proxies"}}}
    secret = {"metadata": {"name": name, "labels": LIST_LABEL}, "stringData": keys}
    return _pool_with_secret(secret, {"external": source, "template": {"spec": {"mode": "External", **proxy}}} | spec)


def _pool_of_machines(name, urls, key, proxy, spec):
    """A list cannot contain keys. So the template names a closed port, and `_assign_machines` edits each member."""
    hosts = ",".join(sorted({"127.0.0.1", *(urlsplit(url).hostname for url in urls)}))
    metadata = {"name": name, "annotations": {"crawl.example.com/allowed-hosts": hosts}}
    member = {
        "mode": "External",
        "endpoint": {"host": "127.0.0.1", "port": reserve_port()},
        "auth": {"secretRef": {"name": name}, "perLease": True},
    }
    secret = {"metadata": metadata, "stringData": {"leaseKey": key}}
    return _pool_with_secret(secret, {"replicas": len(urls), "template": {"spec": member | proxy}} | spec)


def _assign_machines(pool, urls):
    def present_members():
        # The members of an earlier pool with this name may still be there.
        owned = [item for item in members(pool) if item["metadata"].get("ownerReferences", [{}])[0].get("uid") == uid]
        return len(owned) == len(urls) and owned

    uid = administer("GET", f"proxypools/{pool}", version=API_VERSION)["metadata"]["uid"]
    for member, url in zip(wait_for(f"the members of {pool}", present_members), map(urlsplit, urls), strict=True):
        _set_endpoint(member["metadata"]["name"], {"host": url.hostname, "port": url.port})


def _set_endpoint(name, endpoint):
    """Edits a Proxy without kubectl, and tries again if the operator has written it meanwhile."""
    while True:
        proxy = administer("GET", f"proxies/{name}", version=API_VERSION)
        proxy["spec"]["endpoint"] = endpoint
        response = _request(_administrator(), "PUT", _path(f"proxies/{name}", API_VERSION), json.dumps(proxy).encode())
        if response.status != HTTPStatus.CONFLICT:
            assert response.status == HTTPStatus.OK, response.body
            return


@contextmanager
def _pool_with_secret(secret, spec):
    """Creates a Secret and a pool of the same name for the block."""
    name = secret["metadata"]["name"]
    pool = {"apiVersion": API_VERSION, "kind": "ProxyPool", "metadata": {"name": name}, "spec": spec}
    with ExitStack() as stack:
        administer("POST", "secrets", secret, "v1")
        stack.callback(administer, "DELETE", f"secrets/{name}", version="v1")
        administer("POST", "proxypools", pool, API_VERSION)
        stack.callback(administer, "DELETE", f"proxypools/{name}", version=API_VERSION)
        yield


def _has_ended(process):
    """Whether the process with this folder in /proc has ended with all its threads. Only then are its ports free."""
    try:
        status = (process / "status").read_text()
    except OSError:
        return True
    is_zombie = "\nState:\tZ" in status
    return is_zombie and "\nThreads:\t1\n" in status


@contextmanager
def killed(server, *, gently=False):
    """Kills a server of the test system, and starts it again after the block."""
    assert not is_shared, "a test that kills a server needs @pytest.mark.alone"
    file = Path(os.environ["TEST_PIDS"], server)
    pid = int(file.read_text())
    process = Path(f"/proc/{pid}")
    command = (process / "cmdline").read_text().split("\0")[:-1]
    assert server in command[0]
    folder = (process / "cwd").readlink()
    log = (process / "fd/1").readlink()
    os.kill(pid, signal.SIGTERM if gently else signal.SIGKILL)
    wait_for("the end of the server", lambda: _has_ended(process))
    try:
        yield
    finally:
        with log.open("a") as output:
            restarted = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output, process_group=0)
        # The script that owns the system stops this process, and then waits until its parent has reaped it.
        file.write_text(str(restarted.pid))
        threading.Thread(target=restarted.wait, daemon=True).start()
        wait_for(f"the start of {server}", lambda: _list("proxyleases"), timeout=300)
