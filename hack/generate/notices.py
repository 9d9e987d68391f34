#!/usr/bin/env python3
"""Writes the notices of the crates in our programs with cargo-about. `make notices` runs it.

The result is committed, so that no build needs that tool. `--check` does not need it either.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
NOTICES = REPOSITORY / "hack/release/NOTICES-crates.txt"
POLICY = tomllib.loads((REPOSITORY / "deny.toml").read_text())
CARGO_ABOUT = "cargo-about@0.9.3"
TOOLS = REPOSITORY / "target/tools"
RULE = "=" * 100
INTRODUCTION = """\
Notices of the libraries in the programs of proxy-operator

The programs contain some or all of the Rust crates below, which we have not changed. The list has the licence of each
crate and the address of its source code, where you also get the source code that is under the Mozilla Public License.
The licence texts and notices follow the list. A crate that comes without a licence file has the standard text, whose
copyright holders are the crate's authors. NOTICES-rust.html has the notices of Rust's standard library.

The crate psl contains the Public Suffix List, https://publicsuffix.org/list/, which is under the Mozilla Public
License 2.0.

`make notices` generates this file with cargo-about.
"""


def shipped_crates() -> set[str]:
    """Returns the name and version of each crate that our programs link on any platform of a release."""
    script = '. hack/release/shipped.sh && echo "${image_programs[@]}"'
    packages = subprocess.check_output(["bash", "-c", script], cwd=REPOSITORY, text=True).split()
    command = ["cargo", "tree", "--quiet", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", "--color=never"]
    command += [f"--package={package}" for package in packages]
    command += [f"--target={target}" for target in POLICY["graph"]["targets"]]
    tree = subprocess.check_output(command, cwd=REPOSITORY, text=True)
    # Our own packages have their folder behind the version.
    return {f"{name} {version}" for name, version in re.findall(r"^(\S+) v(\S+)(?: \(\*\))?$", tree, re.MULTILINE)}


def run_cargo_about() -> Any:
    quick = ["--config=profile.release.lto=false", "--config=profile.release.opt-level=1"]
    install = ["cargo", "install", "--locked", "--features=cli", *quick, f"--root={TOOLS}", CARGO_ABOUT]
    subprocess.run(install, check=True)
    subprocess.run(["cargo", "fetch", "--locked"], cwd=REPOSITORY, check=True)
    # Of several licences, cargo-about chooses the first in this list. MIT's text has the copyright line.
    accepted = sorted(POLICY["licenses"]["allow"], key=lambda licence: licence != "MIT")
    with tempfile.NamedTemporaryFile("w") as config:
        print(f"accepted = {accepted}\ntargets = {POLICY['graph']['targets']}", file=config)
        print("ignore-dev-dependencies = true\nignore-build-dependencies = true", file=config)
        config.flush()
        flags = ["--frozen", "--workspace", "--fail", "--format=json", f"--config={config.name}"]
        return json.loads(subprocess.check_output([TOOLS / "bin/cargo-about", "generate", *flags], cwd=REPOSITORY))


def label(package: dict[str, Any]) -> str:
    return f"{package['name']} {package['version']}"


def read_files(package: dict[str, Any], pattern: str) -> list[str]:
    files = sorted(Path(package["manifest_path"]).parent.iterdir())
    texts = [file.read_text() for file in files if file.is_file() and re.match(pattern, file.name, re.IGNORECASE)]
    # A symbolic link may have been published as a file with only its target.
    return [text for text in texts if not text.startswith("../")]


def collect_texts(report: Any) -> dict[str, list[str]]:
    """Returns the licence texts and notices of each crate."""
    texts: dict[str, list[str]] = defaultdict(list)
    for licence in report["licenses"]:
        for user in licence["used_by"]:
            package = user["crate"]
            # If cargo-about does not recognise a file, such as AWS-LC's with its many licences, it gives a standard
            # text without the copyright lines.
            own = [] if licence["source_path"] else read_files(package, "LICEN[CS]E|COPYING")
            texts[label(package)] += own or [licence["text"]]
    for crate in report["crates"]:
        # cargo-about leaves these out, but the Apache License demands them.
        texts[label(crate["package"])] += read_files(crate["package"], "NOTICE|COPYRIGHT")
    return texts


def render(report: Any, shipped: set[str]) -> str:
    crates = {label(crate["package"]): crate for crate in report["crates"]}
    texts = collect_texts(report)
    lines = [INTRODUCTION]
    # Texts that differ only in their white space appear once.
    layouts: dict[str, str] = {}
    users: dict[str, set[str]] = defaultdict(set)
    for name in sorted(shipped):
        if not texts[name]:
            sys.exit(f"error: cargo-about has found no licence of {name}")
        lines.append(f"Crate {name}: {crates[name]['license']}")
        if authors := crates[name]["package"]["authors"]:
            lines.append(f"    by {', '.join(authors)}")
        lines.append(f"    https://crates.io/api/v1/crates/{name.replace(' ', '/')}/download")
        for text in texts[name]:
            users[layouts.setdefault(" ".join(text.split()), text)].add(name)
    for text, names in users.items():
        lines += ["", RULE, *sorted(names), RULE, "", *(line.rstrip() for line in text.strip("\r\n").splitlines())]
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that the file has each crate in its version")
    args = parser.parse_args()
    shipped = shipped_crates()
    if not args.check:
        NOTICES.write_text(render(run_cargo_about(), shipped))
    elif missing := shipped - set(re.findall(r"^Crate (\S+ \S+):", NOTICES.read_text(), re.MULTILINE)):
        sys.exit(f"error: {NOTICES.relative_to(REPOSITORY)} lacks {', '.join(sorted(missing))}: run make notices")


if __name__ == "__main__":
    main()
