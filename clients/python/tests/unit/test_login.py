"""Tests kubeconfigs whose credential plugin (`exec`) waits for the user to log in before it prints a token."""

import json
import os
import pty
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fake_server import BOUND, fake_server

from crawl_leases import Client, ConfigurationError, lease
from crawl_leases._kube import api, exec_plugin

PROMPT = "Enter the code ABC: "
#: A plugin that adds its process ID to the file `runs`, and then waits until the file `output` has its answer.
PLUGIN = f"""#!/bin/sh
cd "$(dirname "$0")"
echo $$ >> runs
printf '{PROMPT}' >&2
case "$KUBERNETES_EXEC_INFO" in *'"interactive": true'*) read -r answer && echo "$answer" > output;; esac
until [ -s output ]; do sleep 0.05; done
cat output
"""
#: The plugin's answer after a login. A test logs in by writing it to the file `output`.
OUTPUT = json.dumps({"status": {"token": "t"}})
#: A program that takes one lease with the kubeconfig in its first argument.
LEASE = "import sys, crawl_leases as c\nwith c.lease('eu', client=c.Client(sys.argv[1])): pass"
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "src")}


def wait_for(check):
    deadline = time.monotonic() + 60
    while not check():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture
def server():
    with fake_server(*[(201, BOUND)] * 200) as server:
        yield server


@pytest.fixture
def config(server, tmp_path):
    (tmp_path / "plugin").write_text(PLUGIN)
    (tmp_path / "plugin").chmod(0o700)
    return server.write_kubeconfig(tmp_path / "config", {"exec": {"command": "./plugin"}})


def runs(config):
    """Returns the process ID of each run of the plugin."""
    return config.with_name("runs").read_text().split()


def hold(config):
    """Takes and releases one lease with this kubeconfig, and returns its exit IP."""
    with lease("eu", client=Client(config)) as proxy:
        return proxy.exit_ip


def test_one_login_serves_all_clients_and_may_take_longer_than_a_request(server, config, monkeypatch, capfd):
    monkeypatch.setattr(api, "REQUEST_TIMEOUT", 0.5)
    monkeypatch.setattr(exec_plugin, "USUAL_SECONDS", 1)
    with ThreadPoolExecutor(4) as threads:
        results = threads.map(hold, [config] * 8)
        wait_for(lambda: PROMPT in capfd.readouterr().err)
        wait_for(lambda: "plugin has not answered yet" in str(Client(config).api().outage))
        config.with_name("output").write_text(OUTPUT)
        assert list(results) == ["203.0.113.7"] * 8
    assert len(runs(config)) == 1
    assert set(server.tokens) == {"Bearer t"}


def test_without_a_login_the_error_names_the_plugin_and_it_is_ended(config, monkeypatch):
    monkeypatch.setattr(exec_plugin, "TIMEOUT", 1)
    with pytest.raises(ConfigurationError, match="plugin did not end within 1 s: log in"):
        hold(config)
    (process,) = runs(config)
    wait_for(lambda: not Path("/proc", process).exists())


def test_the_error_of_a_plugin_has_its_message(config):
    config.with_name("plugin").write_text("#!/bin/sh\necho 'the account is locked' >&2\nexit 1")
    with pytest.raises(ConfigurationError, match="plugin failed: the account is locked"):
        hold(config)


def test_a_late_refusal_of_old_credentials_causes_no_further_login(config):
    config.with_name("output").write_text(OUTPUT)
    before_login = time.monotonic()
    hold(config)
    # This is what the client does when a request from before the login gets a 401.
    Client(config).api()._cluster.credentials.renew(before_login)
    hold(config)
    assert len(runs(config)) == 1


def test_a_plugin_reads_the_answer_from_the_terminal(server, config):
    keyboard, terminal = pty.openpty()
    command = [sys.executable, "-c", LEASE, config]
    with subprocess.Popen(command, stdin=terminal, stderr=subprocess.PIPE, text=True, env=ENVIRONMENT) as program:
        assert program.stderr.read(len(PROMPT)) == PROMPT
        os.write(keyboard, f"{OUTPUT}\n".encode())
    os.close(keyboard)
    os.close(terminal)
    assert program.returncode == 0
    assert set(server.tokens) == {"Bearer t"}
