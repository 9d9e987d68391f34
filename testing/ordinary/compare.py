"""Checks that an ordinary program gets the same results with our client as through one plain proxy.

The tests in tests/e2e call `compare`. It first runs the program through the plain proxy against a healthy site. Then it
runs it with our client under a `Condition` of the site, such as a rate limit.

A program finds the site's URL in the variable SITE. It uses our client if POOL is set, and otherwise the proxy in
PLAIN_PROXY. It prints one line for each item and for each exception that it catches, and saves files below `files`.
"""

import hashlib
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from crawling import CLIENT_SOURCE
from crawling.node import connect, write_program
from crawling.system import wait_for
from crawling.web import DIRECT

from .shop import Condition, Shop

PROGRAMS = Path(__file__).parent / "programs"
POOL = "six"
TIMEOUT = 240
CA_VARIABLES = ["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"]


@dataclass(frozen=True)
class Program:
    #: The path below `programs`, followed by any arguments.
    command: str
    #: Adds the pages that the program needs to a new site.
    routes: Callable[[Shop], None]
    scheme: str = "https"
    #: The number of served requests after which the program gets the signal. It is then run again in its folder.
    stop_after: int | None = None
    stop_signal: signal.Signals = signal.SIGINT
    #: The exit code of its last plain run, so that a program that crashes in both runs does not pass.
    exit_code: int = 0


@dataclass
class Result:
    """What a program has done: its printed lines, its files' hashes, its exit codes, and its actions on the site."""

    items: list[str]
    files: dict[str, str]
    exit_codes: list[int]
    actions: list[str]
    log: str = field(compare=False, repr=False)


_plain_results = {}


def each_case(programs):
    """Parametrises a test with `program` and `condition`."""
    cases = [
        pytest.param(program, condition, id=f"{program.command.replace(' ', '-')}-{condition}")
        for program in programs
        for condition in Condition
    ]
    return pytest.mark.parametrize(("program", "condition"), cases)


def compare(web, program, condition):
    """Checks that the program gets the same result with our client under this condition of the site, and returns it."""
    if program not in _plain_results:
        _plain_results[program] = _run(web, program, Condition.HEALTHY, {"PLAIN_PROXY": web.static[0]})
    expected = _plain_results[program]
    assert expected.exit_codes[-1] == program.exit_code, expected.log
    assert expected.items or expected.files, expected.log
    with ExitStack() as stack:
        variables = {"POOL": POOL}
        if _is_javascript(program):
            variables["HTTPS_PROXY"] = stack.enter_context(connect(POOL))
        result = _run(web, program, condition, variables)
    print(result.log)
    assert result == expected
    return result


def _is_javascript(program):
    return program.command.split()[0].endswith(".mjs")


def _command(program):
    name, *arguments = program.command.split()
    file = PROGRAMS / name
    if not _is_javascript(program):
        return [sys.executable, file, *arguments]
    installed = write_program(file.read_text(), file.name)
    for module in file.parent.glob("*.mjs"):
        installed.with_name(module.name).write_text(module.read_text())
    return ["node", installed, *arguments]


def _run(web, program, condition, variables):
    shop = Shop(condition)
    program.routes(shop)
    with tempfile.TemporaryDirectory() as name, shop.running(web.new_host(), program.scheme) as (url, certificate):
        folder = Path(name)
        (folder / "ca.pem").write_bytes(certificate)
        (folder / "files").mkdir()
        environment = os.environ | variables | {"SITE": url, "PYTHONPATH": f"{CLIENT_SOURCE}:{PROGRAMS}"}
        environment |= dict.fromkeys(CA_VARIABLES, str(folder / "ca.pem"))
        # A program that is stopped by a signal runs a second time, to its end.
        stops = [None] if program.stop_after is None else [program.stop_after, None]
        exit_codes = [_run_once(program, folder, environment, shop, stop_after) for stop_after in stops]
        assert DIRECT not in shop.visitors, "a request has left without a proxy"
        files = [file for file in (folder / "files").rglob("*") if file.is_file()]
        return Result(
            items=sorted((folder / "stdout").read_text().replace(url, "").splitlines()),
            files={str(file.relative_to(folder)): hashlib.sha256(file.read_bytes()).hexdigest() for file in files},
            exit_codes=exit_codes,
            actions=sorted(shop.actions),
            log=(folder / "stderr").read_text(),
        )


def _run_once(program, folder, environment, shop, stop_after):
    # A shell starts its background jobs with SIGINT ignored, and the program would inherit that.
    command = ["env", "--default-signal=INT", *_command(program)]
    with (
        (folder / "stdout").open("a") as stdout,
        (folder / "stderr").open("a") as stderr,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=stdout, stderr=stderr) as process,
    ):
        try:
            if stop_after is not None:
                wait_for("requests", lambda: len(shop.served) >= stop_after or process.poll() is not None, TIMEOUT)
                assert process.poll() is None, "the program has ended before its signal"
                process.send_signal(program.stop_signal)
            return process.wait(TIMEOUT)
        except BaseException:
            process.kill()
            print((folder / "stderr").read_text())
            raise
