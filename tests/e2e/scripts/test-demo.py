#!/usr/bin/env python3
"""Does what a new user does: runs `make demo`, and pastes the README and the tutorial into a clean shell.

The shell is an interactive zsh, as on a Mac. Each `bash` block runs as it is written, and each `text` block must
resemble what was printed. A command must succeed, unless it is the last one of a block that follows `FAILURE_MARKER`.
The last command starts the dashboard, which must show the exit that the tutorial got banned.

Meanwhile, a second shell follows the page about the autoscaler, which mostly waits.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

REPOSITORY = Path(__file__).resolve().parents[3]
PAGES = ["README.md", "docs/start/tutorial.md"]
AUTOSCALER_PAGE = "docs/start/autoscaling.md"
#: The registrable domain of the site in `PAGES`. The demo itself crawls another one.
SITE = "example.com"
FORWARDER_PORT = 3128
#: The most lines that the demo may print after its servers have started.
MAX_LINES_OF_STORY = 70
#: The longest wait, which only a broken test reaches.
DEADLINE_SECONDS = 600
FAILURE_MARKER = "<!-- The last command of this block fails. -->"
#: Makes zsh end at the first error. After an error of its own, such as a pattern that matches no file, an interactive
#: zsh goes on despite `set -e`, so `precmd` checks the status before each prompt.
SHELL_SETUP = """\
precmd() { (( $? == 0 )) || exit 1; }
set -e -u -o pipefail
"""


def require(condition: object, problem: str) -> None:
    if not condition:
        sys.exit(f"error: {problem}")


def wait_for(what: str, ask: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while True:
        answer = ask()
        if answer is not None:
            return answer
        require(time.monotonic() < deadline, f"timeout: {what}")
        time.sleep(0.2)


def with_expected_failures(page: str) -> str:
    """Rewrites the last line of each block after `FAILURE_MARKER`, so that the shell stops only if it succeeds."""
    block = rf"({re.escape(FAILURE_MARKER)}\s*```bash\n(?:.*\n)*?)(.+)\n```$"
    return re.sub(block, r"\1if \2; then exit 1; fi\n```", page, flags=re.MULTILINE)


def code_blocks(language: str, pages: list[str]) -> list[str]:
    text = "".join(with_expected_failures((REPOSITORY / page).read_text()) for page in pages)
    text = re.sub(r"<!-- The tests do not run this block.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    require({kind for kind, _ in blocks} == {"bash", "text"}, f"write the blocks of {pages} as ```bash or ```text")
    return [body for kind, body in blocks if kind == language]


def run_demo(block: str) -> None:
    """Runs `make demo` in the user's own environment, which has the compilers. CI runs `make test` separately."""
    commands = block.splitlines()
    require(commands == ["make demo", "make test"], "the README does not begin with make demo and make test")
    environment = {**os.environ, "DEMO_ONESHOT": ""}
    output = ""
    with subprocess.Popen(
        ["make", "demo"], env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as demo:
        for line in demo.stdout or []:
            print(line, end="", flush=True)
            output += line
    require(demo.returncode == 0, "the demo has failed")
    # An error in a command substitution does not always end a script.
    require(not re.search(r"\.sh: line \d+: ", output), "the demo printed an error of the shell")
    lines = output[output.index("Everything runs") :].count("\n")
    require(lines <= MAX_LINES_OF_STORY, f"the story of the demo has {lines} lines")


def require_free_port() -> None:
    """Otherwise the tutorial would send its requests to another program."""
    try:
        socket.create_server(("127.0.0.1", FORWARDER_PORT)).close()
    except OSError as error:
        sys.exit(f"error: the tutorial's forwarder needs the port {FORWARDER_PORT}: {error}")


def check_dashboard(url: str) -> None:
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def read(view: str) -> Any:
        with browser.open(f"{url}api/{view}", timeout=DEADLINE_SECONDS) as response:
            return json.load(response)

    def read_complete_overview() -> object | None:
        overview = read("overview")
        cooldowns = [it["cooldown"] for it in read(f"exits?{SITE}")["exits"] if it["pool"] == "eu"]
        has_ban = any(cooldown["reason"] == "Banned" for cooldown in cooldowns if cooldown)
        # On a busy machine, the tutorial's short crawl may stay below the limit. Then only the demo's site has a rate.
        return overview if has_ban and any(site.get("limit") for site in overview["sites"]) else None

    wait_for(f"a rate, and an exit that {SITE} bans, on the dashboard", read_complete_overview)


@contextmanager
def pasted(zsh: str, commands: str) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Starts the commands in a clean shell, and yields it with its log. Then ends the shell, and prints the log."""
    with tempfile.NamedTemporaryFile("a") as file, tempfile.TemporaryFile("w+") as typed:
        log = Path(file.name)
        typed.write(SHELL_SETUP + commands)
        typed.seek(0)
        shell = subprocess.Popen(
            [zsh, "--no-rcs", "--interactive", "--no-prompt-sp", "--no-prompt-cr"],
            env={"HOME": str(Path.home()), "PATH": "/usr/bin:/bin", "PS1": "", "PS2": ""},
            stdin=typed,
            stdout=file,
            stderr=file,
            start_new_session=True,
        )
        try:
            yield shell, log
        finally:
            with suppress(ProcessLookupError):
                # An interactive shell ignores SIGTERM.
                os.killpg(shell.pid, signal.SIGKILL)
            shell.wait()
            print(log.read_text(), flush=True)


def paste(zsh: str, commands: str) -> str:
    """Runs the commands in a clean shell and returns their output. Checks the dashboard that the last one starts."""
    with pasted(zsh, commands) as (shell, log):

        def find_dashboard() -> str | None:
            require(shell.poll() is None, f"the pasted commands have ended with status {shell.returncode}")
            url = re.search(r"^http://127\.0\.0\.1:\d+/[\w-]+/$", log.read_text(), re.MULTILINE)
            return url[0] if url else None

        check_dashboard(wait_for("the URL of the dashboard", find_dashboard))
        return log.read_text()


def without_details(text: str) -> str:
    """Leaves out what differs between runs: numbers and the widths of columns."""
    return re.sub(r" +", " ", re.sub(r"\d+", "0", text))


def check_shown_output(output: str) -> None:
    """Checks that the output has each line of the pages' `text` blocks. Within a line, … stands for any text."""
    for block in code_blocks("text", PAGES):
        for line in block.splitlines():
            pattern = ".*".join(map(re.escape, without_details(line).split("…")))
            require(re.search(pattern, without_details(output)), f"the docs show output that is missing: {line}")
            # The rows below the header of a table have generated names, and depend on timing.
            if line.isupper():
                break
    # The comparison above ignores numbers, so it would accept any status.
    require("returned error: 407" in output, "the URL of the README's deleted lease was not refused with 407")


def check_autoscaler_output(output: str) -> None:
    """Checks that the output has the lines of the page's `text` blocks in their order, and with their numbers."""
    printed = iter(output.splitlines())
    for line in "".join(code_blocks("text", [AUTOSCALER_PAGE])).splitlines():
        pattern = re.compile(".*".join(map(re.escape, line.split("…"))))
        require(any(map(pattern.fullmatch, printed)), f"{AUTOSCALER_PAGE} shows output that is missing: {line}")


def has_ended(pid: str) -> bool:
    return not Path(f"/proc/{pid}/exe").exists()


def main() -> None:
    os.chdir(REPOSITORY)
    first, *others = code_blocks("bash", PAGES)
    zsh = shutil.which("zsh") or sys.exit("error: this test pastes the pages into zsh, so install the package zsh")
    require_free_port()
    try:
        run_demo(first)
        pids = [file.read_text().strip() for file in Path(".demo/pids").iterdir()]
        with pasted(zsh, "".join(code_blocks("bash", [AUTOSCALER_PAGE]))) as (shell, log):
            check_shown_output(paste(zsh, "".join(others)))
            status = wait_for(f"the end of {AUTOSCALER_PAGE}", shell.poll)
            require(status == 0, f"the commands of {AUTOSCALER_PAGE} have ended with status {status}")
            check_autoscaler_output(log.read_text())
    finally:
        subprocess.run(["make", "demo-stop"], check=True)
    wait_for("the end of the demo's processes", lambda: all(map(has_ended, pids)) or None)
    require(not Path(".demo/cluster").exists(), "the control plane of the demo was not removed")


if __name__ == "__main__":
    main()
