"""Tests the scripts that write a release's notes and join its images. `make test-release` tests a whole release."""

import json
import struct
import subprocess
import sys
from pathlib import Path

import pytest
from runner import REPOSITORY

CHANGELOG = """\
# Changelog

## 1.0.10

This version is not
released yet.

## 1.0.1

- Read [a guide](guide/a.md#b), [the steps](#steps), [a site](https://example.com/x) and [more][more].
- `handlers[0](page)` is code.

### Steps

```bash
## 1.0.0
echo "[a](b)"
```

[more]: ./guide/more.md

## 1.0.0

The first.

## 0.9.0
"""
#: The values of `e_machine` in the ELF specification.
EM_X86_64 = 62
EM_AARCH64 = 183
EM_RISCV = 243
MACH_O_MAGIC = b"\xcf\xfa\xed\xfe"
PROGRAM = "usr/local/bin/proxy-operator"


def run(script: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, REPOSITORY / "hack/release" / script, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def notes(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    (folder / "CHANGELOG.md").write_text(CHANGELOG)
    return run("release_notes.py", folder / "CHANGELOG.md", *arguments)


def test_the_notes_are_one_section_whose_links_lead_to_the_files_of_its_tag(tmp_path: Path) -> None:
    files = "https://example.com/team/name/blob/v1.0.1"
    result = notes(tmp_path, "1.0.1", "--tag=v1.0.1", "--repository-url=https://example.com/team/name")
    assert result.stdout.splitlines() == [
        f"- Read [a guide]({files}/guide/a.md#b), [the steps]({files}/CHANGELOG.md#steps), "
        "[a site](https://example.com/x) and [more][more].",
        "- `handlers[0](page)` is code.",
        "",
        "### Steps",
        "",
        "```bash",
        "## 1.0.0",
        'echo "[a](b)"',
        "```",
        "",
        f"[more]: {files}/guide/more.md",
    ]


@pytest.mark.parametrize("version", ["1.0", "0.9.0"])
def test_a_version_without_notes_is_refused(tmp_path: Path, version: str) -> None:
    result = notes(tmp_path, version)
    assert result.returncode == 1
    assert f'under the heading "## {version}"' in result.stderr


def test_an_unfinished_section_is_refused_only_under_a_tag(tmp_path: Path) -> None:
    assert notes(tmp_path, "1.0.10").returncode == 0
    result = notes(tmp_path, "1.0.10", "--tag=v1.0.10")
    assert result.returncode == 1
    assert "not released yet" in result.stderr


def elf(machine: int) -> bytes:
    return struct.pack("<16sHH", b"\x7fELF\x02\x01\x01", 3, machine)


def image(root: Path, architecture: str, files: dict[str, bytes], tag: str = "1.0.0") -> Path:
    for path, content in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(content)
    archive = root.with_suffix(".tar")
    flags = [f"--dockerfile={REPOSITORY}/Dockerfile", f"--name=proxy-operator:{tag}", f"--architecture={architecture}"]
    run("oci_archive.py", *flags, root, archive).check_returncode()
    return archive


def refusal(folder: Path, *archives: Path) -> str:
    result = run("join_images.py", "--version=1.0.0", "--output", folder / "joined", *archives)
    assert result.returncode == 1
    assert not (folder / "joined").exists()
    return result.stderr


def test_one_image_is_enough(tmp_path: Path) -> None:
    archive = image(tmp_path / "one", "arm64", {PROGRAM: elf(EM_AARCH64)})
    run("join_images.py", "--version=1.0.0", "--output", tmp_path / "joined", archive).check_returncode()
    [descriptor] = json.loads((tmp_path / "joined/index.json").read_text())["manifests"]
    index = json.loads((tmp_path / "joined/blobs" / descriptor["digest"].replace(":", "/")).read_text())
    assert [manifest["platform"] for manifest in index["manifests"]] == [{"os": "linux", "architecture": "arm64"}]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({PROGRAM: elf(EM_AARCH64), "lib/libc.so.6": elf(EM_X86_64)}, "its /lib/libc.so.6 is for amd64"),
        ({PROGRAM: elf(EM_RISCV)}, "is for another architecture"),
        ({PROGRAM: MACH_O_MAGIC}, "is for another system than Linux"),
        ({"etc/passwd": b""}, "has no programs"),
    ],
    ids=["library", "riscv", "mac", "empty"],
)
def test_an_image_that_cannot_run_on_its_platform_is_refused(
    tmp_path: Path, files: dict[str, bytes], message: str
) -> None:
    assert message in refusal(tmp_path, image(tmp_path / "one", "arm64", files))


def test_an_image_of_another_version_is_refused(tmp_path: Path) -> None:
    archive = image(tmp_path / "one", "arm64", {PROGRAM: elf(EM_AARCH64)}, tag="0.9.0")
    assert "has the tag 0.9.0, but this is version 1.0.0" in refusal(tmp_path, archive)


def test_a_platform_is_refused_the_second_time(tmp_path: Path) -> None:
    archive = image(tmp_path / "one", "amd64", {PROGRAM: elf(EM_X86_64)})
    assert "are both for amd64" in refusal(tmp_path, archive, archive)


def test_a_damaged_archive_is_refused(tmp_path: Path) -> None:
    archive = image(tmp_path / "one", "amd64", {PROGRAM: elf(EM_X86_64) + b"good"})
    archive.write_bytes(archive.read_bytes().replace(b"good", b"evil"))
    assert "is not a complete archive" in refusal(tmp_path, archive)
