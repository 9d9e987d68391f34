"""Fails if a name that was released is gone. The lists beside this file have a name on each line.

Usage: check.py chart-values | metrics | npm | programs | python | flags FOLDER_OF_PROGRAMS | lease-api OPENAPI_FILE

With RECORD_RELEASE=1, today's names are added to the list. None is ever removed.
"""

import hashlib
import importlib
import inspect
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
PROGRAMS = ["proxy-operator", "lease-apiserver", "mock-cloud", "kubectl-px", "kubectl-create-lease"]


def run(folder: str, program: str, *args: str) -> str:
    done = subprocess.run([Path(folder) / program, *args], env={}, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def flags_of(folder: str, program: str, *subcommand: str) -> Iterator[str]:
    text = run(folder, program, *subcommand, "-h")
    options = re.findall(r"^  (?:(-\w), |    )(--[\w-]+)", text, re.MULTILINE)
    names = [name for option in options for name in option if name]
    names += [f"${name}" for name in re.findall(r"\[env:\s+(\w+)", text)]
    if program.startswith("kubectl"):  # Their help leaves out the global flags.
        names += re.findall(r"^--[\w-]+", run(folder, program, "__complete", *subcommand, "--"), re.MULTILINE)
    yield from (" ".join([program, *subcommand, name]) for name in names)
    commands = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
    for command in re.findall(r"^  (?!help\b)([\w-]+)", commands, re.MULTILINE):
        yield from flags_of(folder, program, *subcommand, command)
    for alias in re.findall(r"\[alias:\s+(\w+)", commands):
        yield " ".join([program, *subcommand, alias, "--help"])


def flags(folder: str) -> Iterator[str]:
    for program in PROGRAMS:
        yield from flags_of(folder, program)


def is_hidden_flag(folder: str, line: str) -> bool:
    """A flag that the help does not show may still work, for example as an alias."""
    if "$" in line:
        return False
    # The flag may take the first --help as its value.
    text = run(folder, *line.split(), "--help", "--help")
    return not re.match(r"error: (unexpected argument|unrecognized subcommand)", text)


def fields(path: str, schema: Any, document: Any) -> Iterator[str]:
    """The fields of a JSON schema, their types, and the values of enums."""
    if not isinstance(schema, dict):
        return
    yield path
    if "$ref" in schema and "io.k8s." not in schema["$ref"]:
        target = document
        for key in schema["$ref"].split("/")[1:]:
            target = target[key]
        yield from fields(path, target, document)
    types = schema.get("type", [])
    yield from (f"{path}: {name}" for name in ([types] if isinstance(types, str) else types))
    yield from (f"{path} = {json.dumps(value)}" for value in schema.get("enum", []))
    for name, child in schema.get("properties", {}).items():
        yield from fields(f"{path}.{name}", child, document)
    for keyword in ["items", "additionalProperties"]:
        yield from fields(f"{path}[]", schema.get(keyword), document)
    for keyword in ["allOf", "anyOf", "oneOf"]:
        for variant in schema.get(keyword, []):
            yield from fields(path, variant, document)


def chart_values() -> Iterator[str]:
    schema = json.loads((REPOSITORY / "charts/proxy-operator/values.schema.json").read_bytes())
    return fields("Values", schema, schema)


def lease_api(openapi_file: str) -> Iterator[str]:
    document = json.loads(Path(openapi_file).read_bytes())
    for path, operations in document["paths"].items():
        yield from (f"{path} {method.upper()}" for method in operations if method != "parameters")
    for name, schema in document["components"]["schemas"].items():
        if not name.startswith("io.k8s.") and not name.endswith("List") and "kind" in schema.get("properties", {}):
            yield from fields(name.rpartition(".")[2], schema, document)


def metrics() -> Iterator[str]:
    """The installation test compares the page with the servers, but not its first table: for that, the code counts."""
    files = [*REPOSITORY.glob("src/**/*.rs"), *REPOSITORY.glob("apiserver/src/**/*.rs")]
    code = "".join(file.read_text("utf-8") for file in files)
    section = None
    for line in (REPOSITORY / "docs/reference/metrics.md").read_text("utf-8").splitlines():
        if line.startswith("## "):
            section = line.removeprefix("## ")
        row = re.match(r"\| `(\w+)` \| (\w+) \|([^|]*)\|", line)
        if row and (section or f'"{row[1]}"' in code):
            server = section or ("lease-apiserver" if row[1].startswith("lease_apiserver_") else "proxy-operator")
            yield f"{server} {row[1]}: {row[2]}"
            yield from (f"{server} {row[1]}{{{label}}}" for label in re.findall(r"\w+", row[3]))


def parameters(path: str, function: Any) -> Iterator[str]:
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return
    yield f"{path} is {'async' if inspect.iscoroutinefunction(function) else 'sync'}"
    found = [parameter for name, parameter in inspect.signature(function).parameters.items() if name != "self"]
    for position, parameter in enumerate(found, 1):
        if parameter.name.startswith("_") or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        yield f"{path}({parameter.name})"
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{path}({parameter.name}) is argument {position}"
        if parameter.default is not parameter.empty:
            yield f"{path}({parameter.name}) is optional"


def members(path: str, value: Any) -> Iterator[str]:
    yield path
    yield from parameters(path, value.__init__ if inspect.isclass(value) else value)
    for base in getattr(value, "__mro__", []):
        if base is not value and issubclass(base, Exception):
            yield f"{path} is a {base.__name__}"
        if not base.__module__.startswith("crawl_leases"):
            continue
        assigned = re.findall(r"self\.(\w+)(?::.*)? = ", inspect.getsource(base))
        for name in [*vars(base), *inspect.get_annotations(base), *assigned]:
            if not name.startswith("_") or name in ("__enter__", "__aenter__"):
                yield f"{path}.{name}"
                yield from parameters(f"{path}.{name}", getattr(value, name, None))


def python() -> Iterator[str]:
    package = REPOSITORY / "clients/python/src/crawl_leases"
    sys.path.insert(0, str(package.parent))
    for name in ["crawl_leases", *(f"crawl_leases.{file.stem}" for file in package.glob("[a-z]*.py"))]:
        module = importlib.import_module(name)
        for key, value in vars(module).items():
            is_defined_here = getattr(value, "__module__", None) == name
            is_constant = key.isupper() and type(value) in (str, int, float)
            is_public = key in getattr(module, "__all__", []) or is_defined_here or is_constant
            if is_public and not key.startswith("_") and len(key) > 1:
                yield from members(f"{name}.{key}", value)
    for file in package.rglob("*.py"):
        yield from re.findall(r'"(CRAWL_LEASES_\w+)"', file.read_text("utf-8"))


def typescript_exports(file: Path) -> Iterator[tuple[str, list[str]]]:
    """The names that a module exports, each with its members. This relies on the layout of the formatter."""
    text = re.sub(r"/\*.*?\*/", "", file.read_text("utf-8"), flags=re.DOTALL)
    for names, module in re.findall(r'^export (?:type )?\{([^}]*)\} from "(.*)\.js"', text, re.MULTILINE):
        declared = dict(typescript_exports(file.parent / f"{module}.ts"))
        yield from ((name, declared[name]) for name in re.findall(r"\b(?!type\b)\w+", names))
    for name in re.findall(r"^export (?:async function|function|const|type) (\w+)", text, re.MULTILINE):
        yield name, []
    for name, body in re.findall(r"^export (?:interface|class) (\w+)(.*?)^\}", text, re.MULTILINE | re.DOTALL):
        members = re.findall(r"^(?:  (?:async )?|  +readonly )(\w+)(\??)[:(]", body, re.MULTILINE)
        yield name, [*(member for member, _ in members), *(f"{member} is optional" for member, mark in members if mark)]


def npm() -> Iterator[str]:
    """Reads the source, so that this needs no npm. The package also passes on the forwarder's error reasons."""
    package = REPOSITORY / "clients/js"
    for path, file in json.loads((package / "package.json").read_bytes())["exports"].items():
        module = "crawl-leases" + path.removeprefix(".")
        for name, members in typescript_exports(package / f"src/{Path(file).stem}.ts"):
            yield f"{module} {name}"
            yield from (f"{module} {name}.{member}" for member in members)
    code = "".join(file.read_text("utf-8") for file in package.glob("src/**/*.ts"))
    reasons = re.findall(r'new LeaseError\(\s*"(\w+)"', code)
    refusals = (REPOSITORY / "crates/forwarder/src/refusal.rs").read_text("utf-8")
    reasons += re.findall(r'^    (\w+): [A-Z_]+, "', refusals, re.MULTILINE)
    yield from (f"error reason {reason}" for reason in reasons)


def programs() -> Iterator[str]:
    """The files in the folders of the releases, with their checksums. So a file that is edited counts as gone."""
    for file in HERE.glob("[0-9]*/**/*"):
        if file.is_file() and file.suffix != ".pyc":
            yield f"{file.relative_to(HERE)} {hashlib.sha256(file.read_bytes()).hexdigest()}"


def main(name: str, *args: str) -> None:
    lists = {
        "chart-values": chart_values,
        "flags": flags,
        "lease-api": lease_api,
        "metrics": metrics,
        "npm": npm,
        "programs": programs,
        "python": python,
    }
    current = set(lists[name](*args))
    file = HERE / f"{name}.txt"
    released = set(file.read_text("utf-8").splitlines())
    gone = [line for line in sorted(released - current) if not (name == "flags" and is_hidden_flag(*args, line))]
    if gone:
        sys.exit("\n  ".join(['These were released and must stay, see "Compatibility" in CONTRIBUTING.md:', *gone]))
    if os.environ.get("RECORD_RELEASE") == "1":
        file.write_text("".join(f"{line}\n" for line in sorted(released | current)), "utf-8")
    elif name == "programs" and (new := sorted(current - released)):
        sys.exit("\n  ".join(["These programs are not recorded yet. Run the test with RECORD_RELEASE=1:", *new]))


if __name__ == "__main__":
    main(*sys.argv[1:])
