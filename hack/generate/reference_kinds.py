"""Writes the reference page of each API kind from its OpenAPI schema, and the index of these pages.

The program `schemas` prints the schemas. It has `resources`, in the form of CustomResourceDefinitions, and the `bodies`
of the subresources of a lease.
"""

import json
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

from reference_common import NOTICE, prose, run, table
from reference_examples import EXAMPLES

# The keywords of a schema for a lower and an upper limit, and the unit of both.
LIMITS = [
    ("minimum", "maximum", ""),
    ("minLength", "maxLength", " characters"),
    ("minItems", "maxItems", " items"),
    ("minProperties", "maxProperties", " keys"),
]

Schema = dict[str, Any]


def type_of(schema: Schema) -> str:
    if schema.get("x-kubernetes-int-or-string"):
        return "integer or string"
    if "items" in schema:
        return f"list of {type_of(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map of {type_of(schema['additionalProperties'])}"
    return "time" if schema.get("format") == "date-time" else str(schema.get("type", "any"))


def describe_range(low: int | None, high: int | None, unit: str) -> str | None:
    """Returns a sentence for a lower and an upper limit, or None if they say nothing, as in "at least 0"."""
    if high is not None:
        if low is None:
            return f"At most {high}{unit}."
        if low == high:
            return f"Exactly {low}{unit}."
        return f"From {low} to {high}{unit}."
    if not low:
        return None
    if unit and low == 1:
        return "Not empty."
    return f"At least {low}{unit}."


def limits_of(schema: Schema) -> Iterator[str]:
    """Yields a sentence for each limit that a schema sets for its value."""
    values = [f"`{value}`" for value in schema.get("enum", []) if value is not None]
    if values:
        yield f"One of {', '.join(values)}."
    for low_key, high_key, unit in LIMITS:
        low = int(schema[low_key]) if low_key in schema else None
        high = int(schema[high_key]) if high_key in schema else None
        text = describe_range(low, high, unit)
        if text:
            yield text
    if "pattern" in schema:
        yield f"Matches `{schema['pattern']}`."
    if "items" in schema:
        item_limits = list(limits_of(schema["items"]))
        if item_limits:
            yield "Each item: " + " ".join(item_limits)


def validation_rules(schema: Schema, path: str = "") -> Iterator[str]:
    """A list item for each rule of this schema and of those inside it."""
    for rule in schema.get("x-kubernetes-validations", []):
        message = prose(rule["message"]).removesuffix(".") if "message" in rule else f"`{rule['rule']}`"
        yield f"- In `{path}`, {message}." if path else f"- In the whole object, {message}."
    if "items" in schema:
        yield from validation_rules(schema["items"], f"{path}[]")
    for name, field in sorted(schema.get("properties", {}).items()):
        yield from validation_rules(field, f"{path}.{name}".removeprefix("."))


def field_rows(schema: Schema, path: str = "") -> Iterator[list[str]]:
    """Yields a row with the path, type, default and meaning of each field in a schema, at any depth."""
    if "items" in schema:
        yield from field_rows(schema["items"], f"{path}[]")
    if isinstance(schema.get("additionalProperties"), dict):
        yield from field_rows(schema["additionalProperties"], f"{path}.KEY")
    for name, field in sorted(schema.get("properties", {}).items()):
        if not path and name in ("apiVersion", "kind", "metadata"):
            continue
        default = "required" if name in schema.get("required", []) else ""
        # The fields of an object show its default.
        if field.get("default") is not None and "properties" not in field:
            default = f"`{json.dumps(field['default'])}`"
        meaning = " ".join([prose(field.get("description", "")), *limits_of(field)]).strip()
        inner = f"{path}.{name}".removeprefix(".")
        yield [f"`{inner}`", type_of(field), default, meaning]
        # All conditions have the same standard fields, so these are not repeated on each page.
        if name != "conditions":
            yield from field_rows(field, inner)


def first_with_same_status(kind: str, schemas: dict[str, Schema]) -> str:
    """Returns the first kind whose status has the same schema as that of `kind`, which is usually `kind` itself."""
    status = schemas[kind]["properties"].get("status")
    return next(other for other, schema in schemas.items() if schema["properties"].get("status") == status)


def kind_page(kind: str, about: str, schemas: dict[str, Schema]) -> str:
    """Returns the page of one kind. `about` is a sentence that says where the API has it."""
    schema = schemas[kind]
    if kind not in EXAMPLES:
        sys.exit(f"{kind} has no example: add one to hack/generate/reference_examples.py")
    example, guide = EXAMPLES[kind]
    parts = [
        f"# {kind}",
        NOTICE,
        prose(schema["description"]),
        example,
        f"{about} See also [the guide](../../{guide}).",
    ]
    # Each field at the top, such as `spec`, gets a section. A row begins with the path of its field, in backticks.
    for section, rows in groupby(field_rows(schema), key=lambda row: row[0].strip("`").partition(".")[0]):
        owner = first_with_same_status(kind, schemas) if section == "status" else kind
        if owner == kind:
            text = table(["field", "type", "default", "meaning"], list(rows))
        else:
            text = f"It has the same fields as [that of a {owner}]({owner.lower()}.md#status)."
        parts += [f"## {section}", text]
    rules = list(validation_rules(schema))
    if rules:
        parts += ["## Validation", "An object is refused if it breaks one of these rules:", "\n".join(rules)]
    return "\n\n".join(parts) + "\n"


def kind_pages(programs: Path) -> Iterator[tuple[str, str]]:
    """The path and the text of the page of each kind, and of their index."""
    schemas = json.loads(run(programs / "schemas"))
    kinds = {}
    for resource in (definition["spec"] for definition in schemas["resources"]):
        (version,) = resource["versions"]
        names = " or ".join(
            f"`{name}`" for name in [resource["names"]["plural"], *resource["names"].get("shortNames", [])]
        )
        scope = "namespaced" if resource["scope"] == "Namespaced" else "cluster-wide"
        about = f"This kind of `{resource['group']}/{version['name']}` is {scope}, and kubectl calls it {names}."
        kinds[resource["names"]["kind"]] = (about, version["schema"]["openAPIV3Schema"])
    for body in schemas["bodies"]:
        kinds[body["title"]] = ("This is the body of a subresource of [ProxyLease](proxylease.md).", body)
    index = [
        "# Fields",
        NOTICE,
        "Each kind has a page with an example and all its fields. A field is required only if its parent is set.\n"
        "[Conditions and events](conditions.md) explains the reasons in `conditions`.",
    ]
    schemas_by_kind = {kind: schema for kind, (_, schema) in kinds.items()}
    for kind, (about, schema) in kinds.items():
        path = f"kinds/{kind.lower()}.md"
        index += [f"## {kind}", f"{prose(schema['description'])} See [its example and fields]({path})."]
        yield path, kind_page(kind, about, schemas_by_kind)
    yield "fields.md", "\n\n".join(index) + "\n"
