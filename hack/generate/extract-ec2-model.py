#!/usr/bin/env python3
"""Extracts the actions that the fake EC2 implements from AWS's service model, which is part of botocore.

Usage: "$(hack/setup/python.sh botocore)/python" hack/generate/extract-ec2-model.py > testing/fake-clouds/data/ec2.json

Requests and responses become trees with the names that are used on the wire. A list is `{"item": ELEMENT}`, and a leaf
is the name of a type or the values of an enumeration.
"""

import gzip
import json
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

MODEL = "botocore/data/ec2/2016-11-15/service-2.json.gz"
ACTIONS = (
    "DescribeImages",
    "DescribeInstanceTypes",
    "DescribeInstances",
    "DescribeSecurityGroups",
    "DescribeSubnets",
    "GetConsoleOutput",
    "RunInstances",
    "TerminateInstances",
)
# The most values that an enumeration keeps. Longer ones, such as the instance types, become strings.
MAX_VALUES = 150


def wire_name(name: str, member: dict[str, str], is_request: bool) -> str:
    location = member.get("locationName", name)
    if not is_request:
        return location
    capitalised = location[0].upper() + location[1:]
    return member.get("queryName", capitalised)


def tree(shapes: dict[str, Any], name: str, is_request: bool) -> Any:
    """Converts the shape with this name, which is a type in AWS's model, and all shapes inside it."""
    shape = shapes[name]
    if shape["type"] == "structure":
        members = shape["members"].items()
        return {wire_name(key, each, is_request): tree(shapes, each["shape"], is_request) for key, each in members}
    if shape["type"] == "list":
        return {"item": tree(shapes, shape["member"]["shape"], is_request)}
    return shape["enum"] if 0 < len(shape.get("enum", ())) <= MAX_VALUES else shape["type"]


def main() -> None:
    botocore = distribution("botocore")
    model = json.loads(gzip.decompress(Path(str(botocore.locate_file(MODEL))).read_bytes()))
    extract: dict[str, Any] = {"source": f"botocore {botocore.version} (Apache-2.0), {MODEL}"}
    for action in ACTIONS:
        operation = model["operations"][action]
        extract[action] = tree(model["shapes"], operation["input"]["shape"], is_request=True)
        extract[f"{action}Response"] = tree(model["shapes"], operation["output"]["shape"], is_request=False)
    print("{\n" + ",\n".join(f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in extract.items()) + "\n}")


main()
