"""Fails if a new type of the public crates cannot grow, or if a released one has grown in a way that breaks programs.

It compiles nothing, and relies on the layout of rustfmt. It sees neither the types of fields nor what macros generate.
Each line of rust-types.txt has a released type, its `Kind` and its members. RECORD_RELEASE=1 adds today's types.
"""

import os
import re
import sys
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
CRATES = ["aggregated-api", "crawl-api", "lease-client"]

# These have a Default, but the manual of a release builds them without it.
WRITTEN_IN_FULL = {"PoolRef"}
# These have no constructor, but only the servers write them, so programs get them from serde.
WRITTEN_BY_SERVERS = {
    "ForecastResult",
    "InstanceFailure",
    "InstanceView",
    "LastDecision",
    "LeaseCredentialsStatus",
    "LeaseRenewalStatus",
    "ProbeView",
    "ProviderView",
    "ProvidersView",
    "ProxyView",
    "ScalingHold",
    "StageResult",
    "Termination",
}

COMMENT_OR_TEXT = re.compile(r"""//[^\n]*|\br(#*)".*?"\1|'\\?"'|"(?:\\.|[^"\\])*["]""", re.DOTALL)
DECLARATION = re.compile(
    r"^(?P<indent> *)pub (?P<keyword>struct|enum|trait) (?P<name>\w+)[^{;]*?"
    r"(?P<body>;|\([^{]*?\);|\{\}|\{.*?\n(?P=indent)\})",
    re.DOTALL | re.MULTILINE,
)


class Kind(StrEnum):
    OPEN = "open"  # It is non_exhaustive or has a private field, so it can get any member.
    DEFAULTED = "defaulted"  # Programs end its literals with `..`, so it can get public fields.
    FIXED = "fixed"  # Programs write all its fields.
    EXHAUSTIVE = "exhaustive"  # It is an enum for which the compiler asks for no `_` arm.
    TRAIT = "trait"  # Its members are the items without a default.


class Shape(NamedTuple):
    kind: Kind
    members: set[str]
    needs_constructor: bool = False


def split_members(body: str) -> list[str]:
    """Splits the text inside a pair of brackets at its own commas."""
    parts, depth = [""], 0
    for character in body.rstrip(";")[1:-1].replace("->", ""):
        depth += (character in "([{<") - (character in ")]}>")
        if character == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts if part.strip()]


def find_fields(body: str) -> dict[str, bool]:
    """Returns the name or the position of each field, and whether it is marked `pub`."""
    return {
        str(position) if body.startswith("(") else re.findall(r"(\w+):", text)[0]: text.startswith("pub ")
        for position, text in enumerate(split_members(body))
    }


def describe_variant(text: str) -> str:
    """The fields count as part of the name, because a program that builds the variant writes all of them."""
    is_open, name, body = re.findall(r"(#\[non_exhaustive\]\s*)?(\w+)\s*([({].*)?", text, re.DOTALL)[0]
    fields = ".." if is_open else ",".join(sorted(find_fields(body)))
    return f"{name}({fields})" if fields else name


def has_constructor(name: str, code: str) -> bool:
    blocks = re.findall(rf"^impl(?:<[^\n]*>)? {name}\b(.*?)^\}}", code, re.DOTALL | re.MULTILINE)
    signatures = re.findall(r"pub (?:const )?fn ([^{]*-> (?:Result<)?Self)\b", "".join(blocks))
    has_default = re.search(rf"\bDefault for {name}\b", code) is not None
    return has_default or any(not re.search(r"\bself\b", signature) for signature in signatures)


def parse(source: str) -> Iterator[tuple[str, Shape]]:
    code = COMMENT_OR_TEXT.sub("", source)
    for found in DECLARATION.finditer(code):
        name, attributes = found["name"], re.split(r"[;}]", code[: found.start()])[-1]
        body = re.sub(r"#\[(?!non_exhaustive)(?:[^\[\]]|\[[^\]]*\])*\]", "", found["body"])
        is_open = "#[non_exhaustive]" in attributes
        if found["keyword"] == "trait":
            required = re.findall(r"(?:fn|type|const) (\w+)[^{]*?;$", body, re.MULTILINE)
            yield name, Shape(Kind.TRAIT, set(required))
        elif found["keyword"] == "enum":
            variants = {describe_variant(text) for text in split_members(body) if "$" not in text}
            yield name, Shape(Kind.OPEN if is_open else Kind.EXHAUSTIVE, variants)
        else:
            fields = find_fields(body)
            public = {field for field, is_public in fields.items() if is_public}
            has_base = "Default" in attributes or has_constructor(name, code) or name in WRITTEN_BY_SERVERS
            if not all(fields.values()):
                yield name, Shape(Kind.OPEN, public)
            elif is_open:
                yield name, Shape(Kind.OPEN, public, needs_constructor=not has_base)
            elif has_base and body.startswith("{") and name not in WRITTEN_IN_FULL:
                yield name, Shape(Kind.DEFAULTED, public)
            else:
                yield name, Shape(Kind.FIXED, public)


def read_types(repository: Path) -> dict[str, Shape]:
    """Names each type after the public module around it, so that it can move between private modules."""
    types = {}
    for crate in CRATES:
        root = repository / "crates" / crate / "src"
        modules: dict[str, list[Path]] = {}
        for file in sorted(root.rglob("*.rs")):
            modules.setdefault(find_public_module(root, file), []).append(file)
        for module, files in modules.items():
            for name, shape in parse("".join(file.read_text("utf-8") for file in files)):
                types[f"{crate.replace('-', '_')}{module}::{name}"] = shape
    return types


def find_public_module(root: Path, file: Path) -> str:
    path, folder, parent = "", root, root / "lib.rs"
    for name in file.relative_to(root).with_suffix("").parts:
        if f"pub mod {name};" not in parent.read_text("utf-8"):
            break
        path, folder = f"{path}::{name}", folder / name
        parent = folder / "mod.rs" if (folder / "mod.rs").exists() else folder.with_suffix(".rs")
    return path


def find_problems(name: str, old: Shape | None, new: Shape, upgrade_page: str) -> Iterator[str]:
    if old is None:
        if new.kind not in (Kind.OPEN, Kind.TRAIT):
            yield "is new and cannot grow: give it #[non_exhaustive]"
        if new.needs_constructor:
            yield "is new and programs cannot build it: give it Default or a constructor"
        return
    if new.kind == Kind.OPEN and old.kind != Kind.OPEN:
        yield "was released without #[non_exhaustive] and without private fields: remove them"
    if (old.kind, new.kind) == (Kind.DEFAULTED, Kind.FIXED):
        yield "has lost its Default or its constructor: restore it"
    if old.kind != Kind.TRAIT:
        yield from (f"has lost or changed {member}: restore it" for member in sorted(old.members - new.members))
    for member in sorted(new.members - old.members):
        variant = f"`{name}::{member.partition('(')[0]}`"
        if old.kind == Kind.FIXED:
            yield f"cannot get the field {member}, because programs write all its fields: put it into another type"
        elif old.kind == Kind.TRAIT:
            yield f"has the new item {member}: give it a default"
        elif old.kind == Kind.EXHAUSTIVE and variant not in upgrade_page:
            yield f"has a new variant, which breaks a match without `_`: name {variant} in docs/operate/upgrade.md"


def main() -> None:
    record = HERE / "rust-types.txt"
    rows = map(str.split, record.read_text("utf-8").splitlines())
    released = {path: Shape(Kind(kind), set(members)) for path, kind, *members in rows}
    current = read_types(REPOSITORY)
    upgrade_page = (REPOSITORY / "docs/operate/upgrade.md").read_text("utf-8")
    problems = [f"{path} is gone from its module: restore it" for path in released if path not in current]
    lines = []
    for path, shape in sorted(current.items()):
        name, old = path.rpartition("::")[2], released.get(path)
        problems += [f"{path} {problem}" for problem in find_problems(name, old, shape, upgrade_page)]
        # A fixed struct stays fixed when it gets a constructor, because older programs do not call that.
        kind = Kind.FIXED if old and old.kind == Kind.FIXED else shape.kind
        lines.append(" ".join([path, kind, *sorted(shape.members)]) + "\n")
    if problems:
        sys.exit("\n  ".join(['These types break the rules of "Compatibility" in CONTRIBUTING.md:', *problems]))
    if os.environ.get("RECORD_RELEASE") == "1":
        record.write_text("".join(lines), "utf-8")


if __name__ == "__main__":
    main()
