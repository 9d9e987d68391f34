#!/usr/bin/env python3
"""Packs config/cloud-init/lease-logins.py into the template squid-per-lease.yaml. `make manifests` runs it."""

import argparse
import base64
import gzip
import re
import sys
import textwrap
import zlib
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[2] / "config/cloud-init"
SOURCE = FOLDER / "lease-logins.py"
TARGET = FOLDER / "squid-per-lease.yaml"

TEMPLATE = """\
#cloud-config
# An HTTP proxy with squid (Debian, Ubuntu) for `auth.perLease: true`. Each lease has its own login, which ends
# with it. Clients cannot reach private networks, the metadata server of the cloud or port 25.
# `make manifests` generates this file. It has lease-logins.py, compressed and without comments for EC2's 16 KiB.
# With this, cloud-init installs the packages even if one index of apt cannot be fetched.
package_update: true
packages: [squid, iproute2]
write_files:
- path: /etc/lease-logins/key
  permissions: "0400"
  encoding: b64
  content: "{{proxy.leaseKeyBase64}}"
# The package would start squid with its own configuration, and stopping that takes 30 s.
- path: /etc/systemd/system/squid.service.d/proxy-setup.conf
  content: |
    [Unit]
    ConditionPathExists=/etc/systemd/system/lease-logins.service
- path: /usr/local/lib/lease-logins/lease-logins.py
  permissions: "0755"
  encoding: gz+b64
  content: |
PROGRAM
runcmd:
- >-
  /usr/local/lib/lease-logins/lease-logins.py install --key-file /etc/lease-logins/key
  --port {{proxy.port}} --allow {{proxy.allowedCIDRs}}
"""


def program() -> bytes:
    """Returns the source without comments and docstrings, which would cost 2 KiB. The line numbers stay the same."""
    source = re.sub(rb"(?m)^ *#:? .*$", b"", SOURCE.read_bytes())
    # A subcommand, which takes argparse's Namespace, keeps its docstring for --help.
    return re.sub(rb'(?m)(?<!Namespace\) -> None:\n)^( +)""".+"""$', rb"\1...", source)


def is_current(template: str) -> bool:
    """Compares the unpacked program, because other versions of zlib compress it differently."""
    before, after = TEMPLATE.split("PROGRAM")
    packed = re.fullmatch(f"{re.escape(before)}(.*){re.escape(after)}", template, re.DOTALL)
    try:
        return packed is not None and gzip.decompress(base64.b64decode(packed[1])) == program()
    except (ValueError, OSError, EOFError, zlib.error):
        return False


def generate() -> str:
    packed = base64.b64encode(gzip.compress(program(), mtime=0)).decode()
    return TEMPLATE.replace("PROGRAM", textwrap.indent("\n".join(textwrap.wrap(packed, 132)), "    "))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if the template is out of date")
    options = parser.parse_args()
    if TARGET.exists() and is_current(TARGET.read_text()):
        return
    if options.check:
        sys.exit(f"{TARGET} is out of date: run `make manifests`")
    TARGET.write_text(generate())


if __name__ == "__main__":
    main()
