"""Checks the imports of the allocator: the order of its layers, and that its files form no cycle."""

import re
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2] / "apiserver/src/allocator"
# Each uses only itself and those before it.
LAYERS = ["model", "limits", "rules", "index", "engine", "handle"]
# Only the last layer uses these.
OUTER_CRATES = re.compile(r"\b(aggregated_api|parking_lot|tokio)::")

Module = tuple[str, ...]


def read_modules() -> dict[Module, str]:
    """Returns the code of each module, without comments and tests."""
    modules = {}
    for file in sorted(ROOT.rglob("*.rs")):
        parts = file.relative_to(ROOT).with_suffix("").parts
        if parts[0] not in ("mod", "testing", "tests"):
            code = file.read_text(encoding="utf-8").split("#[cfg(test)]\nmod tests")[0]
            modules[tuple(part for part in parts if part != "mod")] = re.sub(r"(?m)^ *//.*", "", code)
    return modules


def used_paths(module: Module, code: str) -> Iterator[Module]:
    """Yields the paths into this crate, from its root."""
    for start, group in re.findall(r"\b((?:crate|super|self)(?:::\w+)*)::(\{[^;]*\}|\w+|\*)", code):
        for end in re.findall(r"\w+(?:::\w+)*|\*", group):
            path = ["allocator", *module]
            for part in f"{start}::{end}".split("::"):
                if part == "crate":
                    path.clear()
                elif part == "super":
                    path.pop()
                elif part != "self":
                    path.append(part)
            yield tuple(path)


def find_errors(modules: dict[Module, str]) -> Iterator[str]:
    imports: TopologicalSorter[str] = TopologicalSorter()
    for module, code in modules.items():
        name, layer = "::".join(module), module[0]
        if layer not in LAYERS:
            yield f"{name} is in no layer"
            continue
        if layer != LAYERS[-1] and (crate := OUTER_CRATES.search(code)):
            yield f"{name} must not use {crate[1]}"
        allowed = [("allocator", other) for other in LAYERS[: LAYERS.index(layer) + 1]]
        for path in used_paths(module, code):
            if path[:2] not in allowed:
                yield f"{name} must not use {'::'.join(path)}"
                continue
            used = path[1:]
            while used and used not in modules:
                used = used[:-1]
            if used != module:
                imports.add(name, "::".join(used))
    try:
        imports.prepare()
    except CycleError as cycle:
        yield f"import cycle: {' <- '.join(cycle.args[1])}"


if __name__ == "__main__":
    sys.exit("\n".join(f"error: allocator: {error}" for error in find_errors(read_modules())) or 0)
