#!/usr/bin/env python3
"""Extracts methods and their schemas from a Google API discovery document, for testing/fake-clouds.

Usage: extract-discovery.py METHOD... > testing/fake-clouds/data/compute-v1.json

A METHOD is a resource and a verb, such as instances.insert.
The document is in the Go module google.golang.org/api. Descriptions are left out.
"""

import json
import subprocess
import sys

MODULE = "google.golang.org/api"
VERSION = "v0.315.0"
DOCUMENT = "compute/v1/compute-api.json"
# All methods accept these, but the document does not mention them.
SYSTEM_PARAMETERS = ["$alt", "$apiVersion"]
SCHEMA_KEYS = ("$ref", "type", "format", "pattern", "enum", "items", "properties",
               "additionalProperties")
PARAMETER_KEYS = ("location", "required", "type", "format", "pattern", "enum", "minimum",
                  "maximum", "repeated")


def download_document():
    command = ["go", "mod", "download", "-json", f"{MODULE}@{VERSION}"]
    folder = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)["Dir"]
    with open(f"{folder}/{DOCUMENT}", encoding="utf-8") as file:
        return json.load(file)


def trim_schema(node):
    """Returns the parts of a schema that the fakes need. Its `requiredBy` lists the methods that need a property."""
    kept = {key: node[key] for key in SCHEMA_KEYS if key in node}
    if "properties" in kept:
        kept["properties"] = {name: trim_schema(each) for name, each in kept["properties"].items()}
    for key in ("items", "additionalProperties"):
        if key in kept:
            kept[key] = trim_schema(kept[key])
    required = node.get("annotations", {}).get("required")
    if required:
        kept["requiredBy"] = required
    return kept


def references(node):
    """Yields the names of the schemas that a schema refers to."""
    if "$ref" in node:
        yield node["$ref"]
    for each in node.get("properties", {}).values():
        yield from references(each)
    for key in ("items", "additionalProperties"):
        if key in node:
            yield from references(node[key])


def reachable_schemas(schemas, roots):
    """Returns the schemas in `roots`, and all that they refer to."""
    found = {}
    waiting = list(roots)
    while waiting:
        name = waiting.pop()
        if name not in found:
            found[name] = trim_schema(schemas[name])
            waiting.extend(references(found[name]))
    return dict(sorted(found.items()))


def trim_method(node):
    """Returns the parts of a method that the fakes need. Its request and response are names of schemas."""
    def parameter(each):
        return {key: each[key] for key in PARAMETER_KEYS if key in each}

    kept = {key: node[key] for key in ("id", "httpMethod", "path")}
    kept["parameters"] = {name: parameter(each) for name, each in node["parameters"].items()}
    for key in ("request", "response"):
        if key in node:
            kept[key] = node[key]["$ref"]
    return kept


def main():
    source = download_document()
    methods = []
    for name in sys.argv[1:]:
        resource, verb = name.split(".")
        methods.append(trim_method(source["resources"][resource]["methods"][verb]))
    roots = [each[key] for each in methods for key in ("request", "response") if key in each]
    head = {"source": f"{MODULE} {VERSION} {DOCUMENT}", "revision": source["revision"],
            "servicePath": source["servicePath"],
            "systemParameters": SYSTEM_PARAMETERS}
    # The JSON is joined by hand, so that each method and each schema has one line.
    lines = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in head.items()]
    parts = [json.dumps(each) for each in methods]
    lines.append('  "methods": [\n    ' + ",\n    ".join(parts) + "\n  ]")
    parts = [f"{json.dumps(name)}: {json.dumps(each)}"
             for name, each in reachable_schemas(source["schemas"], roots).items()]
    lines.append('  "schemas": {\n    ' + ",\n    ".join(parts) + "\n  }")
    print("{\n" + ",\n".join(lines) + "\n}")


main()
