#!/usr/bin/env python3
"""Follows docs/start/your-list.md and the guides that it leads to, with a project from `scrapy startproject`.

The guides run `make demo LIST=…`, which starts the system with the user's own list of proxies. The plain demo is `make
demo` without a list. The functions in `STEPS` run in order, and each builds on what the earlier ones have left.

The vendor's proxies are tinyproxy servers that allow only port 443. Everything but pip runs in a network namespace, in
which the site and the default probe URL are on loopback. The demo runs in a copy of its scripts, so that the test
cannot touch a user's own `.demo-list`. Start this with the Python of hack/setup/python.sh, after `cargo build`.

The script runs twice. `main` prepares a temporary home folder while it still has the network. It then starts the script
in the namespace with `--isolated`, where `follow_guides` runs the steps.
"""

import base64
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from own_list_internet import EXITS, Gateway, Site, start_internet, start_site
from own_list_shell import DEADLINE_SECONDS, PASSWORD, run

REPOSITORY = Path(__file__).resolve().parents[3]
TARGET = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
#: The number of pages in a crawl. It is enough for the middleware to name the setting that holds the crawl back.
PAGES = 60
DAY_SECONDS = 86_400
DEMO = "make -C ~/proxy-operator demo"
ENV = "source ~/proxy-operator/.demo/env\n"
SPIDER = f"""
import scrapy

class Shop(scrapy.Spider):
    name = "shop"
    start_urls = [f"https://shop.example.com/{{page}}" for page in range({PAGES})]

    def parse(self, response):
        yield {{"url": response.url, "exit": response.text}}
"""


class Blocks:
    """The code blocks of the guides, except those that show output. The test must take each of them."""

    def __init__(self) -> None:
        guides = ["docs/start/your-list.md", "docs/crawlers/speed.md", "docs/sites/crawl-openly.md"]
        text = "".join((REPOSITORY / guide).read_text() for guide in guides)
        blocks = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        self.unused: list[str] = [block for language, block in blocks if language != "text"]

    def take(self, beginning: str) -> str:
        """Returns the one unused block that begins like this, and counts it as used."""
        (block,) = (block for block in self.unused if block.startswith(beginning))
        self.unused.remove(block)
        return block


def get(what: str) -> Any:
    return json.loads(run(f"{ENV}kubectl get {what} -o json"))


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"timeout: {what}"
        time.sleep(1)


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)


def check_items(output: str, exits: Iterable[str] = EXITS) -> None:
    """Checks that the spider has got every page, and only through these exits."""
    items = [json.loads(line) for line in output.splitlines() if line.startswith('{"url"')]
    assert len({item["url"] for item in items}) == PAGES
    assert {item["exit"] for item in items} <= set(exits)


def addresses(network: str) -> list[str]:
    return [f"{network}.{number}" for number in range(256)]


def warnings(*, doctor_fails: bool = False) -> list[str]:
    """Returns the warnings and failures of the doctor, followed by the cards of the dashboard."""
    findings = json.loads(run(f"{ENV}kubectl px doctor -o json", fails=doctor_fails))["findings"]
    with subprocess.Popen(["bash", "-c", f"{ENV}exec kubectl-px dashboard"], stdout=subprocess.PIPE) as dashboard:
        try:
            assert dashboard.stdout
            url = dashboard.stdout.readline().decode().strip()
            with urlopen(f"{url}api/overview") as response:
                cards = json.load(response)["problems"]
        finally:
            dashboard.terminate()
    messages = [finding["message"] for finding in findings if finding["level"] in ("warn", "fail")]
    return messages + [card["title"] for card in cards]


def prepare(home: Path) -> None:
    """Creates the clone and the project. `~/image` stands for the image, with the packages of the Dockerfile."""
    blocks = Blocks()
    clone = home / "proxy-operator"
    for folder in ["hack", "config", "manifests", "clients/python", "testing/devcluster/pinned"]:
        shutil.copytree(REPOSITORY / folder, clone / folder, ignore=shutil.ignore_patterns(".*", "__pycache__"))
    shutil.copy(REPOSITORY / "Makefile", clone)
    run(f"cd {home}; scrapy startproject project; python3 -m venv image")
    os.chdir(home / "project")
    Path("project/spiders/shop.py").write_text(SPIDER)
    (copy,) = re.findall("^cp .*", blocks.take("kubectl create namespace"), re.MULTILINE)
    (install,) = re.findall("^RUN (pip [^&]*)", blocks.take("FROM"), re.MULTILINE)
    run(f"(HOME={home}; {copy}); {home}/image/bin/{install}")


def bad_input_starts_nothing(_: Blocks) -> None:
    (Path.home() / "bad list.txt").write_text(f"# May\n{EXITS[0]}:88888:me:{PASSWORD}\n")
    assert "line 2: its port" in run(f"{DEMO} LIST='~/bad list.txt'", fails=True)
    assert "LIST must name" in run(f"{DEMO} LIST=missing.txt", fails=True)
    assert "LIST must name" in run(f"{DEMO} PRICE_PER_GB=4", fails=True)
    assert "price" in run(f"{DEMO} LIST=~/proxies.txt PRICE_PER_GB=cheap", fails=True)
    assert "{{city}} is no" in run(DEMO + " LIST=~/proxies.txt GATEWAY='{{city}}-{{session}}'", fails=True)
    assert "CA_FILE must name" in run(f"{DEMO} LIST=~/proxies.txt CA_FILE=~/proxies.txt", fails=True)
    run("test ! -e ~/proxy-operator/.demo-list/cluster")


def the_spider_and_curl_use_the_list(blocks: Blocks) -> None:
    """Starts the demo with the list, as the pool `vendor`. It keeps running for the later steps."""
    append(Path("project/settings.py"), blocks.take("ADDONS"))
    output = run(blocks.take(f"{DEMO} LIST=~/proxies.txt PRICE"))
    assert "3 of 3 proxies work" in output
    assert "limited by DOWNLOAD_DELAY" in output
    check_items(Path("pages.jsonl").read_text())
    forwarder_and_curl = blocks.take("kubectl px connect").rstrip()
    stop_forwarder_at_end = "trap 'kill $!; wait' EXIT"
    output = run(f"{ENV}{stop_forwarder_at_end}\n{forwarder_and_curl} >~/exit")
    assert (Path.home() / "exit").read_text() in EXITS, output


def only_a_stopped_operator_causes_a_warning(_: Blocks) -> None:
    assert warnings() == []
    run("kill $(cat ~/proxy-operator/.demo-list/pids/proxy-operator)")
    wait_for("the doctor's failure", lambda: "FAIL" in run(f"{ENV}kubectl px doctor || true"))
    assert any("no replica is the leader" in warning for warning in warnings(doctor_fails=True))
    run(f"{DEMO} LIST=~/proxies.txt")
    assert warnings() == []


def only_the_user_can_read_the_passwords(_: Blocks) -> None:
    """The passwords are in etcd, so its folder must be private, and both of its ports must demand a certificate."""
    data = Path.home() / "proxy-operator/.demo-list"
    assert data.stat().st_mode & 0o077 == 0
    assert not [log for log in data.rglob("*.log") if PASSWORD in log.read_text()]
    (pid,) = re.findall(r"(\d+) etcd", (data / "cluster/pids").read_text())
    client, peer = re.findall(r"--listen-\w+-urls=([^\0]+)", Path(f"/proc/{pid}/cmdline").read_text())
    for url in client, peer:
        request = f"cd {data}/cluster/pki; curl -sS --fail --http1.1 --cacert etcd-ca.crt {url}/version"
        run(f"{request} --cert etcd-client.crt --key etcd-client.key")
        run(request, fails=True)


def the_tokens_last_for_a_year(_: Blocks) -> None:
    for server in "operator", "lease-apiserver":
        config = (Path.home() / f"proxy-operator/.demo-list/{server}.kubeconfig").read_text()
        (claims,) = re.findall(r"token: [\w-]+\.([\w-]+)", config)
        assert json.loads(base64.urlsafe_b64decode(claims + "=="))["exp"] > time.time() + 365 * DAY_SECONDS


def rates_cooldowns_and_usage_survive_a_stop_and_the_plain_demo(blocks: Blocks) -> None:
    """Creates a learned rate, a cooldown for example.net and some usage, and finds all three after a restart.

    A copy of the kubeconfig from before the restart must still work too.
    """

    def rates() -> list[object]:
        return [site.get("status", {}).get("learnedRequestsPerSecond") for site in get("proxysites")["items"]]

    def crawl_and_look_for_rate() -> bool:
        run(f"{ENV}scrapy crawl shop -L INFO")
        return any(rates())

    append(Path("project/settings.py"), blocks.take("DOWNLOAD_DELAY"))
    Site.spacing = 0.5
    wait_for("a learned rate", crawl_and_look_for_rate)
    Site.spacing = 0
    assert "VERDICT" in run(ENV + blocks.take("kubectl px why").replace("--pool eu", "--pool vendor"))
    proxy_name = get("proxies")["items"][0]["metadata"]["name"]
    run(f"{ENV}kubectl px cool {proxy_name} --site example.net --for 24h")
    # The day may end during the test.
    top = ENV + blocks.take("kubectl px top").rstrip() + " --since 2d"
    output = run(top)
    (usage,) = re.findall(r"^example\.com +crawlers/vendor .*", output, re.MULTILINE)
    assert "COST" in output

    run(f"{ENV}kubectl config view --raw --flatten >~/of-running-crawler")
    run(f"{DEMO}-stop")
    run(f"{ENV}kubectl get proxies", fails=True)
    # The plain demo first deletes its own old data, and only then fails. The list's data must survive that.
    assert "has no program" in run(f"{DEMO} DEMO_PROGRAMS=missing", fails=True)
    run(f"{DEMO} LIST=~/proxies.txt")
    assert any(rates())
    assert "example.net" in run(f"{ENV}kubectl get proxycooldowns")
    assert usage in run(top)
    run(f"{ENV}kubectl get proxyleases --kubeconfig ~/of-running-crawler")
    assert get("proxypool vendor")["spec"]["pricePerGB"] == "4.00"


def two_starts_at_once_work_after_a_crash(_: Blocks) -> None:
    """Only one of the two commands starts Kubernetes, but both succeed. The cooldown is from the step before."""
    run("cd ~/proxy-operator/.demo-list; kill -KILL $(cat pids/* cluster/pid)")
    output = run(f"{DEMO} LIST=~/proxies.txt & {DEMO} LIST=~/proxies.txt; wait $!")
    assert output.count("== Start Kubernetes") == 1
    assert output.count("3 of 3 proxies work") == 2
    assert warnings() == []
    assert "example.net" in run(f"{ENV}kubectl get proxycooldowns")


def the_job_crawls_with_its_service_account(blocks: Blocks) -> None:
    Path("job.yaml").write_text(blocks.take("apiVersion"))
    docker_that_does_nothing = "docker() { :; }\n"
    run(ENV + docker_that_does_nothing + blocks.take("kubectl create namespace"))
    wait_for("the pod of the Job", lambda: get("pods -n shop")["items"])
    pod = get("pods -n shop")["items"][0]
    dockerfile = blocks.take("FROM")
    (entrypoint,) = re.findall("^ENTRYPOINT (.*)", dockerfile, re.MULTILINE)
    # The image's user can write only to /app, for which the present folder stands. Not even root can write to /proc.
    home = Path.cwd() if "ENV HOME=/app\n" in dockerfile else Path("/proc")
    command = shlex.join(json.loads(entrypoint) + pod["spec"]["containers"][0]["args"])
    # No kubelet runs the pod, so this gives its command the files and variables that it would have there.
    output = run(f"""{ENV}account=/var/run/secrets/kubernetes.io/serviceaccount
        mkdir -p $account; echo shop >$account/namespace; cp ~/proxy-operator/.demo-list/cluster/pki/ca.crt $account
        kubectl create token -n shop {pod["spec"]["serviceAccountName"]} >$account/token \
            --bound-object-kind=Pod --bound-object-name={pod["metadata"]["name"]}
        server=$(kubectl config view -o jsonpath='{{.clusters[0].cluster.server}}')
        env -i HOME={home} PATH=~/image/bin KUBERNETES_SERVICE_HOST=127.0.0.1 \
            KUBERNETES_SERVICE_PORT=${{server##*:}} {command}""")
    check_items(output)
    assert "] ERROR: " not in output


def the_commands_for_open_crawls_work(blocks: Blocks) -> None:
    run(ENV + blocks.take("kubectl apply --server-side") + blocks.take("kubectl get proxies "))


def a_failed_probe_names_its_url_and_another_url_helps_without_a_restart(_: Blocks) -> None:
    """The first probe URL fails, because the vendor's proxies allow only port 443."""
    pids = run("cat ~/proxy-operator/.demo-list/pids/*")
    run(f"{ENV}kubectl delete proxypool vendor --cascade=foreground")
    output = run(f"{DEMO} LIST=~/proxies.txt PROBE_URL=https://shop.example.com:8443/", fails=True)
    assert "the probe requested https://shop.example.com:8443/; healthCheck.probeUrl" in output
    assert "PROBE_URL=" in output
    assert "3 of 3 proxies work" in run(f"{DEMO} LIST=~/proxies.txt PROBE_URL=https://shop.example.com/")
    assert run("cat ~/proxy-operator/.demo-list/pids/*") == pids


def one_line_becomes_a_gateway(blocks: Blocks) -> None:
    """Replaces the list with the gateway's address, for all later steps. The demo hints at GATEWAY until it is set."""
    (Path.home() / "proxies.txt").write_text(f"127.0.0.1:7777:me:{PASSWORD}\n")
    assert "GATEWAY=" in run(f"{DEMO} LIST=~/proxies.txt")
    assert "GATEWAY=" not in run(blocks.take(f"{DEMO} LIST=~/proxies.txt GATEWAY"))
    append(Path("project/settings.py"), blocks.take("CONCURRENT_REQUESTS"))
    run(f"{ENV}scrapy crawl shop -L INFO -O pages.jsonl")
    check_items(Path("pages.jsonl").read_text(), addresses("127.9.0"))


def each_country_gets_its_pool(blocks: Blocks) -> None:
    """Creates pools by country twice: from the gateway's user names, and from a column of a CSV file."""
    run(ENV + blocks.take("for country"))
    check_items(Path("fr.jsonl").read_text(), addresses(Gateway.networks["fr"]))
    rows = (f"{exit},8888,me,{PASSWORD},{code}\r\n" for exit, code in zip(EXITS, ["DE", "FR", "DE"], strict=True))
    (Path.home() / "proxies.csv").write_text("ip,port,username,password,country\r\n" + "".join(rows))
    whole_list = "kubectl px pool create all --from-file ~/proxies.csv --dry-run=client >/dev/null"
    assert 'ignores these columns: "country"' in run(ENV + whole_list)
    output = run(ENV + blocks.take("for code"))
    assert "ignores these columns" not in output
    assert "2 of 2 proxies" in output
    assert "1 of 1 proxies" in output
    german_exits = [EXITS[0], EXITS[2]]
    check_items(Path("de.jsonl").read_text(), german_exits)


def a_vendor_with_its_own_ca_gets_a_remedy(_: Blocks) -> None:
    """The gateway now leads to a server with the vendor's certificate, so probes fail until CA_FILE names that."""
    start_site("vendor", 8444)
    Gateway.site_port = 8444
    run(f"{ENV}kubectl delete proxypool vendor --cascade=foreground")
    assert "CA_FILE=" in run(f"{DEMO} LIST=~/proxies.txt GATEWAY=rotating", fails=True)
    assert "1 of 1 proxies work" in run(f"{DEMO} LIST=~/proxies.txt CA_FILE=~/vendor.crt")
    run(f"""{ENV}python3 -c 'from crawl_leases.requests import LeaseSession
LeaseSession("vendor").get("https://shop.example.com/", verify="{Path.home()}/vendor.crt").raise_for_status()'""")


STEPS: list[Callable[[Blocks], None]] = [
    bad_input_starts_nothing,
    the_spider_and_curl_use_the_list,
    only_a_stopped_operator_causes_a_warning,
    only_the_user_can_read_the_passwords,
    the_tokens_last_for_a_year,
    rates_cooldowns_and_usage_survive_a_stop_and_the_plain_demo,
    two_starts_at_once_work_after_a_crash,
    the_job_crawls_with_its_service_account,
    the_commands_for_open_crawls_work,
    a_failed_probe_names_its_url_and_another_url_helps_without_a_restart,
    one_line_becomes_a_gateway,
    each_country_gets_its_pool,
    a_vendor_with_its_own_ca_gets_a_remedy,
]


def follow_guides() -> None:
    blocks = Blocks()
    with ExitStack() as stack:
        start_internet(stack)
        stack.callback(run, f"{DEMO}-stop")
        for step in STEPS:
            print(f"==> {step.__name__}")
            step(blocks)
    assert not blocks.unused, f"the test does not use {blocks.unused}"
    print(f"{len(STEPS)} passed, 0 failed, 0 skipped")


def main() -> None:
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "proxy-operator"
    environment = {
        "PATH": os.environ["PATH"],
        "PROXY_OPERATOR_CACHE": os.environ.get("PROXY_OPERATOR_CACHE") or str(cache),
        "KUBEBUILDER_ASSETS": os.environ.get("KUBEBUILDER_ASSETS", ""),
        "DEMO_PROGRAMS": str((TARGET / "debug").resolve()),
    }
    # The demos could not download this in the namespace.
    run(f"{REPOSITORY}/hack/setup/python.sh pyyaml requests")
    user = ["--map-user=0", "--map-group=0"] if os.geteuid() else []
    command = ["unshare", *user, "--net", "--mount", sys.executable, __file__, "--isolated"]
    with tempfile.TemporaryDirectory(prefix="own-list-") as home:
        prepare(Path(home))
        sys.exit(subprocess.call(command, env={**environment, "HOME": home}))


if __name__ == "__main__":
    if sys.argv[1:] == ["--isolated"]:
        follow_guides()
    else:
        main()
