#!/usr/bin/env python3
"""Prints the names that the guides show and the code has. A release stores them in tests/released/last/names.txt.

Each line has an owner, such as a command or a class, and some of its names. The flags, fields and metrics of the code
are read from the generated pages, which other tests keep current. The fields of CRDs have their own record.
"""

import importlib
import inspect
import json
import re
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

REPOSITORY = Path(__file__).resolve().parents[2]
REFERENCE = REPOSITORY / "docs/reference"
PYTHON_PACKAGE = REPOSITORY / "clients/python/src/crawl_leases"
NPM_PACKAGE = REPOSITORY / "clients/js"
GUIDE_FOLDERS = ["crawlers", "fleet", "leases", "operate", "providers", "scale", "sites", "start"]
LINE_WIDTH = 120


class Name(NamedTuple):
    owner: str
    text: str


def flags() -> Iterator[Name]:
    for section in re.split(r"^##+ ", (REFERENCE / "flags.md").read_text(), flags=re.MULTILINE)[1:]:
        command = section.partition("\n")[0]
        if command.startswith("kubectl px "):
            yield Name(*command.rsplit(" ", 1))
        for flag in re.findall(r"^\| `(?:-\w, )?(--[\w-]+)", section, re.MULTILINE):
            yield Name(command, flag)


def lease_api_fields() -> Iterator[Name]:
    crds = "".join(file.read_text() for file in REPOSITORY.glob("config/crd/*.yaml"))
    for file in REFERENCE.glob("kinds/*.md"):
        page = file.read_text()
        kind = page.split()[1]
        if f"kind: {kind}\n" not in crds:
            for field in re.findall(r"^\| `((?:spec|status)\.[^`]+)`", page, re.MULTILINE):
                yield Name(kind, field)


def metrics() -> Iterator[Name]:
    for metric in re.findall(r"^\| `(\w+)`", (REFERENCE / "metrics.md").read_text(), re.MULTILINE):
        yield Name("metrics", metric)


def labels_and_annotations() -> Iterator[Name]:
    source = (REPOSITORY / "crates/crawl-api/src/names.rs").read_text()
    for key in re.findall(r'"(\w+\.example\.com/[\w-]+)"', source):
        yield Name("labels and annotations", key)


def chart_values(schema: dict[str, Any], prefix: str = "") -> Iterator[Name]:
    for key, child in schema.get("properties", {}).items():
        if "properties" in child:
            yield from chart_values(child, f"{prefix}{key}.")
        else:
            yield Name("chart values", prefix + key)


def python_members(value: object) -> Iterator[str]:
    """The parameters of a function. For a class, those of its constructor, and its attributes.

    They are written as in code, `parameter=` and `.attribute`.
    """
    if inspect.isfunction(value):
        yield from (f"{parameter}=" for parameter in inspect.signature(value).parameters if parameter != "self")
    for base in getattr(value, "__mro__", []):
        if base.__module__.startswith(PYTHON_PACKAGE.name):
            yield from python_members(vars(base).get("__init__"))
            assigned = re.findall(r"self\.(\w+)(?::.*)? = ", inspect.getsource(base))
            attributes = [*vars(base), *inspect.get_annotations(base), *assigned]
            yield from (f".{attribute}" for attribute in attributes if not attribute.startswith("_"))


def python_names() -> Iterator[Name]:
    sys.path.insert(0, str(PYTHON_PACKAGE.parent))
    submodules = [f"{PYTHON_PACKAGE.name}.{file.stem}" for file in PYTHON_PACKAGE.glob("[a-z]*.py")]
    for module in map(importlib.import_module, [PYTHON_PACKAGE.name, *submodules]):
        for key, value in vars(module).items():
            is_defined_here = getattr(value, "__module__", None) == module.__name__
            if key in getattr(module, "__all__", []) or (is_defined_here and not key.startswith("_")):
                yield Name(module.__name__, key)
                yield from (Name(f"{module.__name__}.{key}", member) for member in python_members(value))
    options = importlib.import_module("crawl_leases.requests").Options
    yield from (Name("options of the adapters", f"{option}=") for option in options.__annotations__)
    for file in PYTHON_PACKAGE.rglob("*.py"):
        for key in re.findall(r'"(CRAWL_LEASES_\w+|lease_\w+)"', file.read_text()):
            yield Name("settings and meta keys", key)


def typescript_exports(file: Path) -> Iterator[tuple[str, list[str]]]:
    """The names that a module exports, each with its members. This relies on the layout of the formatter."""
    text = re.sub(r"/\*.*?\*/", "", file.read_text(), flags=re.DOTALL)
    for names, module in re.findall(r'^export (?:type )?\{([^}]*)\} from "(.*)\.js"', text, re.MULTILINE):
        declared = dict(typescript_exports(file.parent / f"{module}.ts"))
        yield from ((name, declared[name]) for name in re.findall(r"\b(?!type\b)\w+", names))
    for name in re.findall(r"^export (?:async function|function|const|type) (\w+)", text, re.MULTILINE):
        yield name, []
    for name, body in re.findall(r"^export (?:interface|class) (\w+)(.*?)^\}", text, re.MULTILINE | re.DOTALL):
        yield name, re.findall(r"^(?:  (?:async )?|  +readonly )(?!constructor)(\w+)\??[:(]", body, re.MULTILINE)


def npm_names() -> Iterator[Name]:
    for path, file in json.loads((NPM_PACKAGE / "package.json").read_text())["exports"].items():
        module = "crawl-leases" + path.removeprefix(".")
        for name, members in typescript_exports(NPM_PACKAGE / f"src/{Path(file).stem}.ts"):
            yield Name(module, name)
            owner = "npm options" if name.endswith("Options") else f"{module} {name}"
            yield from (Name(owner, member) for member in members)


def defined_names() -> set[Name]:
    schema = json.loads((REPOSITORY / "charts/proxy-operator/values.schema.json").read_text())
    sources = [flags(), lease_api_fields(), metrics(), labels_and_annotations(), chart_values(schema)]
    return {name for source in [*sources, python_names(), npm_names()] for name in source}


def guides() -> list[str]:
    pages = [page for folder in GUIDE_FOLDERS for page in REPOSITORY.glob(f"docs/{folder}/*.md")]
    pages += [REPOSITORY / "README.md", *REPOSITORY.glob("clients/*/README.md")]
    pages += [REFERENCE / "client-options.md", REFERENCE / "protocol.md"]
    return [page.read_text() for page in pages if page.name != "upgrade.md"]


def words(text: str) -> list[str]:
    return re.findall(r"[\w-]+", text)


def terms(code: str) -> set[str]:
    """The words, attributes and parameters in a piece of code. A word that stands alone may be any of these."""
    found = words(code)
    if len(found) == 1:
        return {found[0], f".{found[0]}", f"{found[0]}="}
    return {*found, *re.findall(r"\.\w+", code), *re.findall(r"\w+=", code)}


def shown_names() -> set[Name]:
    """A page shows a name if one piece of its code has all of the name's words.

    The page must also mention the owner, if the name is a member in Python or if several owners have such a name.
    """
    names = defined_names()
    owner_counts = Counter(name.text for name in names)
    shown = set()
    for page in guides():
        page_words = set(words(page))
        pieces = [terms(code) for code in re.findall(r"```.*?```|`[^`]+`", page, re.DOTALL)]
        for name in names:
            is_member = name.text.startswith(".") or name.text.endswith("=")
            needs_owner = is_member or owner_counts[name.text] > 1
            if needs_owner and words(name.owner)[-1] not in page_words:
                continue
            wanted = {name.text} if is_member else set(words(name.text))
            if any(wanted <= piece for piece in pieces):
                shown.add(name)
    return shown


def format_names(names: set[Name]) -> str:
    texts = defaultdict(list)
    for name in sorted(names):
        texts[name.owner].append(name.text)
    return "".join(
        f"{owner}: {line}\n"
        for owner in texts
        for line in textwrap.wrap(" ".join(texts[owner]), LINE_WIDTH - len(owner), break_on_hyphens=False)
    )


def parse_names(text: str) -> set[Name]:
    lines = [line.split(": ") for line in text.splitlines()]
    return {Name(owner, name) for owner, names in lines for name in names.split()}


if __name__ == "__main__":
    print(format_names(shown_names()), end="")
