"""The case `idle-probes` of the benchmark `rate-limit`: python -m crawls.probes

It measures what the health probes of an idle pool cost in a day, and compares that with the estimate of
`kubectl px top`.
"""

import asyncio
import json
import os
import ssl
import tempfile
import time
from pathlib import Path

from crawling.system import kubectl
from crawling.vendor_pools import DAY_SECONDS, Meter, created_pool, estimated_bytes, px
from crawling.web import Web, _read, self_signed

from . import RESULTS

#: The dollars for a gigabyte.
PRICE = 4
#: The most dollars that the probes of a pool with default settings should cost in a day.
GOAL = 0.5
#: The length of the measurement, which is four of the usual intervals between probes.
IDLE_SECONDS = 120
#: The number of further certificates with which the target's chain has about 4 kB, like that of a public site.
PADDING = 12


def start_target(web: Web) -> str:
    """Starts the server that the probes request, and returns the URL of its empty page.

    It borrows the certificate of `proxy-operator echo`, because the operator trusts that one.
    """

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await _read(reader)
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    echo = Path(os.environ["TEST_PIDS"]).parent / "echo"
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.NamedTemporaryFile(buffering=0) as chain:
        chain.write((echo / "tls.crt").read_bytes() + b"".join(self_signed()[1] for _ in range(PADDING)))
        tls.load_cert_chain(chain.name, echo / "tls.key")
    return f"https://127.0.0.1:{web._listen(serve, '127.0.0.1', tls)}/"


def measure(web: Web, name: str, size: int, *, is_default: bool) -> tuple[float, float]:
    """Creates a pool of `size` proxies, and returns the estimated and the measured dollars for a day of its probes.

    Unless the pool has default settings, its healthy proxies are probed every 30 seconds.
    """
    meter = Meter(web, web.sessions)
    flags = [f"--probe-url={start_target(web)}", "--timeout=0", f"--price-per-gb={PRICE}"]
    with created_pool(name, meter.lines(size), *flags):
        if not is_default:
            frequent = {"spec": {"template": {"spec": {"healthCheck": {"healthyIntervalSeconds": 30}}}}}
            kubectl("patch", f"proxypool/{name}", "--type=merge", f"--patch={json.dumps(frequent)}")
        # On a busy machine, some of the first probes time out, so `pool create` could end before all lines work.
        kubectl("wait", f"--for=jsonpath={{.status.readyReplicas}}={size}", "--timeout=20m", f"proxypool/{name}")
        output = px("top", f"--pool={name}")
        one_probe = max(meter.counts.values())
        before = meter.bytes
        time.sleep(IDLE_SECONDS)
        daily = (meter.bytes - before) * DAY_SECONDS / IDLE_SECONDS
        print(f"{name}: {one_probe} bytes for a probe, and {meter.bytes - before} in {IDLE_SECONDS} idle seconds")
        if is_default:
            # Healthy proxies are probed only every few hours. The measurement misses that, so it is added here.
            of_member = "jsonpath={.items[0].spec.healthCheck.healthyIntervalSeconds}"
            interval = kubectl("get", "proxies", f"--selector=crawl.example.com/pool={name}", "-o", of_member)
            daily += size * one_probe * DAY_SECONDS / int(interval)
    return estimated_bytes(output, name) * PRICE / 1e9, daily * PRICE / 1e9


def row(name: str, ours: float, peer: float, peer_name: str, *, goal: str, is_met: bool) -> dict[str, object]:
    """Returns a comparison in the form that every benchmark saves, and prints it if it misses its goal."""
    names = {"name": f"idle-probes/{name}", "unit": "dollars a day", "peerName": peer_name}
    if not is_met:
        print(f"- {names['name']}: the goal ({goal}) is not met")
    return names | {"ours": ours, "peer": peer, "ratio": ours / peer, "goal": goal, "met": is_met}


def main() -> None:
    rows = []
    with Web() as web:
        for name, size in {"frequent-100": 100, "default-1000": 1000}.items():
            is_default = name.startswith("default-")
            estimated, measured = measure(web, name, size, is_default=is_default)
            print(f"{name}: a day costs {measured:.2f}, and the estimate is {estimated:.2f}", flush=True)
            is_close = measured / 2 <= estimated <= 2 * measured
            rows.append(row(f"{name}: estimate", estimated, measured, "measured", goal="0.5 to 2", is_met=is_close))
            if is_default:
                rows.append(row(f"{name}: cost", measured, GOAL, "goal", goal="<= 1", is_met=measured <= GOAL))
    RESULTS.mkdir(parents=True, exist_ok=True)
    (RESULTS / "idle-probes.json").write_text(json.dumps(rows, indent=2))


if __name__ == "__main__":
    main()
