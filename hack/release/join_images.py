#!/usr/bin/env python3
"""Checks the archives of `make image` from several machines, and joins them into one image for all their platforms.

It prints the architecture of each archive. The result is an OCI layout, which `skopeo copy --all oci:FOLDER` pushes.
"""

import argparse
import hashlib
import io
import json
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

INDEX = "application/vnd.oci.image.index.v1+json"
PROGRAMS = "usr/local/bin/"
ELF_MAGIC = b"\x7fELF"
#: The field `e_machine` of an ELF header, and the architectures that its values stand for.
ELF_MACHINE = slice(18, 20)
ARCHITECTURES = {62: "amd64", 183: "arm64"}


@dataclass(frozen=True)
class Image:
    """The image of one platform."""

    archive: Path
    tag: str
    architecture: str
    descriptor: dict[str, Any]
    blobs: dict[str, bytes]
    #: The first bytes of each file in its layers, by path.
    headers: dict[str, bytes]


def digest(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


def read_files(tar: tarfile.TarFile, limit: int = -1) -> dict[str, bytes]:
    return {member.name: file.read(limit) for member in tar if member.isfile() and (file := tar.extractfile(member))}


def read_image(archive: Path) -> Image:
    with tarfile.open(archive) as tar:
        files = read_files(tar)
    # A damaged blob has another digest, so it is not found below.
    blobs = {digest(content): content for path, content in files.items() if path.startswith("blobs/")}
    [descriptor] = json.loads(files["index.json"])["manifests"]
    tag = descriptor.pop("annotations")["io.containerd.image.name"].rpartition(":")[2]
    manifest = json.loads(blobs[descriptor["digest"]])
    architecture = json.loads(blobs[manifest["config"]["digest"]])["architecture"]
    descriptor["platform"] = {"os": "linux", "architecture": architecture}
    headers: dict[str, bytes] = {}
    for layer in manifest["layers"]:
        with tarfile.open(fileobj=io.BytesIO(blobs[layer["digest"]])) as tar:
            headers |= read_files(tar, ELF_MACHINE.stop)
    return Image(archive, tag, architecture, descriptor, blobs, headers)


def check_programs(image: Image) -> None:
    """Refuses an image unless all its programs and libraries have the architecture that it declares."""
    if not any(path.startswith(PROGRAMS) for path in image.headers):
        sys.exit(f"error: {image.archive} has no programs in /{PROGRAMS}: build it with make image")
    for path, header in image.headers.items():
        if header.startswith(ELF_MAGIC):
            found = ARCHITECTURES.get(int.from_bytes(header[ELF_MACHINE], "little"), "another architecture")
        elif path.startswith(PROGRAMS):
            found = "another system than Linux"
        else:
            continue
        if found != image.architecture:
            sys.exit(
                f"error: {image.archive} is an image for {image.architecture}, but its /{path} is for {found}: "
                f"run make image on a Linux machine with {image.architecture}"
            )


def read_checked_images(archives: list[Path], version: str) -> list[Image]:
    """Returns the images in the order of their architectures."""
    images: dict[str, Image] = {}
    for archive in archives:
        try:
            image = read_image(archive)
        except (OSError, tarfile.TarError, KeyError, ValueError) as error:
            sys.exit(f"error: {archive} is not a complete archive of make image: {error!r}")
        if image.tag != version:
            sys.exit(f"error: {archive} has the tag {image.tag}, but this is version {version}: build it again")
        check_programs(image)
        if other := images.get(image.architecture):
            sys.exit(f"error: {other.archive} and {archive} are both for {image.architecture}: leave one out")
        images[image.architecture] = image
    return [images[architecture] for architecture in sorted(images)]


def write_layout(images: list[Image], folder: Path) -> None:
    manifests = [image.descriptor for image in images]
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests}).encode()
    (folder / "blobs/sha256").mkdir(parents=True)
    for blobs in [{digest(index): index}, *(image.blobs for image in images)]:
        for name, content in blobs.items():
            (folder / "blobs" / name.replace(":", "/")).write_bytes(content)
    descriptor = {"mediaType": INDEX, "digest": digest(index), "size": len(index)}
    (folder / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [descriptor]}))
    (folder / "oci-layout").write_text(json.dumps({"imageLayoutVersion": "1.0.0"}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--version", required=True, help="the tag that each image must have")
    parser.add_argument("--output", type=Path, help="a new folder; without it, the archives are only checked")
    parser.add_argument("archives", type=Path, nargs="+")
    args = parser.parse_args()
    images = read_checked_images(args.archives, args.version)
    if args.output:
        write_layout(images, args.output)
    for image in images:
        print(image.architecture)


if __name__ == "__main__":
    main()
