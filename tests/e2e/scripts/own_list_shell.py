"""Runs the shell scripts of test-own-list.py, and checks that none of them prints the vendor's password."""

import subprocess

PASSWORD = "s3cret-of-the-vendor"
#: The longest wait, which only a broken test reaches.
DEADLINE_SECONDS = 600


def run(script: str, *, fails: bool = False) -> str:
    """Runs a shell script, and returns its output and errors, which must never contain the password."""
    print(f"$ {script}", flush=True)
    command = ["timeout", str(DEADLINE_SECONDS), "bash", "-euo", "pipefail", "-c", script]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    print(done.stdout, flush=True)
    assert bool(done.returncode) == fails, f"the status is {done.returncode}"
    assert PASSWORD not in done.stdout
    return done.stdout
