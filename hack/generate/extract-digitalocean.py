#!/usr/bin/env python3
"""Extracts the operations that the provider `digitalocean` uses from DigitalOcean's OpenAPI description.

Usage: extract-digitalocean.py CHECKOUT COMMIT

CHECKOUT is a copy of github.com/digitalocean/openapi at COMMIT. The script needs PyYAML (see hack/setup/python.sh). It
leaves out all descriptions, and writes two files to testing/fake-clouds/data: digitalocean-openapi.json, which Prism
serves, and digitalocean-v2.json, which has the same schemas in the notation that our fakes read.
"""

import json
import re
import sys
from functools import cache
from pathlib import Path
from typing import Any

import yaml

DATA = Path(__file__).resolve().parents[2] / "testing/fake-clouds/data"
OPERATIONS = {
    "/v2/account/keys/{ssh_key_identifier}": ["get"],
    "/v2/actions/{action_id}": ["get"],
    "/v2/droplets": ["get", "post"],
    "/v2/droplets/{droplet_id}": ["get", "delete"],
    "/v2/firewalls": ["get"],
    "/v2/images/{image_id}": ["get"],
    "/v2/sizes": ["get"],
    "/v2/tags": ["get", "post"],
    "/v2/tags/{tag_id}": ["delete"],
}
#: The keys that are left out of the copy.
PROSE = {"description", "summary", "title", "examples", "tags", "headers", "x-codeSamples"}
MAX_EXAMPLE_LENGTH = 80
JSON = "application/json"

Node = dict[str, Any]


class Loader(yaml.SafeLoader):
    """Reads YAML 1.2, in which the status `off` and dates are strings."""


Loader.add_constructor("tag:yaml.org,2002:timestamp", lambda _, node: node.value)
Loader.add_constructor(
    "tag:yaml.org,2002:bool", lambda _, node: {"true": True, "false": False}.get(node.value.lower(), node.value)
)


@cache
def load(file: Path) -> Any:
    return yaml.load(file.read_text(), Loader)


class Extract:
    """Copies parts of the description. Each model becomes a component, and other references are resolved."""

    def __init__(self) -> None:
        self.schemas: Node = {}

    def copy(self, node: Any, file: Path) -> Any:
        """Copies a node without its prose. `file` is the one that has the node, and its references begin there."""
        if isinstance(node, list):
            return [self.copy(each, file) for each in node]
        if not isinstance(node, dict):
            return node
        if "$ref" in node:
            return self.follow(node["$ref"], file)
        kept: Node = {}
        for key, value in node.items():
            if key == "properties":
                # These keys are names of fields, so one that is called `tags` or `description` must stay.
                kept[key] = {name: self.copy(each, file) for name, each in value.items()}
            elif key == "responses":
                # OpenAPI requires a description of each response.
                kept[key] = {code: {"description": "", **self.copy(each, file)} for code, each in value.items()}
            elif key == "example":
                is_prose = isinstance(value, str) and len(value) > MAX_EXAMPLE_LENGTH
                links_to_next_page = '"next"' in json.dumps(value)
                if not is_prose and not links_to_next_page:
                    kept[key] = value
            elif key not in PROSE:
                kept[key] = self.copy(value, file)
        # Prism always answers with the example. If that linked to a next page, a list would never end.
        if "pages" in kept.get("properties", {}):
            kept["example"] = {}
        return kept

    def follow(self, reference: str, file: Path) -> Any:
        """Copies what a `$ref` in this file names. For a model, it stores the copy and returns a reference to it."""
        path, _, pointer = reference.partition("#")
        target = (file.parent / path).resolve() if path else file
        node = load(target)
        for key in filter(None, pointer.split("/")):
            node = node[key]
        copied = self.copy(node, target)
        # A model is a whole file in a folder named `models`.
        is_model = not pointer and target.parent.name == "models"
        if not is_model:
            return copied
        stored = self.schemas.setdefault(target.stem, copied)
        if stored != copied:
            sys.exit(f"two models are named {target.stem}")
        return {"$ref": f"#/components/schemas/{target.stem}"}


def flatten(schema: Node, models: Node, *, inline: bool = False) -> Node:
    """Converts a schema to the notation of the fakes, which has no `allOf` and no alternatives.

    With `inline`, a reference at the top of the schema is replaced with the model that it names.
    """
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return flatten(models[name], models) if inline else {"$ref": name}
    alternatives = schema.get("oneOf") or schema.get("anyOf")
    if alternatives:
        flat = [flatten(each, models, inline=True) for each in alternatives]
        # Of the requests and responses for one droplet and for several, the first is for one.
        return flat[0] if "oneOf" in schema and flat[0].get("type") == "object" else {}
    kept: Node = {key: schema[key] for key in ("type", "pattern", "required", "nullable") if key in schema}
    if "enum" in schema and schema.get("type") == "string":
        kept["enum"] = schema["enum"]
    if "items" in schema:
        kept["items"] = flatten(schema["items"], models)
    if "properties" in schema:
        kept["type"] = "object"
        kept["properties"] = {name: flatten(each, models) for name, each in schema["properties"].items()}
    for part in schema.get("allOf", []):
        merge_into(kept, flatten(part, models, inline=True))
    return kept


def merge_into(schema: Node, part: Node) -> None:
    """Adds one part of an `allOf` to a schema. Properties and required names add up, and other keys are replaced."""
    for key, value in part.items():
        if key == "properties":
            schema[key] = schema.get(key, {}) | value
        elif key == "required":
            schema[key] = schema.get(key, []) + value
        else:
            schema[key] = value


def to_parameter(parameter: Node) -> Node:
    schema = parameter["schema"]
    kept = {"location": parameter["in"], "required": parameter.get("required", False)}
    kept["type"] = schema.get("type", "string")
    if kept["type"] == "integer":
        kept["format"] = "int64"
    kept |= {key: schema[key] for key in ("pattern", "enum") if key in schema}
    return kept | {key: str(schema[key]) for key in ("minimum", "maximum") if key in schema}


def to_discovery(paths: Node, models: Node) -> tuple[list[Node], Node]:
    """Returns the methods and the schemas that they need, in the notation of Google's discovery documents that the
    fakes read.
    """
    methods = []
    schemas = {name: flatten(model, models) for name, model in models.items()}
    body_names = []
    for path, operations in paths.items():
        for verb, operation in operations.items():
            name = operation["operationId"]
            method = {"id": name, "httpMethod": verb.upper(), "path": path.removeprefix("/v2/")}
            method["parameters"] = {each["name"]: to_parameter(each) for each in operation.get("parameters", [])}
            for direction, schema in body_schemas(operation).items():
                body_name = f"{name}_{direction}"
                method[direction] = body_name
                schemas[body_name] = flatten(schema, models, inline=True)
                body_names.append(body_name)
            methods.append(method)
    return methods, {name: schemas[name] for name in sorted(reachable_names(schemas, body_names))}


def body_schemas(operation: Node) -> dict[str, Node]:
    """Returns the schemas of an operation's `request` and of its successful `response`, if they have a JSON body."""
    success = next(each for code, each in operation["responses"].items() if code.startswith("2"))
    messages = {"request": operation.get("requestBody", {}), "response": success}
    bodies = {}
    for direction, message in messages.items():
        schema = message.get("content", {}).get(JSON, {}).get("schema")
        if schema:
            bodies[direction] = schema
    return bodies


def reachable_names(schemas: Node, roots: list[str]) -> set[str]:
    """Returns the names in `roots`, and those of all schemas that they refer to, directly or not."""
    found: set[str] = set()
    waiting = list(roots)
    while waiting:
        name = waiting.pop()
        if name not in found:
            found.add(name)
            waiting += re.findall(r'"\$ref": "(\w+)"', json.dumps(schemas[name]))
    return found


def to_lines(node: Any, depth: int, indent: str = "") -> str:
    """Writes JSON with one line for each value at this depth."""
    if depth == 0 or not isinstance(node, dict | list):
        return json.dumps(node)
    inner = indent + "  "
    if isinstance(node, list):
        return "[\n" + ",\n".join(inner + json.dumps(each) for each in node) + f"\n{indent}]"
    lines = (f"{inner}{json.dumps(key)}: {to_lines(each, depth - 1, inner)}" for key, each in node.items())
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def main() -> None:
    try:
        checkout, commit = sys.argv[1:]
    except ValueError:
        sys.exit(__doc__)
    file = Path(checkout).resolve() / "specification/DigitalOcean-public.v2.yaml"
    source = load(file)
    extract = Extract()
    paths = {
        path: {verb: extract.copy(source["paths"][path][verb], file) for verb in verbs}
        for path, verbs in OPERATIONS.items()
    }
    models = dict(sorted(extract.schemas.items()))
    credit = (
        "An extract of github.com/digitalocean/openapi by DigitalOcean, under the Apache License 2.0. "
        "hack/generate/extract-digitalocean.py has removed the other operations and all descriptions."
    )
    info = {key: source["info"][key] for key in ("title", "version", "license", "contact")}
    openapi = {
        "openapi": source["openapi"],
        "info": {**info, "description": credit, "x-commit": commit},
        "paths": paths,
        "components": {"securitySchemes": {"bearer_auth": {"type": "http", "scheme": "bearer"}}, "schemas": models},
    }
    (DATA / "digitalocean-openapi.json").write_text(to_lines(openapi, 3) + "\n")
    methods, schemas = to_discovery(paths, models)
    discovery = {"source": credit, "revision": commit, "servicePath": "v2/", "methods": methods, "schemas": schemas}
    (DATA / "digitalocean-v2.json").write_text(to_lines(discovery, 2) + "\n")


if __name__ == "__main__":
    main()
