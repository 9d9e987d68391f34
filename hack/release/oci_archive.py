#!/usr/bin/env python3
"""Packs a folder as an image with one layer, in an OCI archive that `docker load` also reads.

The settings of the image come from the last stage of a Dockerfile. The same files give the same archive.
"""

import argparse
import hashlib
import io
import json
import sys
import tarfile
from pathlib import Path
from typing import Any


def read_settings(dockerfile: str) -> dict[str, Any]:
    """Returns the image's environment, user and entry point, from the last stage of the Dockerfile."""
    settings: dict[str, Any] = {"Env": []}
    for line in dockerfile.rpartition("FROM scratch\n")[2].splitlines():
        match line.split(maxsplit=1):
            case [] | ["#", *_] | ["COPY", "--from=build /image/ /"]:
                pass
            case ["ENV", variable]:
                settings["Env"].append(variable)
            case ["USER", user]:
                settings["User"] = user
            case ["ENTRYPOINT", command]:
                settings["Entrypoint"] = json.loads(command)
            case _:
                sys.exit(f"error: add this instruction of the Dockerfile to hack/release/oci_archive.py: {line}")
    return settings


def qualified(name: str) -> str:
    """Returns an image's full name with its registry, as the kubelet asks for it. containerd does not add that on
    import.
    """
    first, slash, _ = name.partition("/")
    if not slash:
        return f"docker.io/library/{name}"
    return name if first == "localhost" or "." in first or ":" in first else f"docker.io/{name}"


def pack_layer(root: Path) -> bytes:
    def without_origin(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = 0
        member.gid = 0
        member.mtime = 0
        member.uname = ""
        member.gname = ""
        return member

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for path in sorted(root.iterdir()):
            tar.add(path, path.name, filter=without_origin)
    return layer.getvalue()


def build_files(layer: bytes, settings: dict[str, Any], name: str, architecture: str) -> dict[str, bytes]:
    """Returns the files of the archive by their paths."""
    files: dict[str, bytes] = {}

    def encode(value: object) -> bytes:
        return json.dumps(value).encode()

    def path(descriptor: dict[str, Any]) -> str:
        return "blobs/" + str(descriptor["digest"]).replace(":", "/")

    def add_blob(kind: str, content: bytes) -> dict[str, Any]:
        digest = "sha256:" + hashlib.sha256(content).hexdigest()
        descriptor = {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(content)}
        files[path(descriptor)] = content
        return descriptor

    platform = {"os": "linux", "architecture": architecture}
    content = add_blob("layer.v1.tar", layer)
    rootfs = {"type": "layers", "diff_ids": [content["digest"]]}
    config = add_blob("config.v1+json", encode({**platform, "config": settings, "rootfs": rootfs}))
    header = {"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json"}
    manifest = add_blob("manifest.v1+json", encode({**header, "config": config, "layers": [content]}))
    names = dict.fromkeys(["io.containerd.image.name", "org.opencontainers.image.ref.name"], qualified(name))
    index = {"schemaVersion": 2, "manifests": [{**manifest, "platform": platform, "annotations": names}]}
    return files | {
        "oci-layout": encode({"imageLayoutVersion": "1.0.0"}),
        "index.json": encode(index),
        "manifest.json": encode([{"Config": path(config), "RepoTags": [name], "Layers": [path(content)]}]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dockerfile", type=Path, required=True)
    parser.add_argument("--name", required=True, help="with a tag")
    parser.add_argument("--architecture", required=True)
    parser.add_argument("root", type=Path)
    parser.add_argument("archive", type=Path)
    args = parser.parse_args()
    settings = read_settings(args.dockerfile.read_text())
    files = build_files(pack_layer(args.root), settings, args.name, args.architecture)
    with tarfile.open(args.archive, "w") as archive:
        for path, content in files.items():
            member = tarfile.TarInfo(path)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


if __name__ == "__main__":
    main()
