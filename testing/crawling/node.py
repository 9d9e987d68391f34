"""Installs the npm package of clients/js as its users do, and starts forwarders for it."""

import atexit
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from . import REPOSITORY
from .system import reserve_port, wait_for

_installing = threading.Lock()


@cache
def _install(replacements: str) -> Path:
    """Packs our npm package, installs it into an empty project, and returns the project's folder.

    Node.js finds the other libraries in the folder above. `replacements` is the value of TEST_NODE_PACKAGES.
    """
    parent = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, parent)
    # With this variable, the tests use other versions of the libraries.
    libraries = os.environ.get("TEST_NODE_MODULES")
    if not libraries:
        libraries = subprocess.check_output([REPOSITORY / "hack/setup/node-modules.sh"], text=True).strip()
    (parent / "node_modules").symlink_to(libraries)
    pack = [REPOSITORY / "hack/lib/npm-in-package.sh", "pack", "--silent", "--pack-destination", parent]
    standard_error = 2
    subprocess.run(pack, check=True, stdout=standard_error)
    project = parent / "project"
    project.mkdir()
    (project / "package.json").write_text("{}")
    install = ["npm", "install", "--offline", "--no-audit", "--no-fund", *parent.glob("*.tgz")]
    subprocess.run(install, cwd=project, check=True, stdout=subprocess.DEVNULL)
    for name, folder in json.loads(replacements).items():
        (project / "node_modules" / name).symlink_to(Path(libraries, folder))
    return project


def write_program(text: str, name: str = "crawler.mjs") -> Path:
    """Writes a program into a new folder of the project.

    TEST_NODE_PACKAGES may map names of packages to the folders of other versions, in JSON.
    """
    with _installing:
        file = Path(tempfile.mkdtemp(dir=_install(os.environ.get("TEST_NODE_PACKAGES", "{}"))), name)
    file.write_text(text)
    return file


@contextmanager
def connect(
    pool: str, *flags: str, kubeconfig: str | None = None, without_auth: str = "none", port: int = 0
) -> Iterator[str]:
    """Runs `kubectl px connect`, and yields its URL."""
    port = port or reserve_port()
    flags += (f"--pool={pool}", f"--listen=127.0.0.1:{port}", f"--listen-without-auth={without_auth}")
    environment = {**os.environ, "KUBECONFIG": kubeconfig or os.environ["KUBECONFIG"]}

    def listens() -> bool:
        assert process.poll() is None, "the forwarder has ended"
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["kubectl-px", "connect", *flags], env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            wait_for("the forwarder", listens)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()
