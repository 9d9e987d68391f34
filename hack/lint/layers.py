"""Checks which modules of our Rust crates import which. `RULES` says what must hold, and tests may import anything."""

import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]

#: The path of a module or an item from the root of its crate, such as `("allocator", "rules")`.
RustPath = tuple[str, ...]
#: The code of each module of a crate, without comments and tests.
Modules = dict[RustPath, str]


@dataclass(frozen=True)
class Layers:
    """Each layer of `parent` uses only itself and the layers before it, and its files form no circle."""

    parent: str
    layers: list[str]
    #: Only the last layer may use these crates.
    outer_crates: list[str]
    #: The imports of these modules do not count as parts of a circle.
    exempt: list[str] = field(default_factory=list)

    def errors(self, modules: Modules) -> Iterator[str]:
        imports: dict[str, set[str]] = {}
        for module, code in modules.items():
            if len(module) < 2 or module[0] != self.parent:
                continue
            name = "::".join(module)
            layer = module[1]
            if layer not in self.layers:
                yield f"{name} is in no layer"
                continue
            for crate in self.outer_crates:
                if layer != self.layers[-1] and re.search(rf"\b{crate}::", code):
                    yield f"{name} must not use {crate}"
            allowed = [(self.parent, other) for other in self.layers[: self.layers.index(layer) + 1]]
            for path in used_paths(module, code):
                if path[:2] in allowed:
                    imports.setdefault(name, set()).add("::".join(module_of(path, modules)))
                else:
                    yield f"{name} must not use {'::'.join(path)}"
        yield from circles(imports, self.exempt)


@dataclass(frozen=True)
class Below:
    """The modules in `lower` never import from `upper`."""

    upper: str
    lower: list[str]

    def errors(self, modules: Modules) -> Iterator[str]:
        yield from unknown_names([self.upper, *self.lower], modules)
        for module, code in modules.items():
            if module[0] not in self.lower:
                continue
            for path in used_paths(module, code):
                if path[0] == self.upper:
                    yield f"{'::'.join(module)} must not use {'::'.join(path)}; move that into a module below both"


@dataclass(frozen=True)
class NoCircle:
    """The modules at the top of the crate, each with all that it contains, do not import each other in a circle."""

    #: The imports of these modules do not count as parts of a circle.
    exempt: list[str]

    def errors(self, modules: Modules) -> Iterator[str]:
        yield from unknown_names(self.exempt, modules)
        imports: dict[str, set[str]] = {}
        for module, code in modules.items():
            imports.setdefault(module[0], set()).update(path[0] for path in used_paths(module, code))
        yield from circles(imports, self.exempt)


@dataclass(frozen=True)
class Order:
    """Each module at the top of the crate is in one of these parts, and uses only its own part and those before it."""

    parts: list[list[str]]

    def errors(self, modules: Modules) -> Iterator[str]:
        height = {name: index for index, part in enumerate(self.parts) for name in part}
        yield from unknown_names(list(height), modules)
        for module, code in modules.items():
            name = "::".join(module)
            if module[0] not in height:
                yield f"{name} is in no part; add it to the rule in hack/lint/layers.py"
                continue
            for path in used_paths(module, code):
                if height.get(path[0], 0) > height[module[0]]:
                    yield f"{name} must not use {'::'.join(path)}; move that into a module below both"


#: The folder of a crate's sources, and a rule for that crate.
RULES: list[tuple[str, Layers | Below | NoCircle | Order]] = [
    (
        "src",
        Order(
            [
                ["instance_facts", "placement", "references", "spec_hash"],
                ["abandoned_instances", "lease_api_client", "secret_access", "secret_cache", "secret_watch"],
                ["brakes", "echo", "metrics"],
                ["health"],
                ["proxy"],
                ["pool"],
                ["controllers", "gc", "provider_credentials_watch"],
                ["admin_api", "args"],
                ["app"],
                ["simulation"],
            ]
        ),
    ),
    (
        "apiserver/src",
        Layers(
            "allocator",
            layers=["model", "limits", "rules", "index", "engine", "handle"],
            outer_crates=["aggregated_api", "parking_lot", "tokio"],
            # It takes only the type `SiteKey` from `sites`.
            exempt=["allocator::limits::host_records"],
        ),
    ),
    # The handlers of requests use these modules. Only those that start the server may use the handlers.
    (
        "apiserver/src",
        Below(
            "resources",
            lower=[
                "access",
                "binding_log",
                "cluster",
                "controllers",
                "ended_leases",
                "metrics",
                "namespaces",
                "objects",
                "past_bindings",
                "proxy_traffic",
                "usage",
                "watches",
            ],
        ),
    ),
    # `error` and `existing` are no commands, and share a few types with the modules that use them.
    ("crates/kubectl-px/src", NoCircle(exempt=["error", "existing"])),
]


def read_modules(sources: Path) -> Modules:
    """Reads the modules of a crate. It leaves out the tests and the root of the crate, which may import everything."""
    modules = {}
    for file in sorted(sources.rglob("*.rs")):
        parts = file.relative_to(sources).with_suffix("").parts
        is_test = any(part in ("testing", "tests") or part.endswith("_tests") for part in parts)
        if is_test or parts[0] in ("bin", "lib", "main"):
            continue
        code = file.read_text(encoding="utf-8").split("#[cfg(test)]\nmod tests {")[0]
        module = tuple(part for part in parts if part != "mod")
        modules[module] = re.sub(r"(?m)^ *//.*", "", code)
    return modules


def used_paths(module: RustPath, code: str) -> Iterator[RustPath]:
    """Yields the paths into its own crate that the code of a module names."""
    for start in re.finditer(r"(?<![:\w])(?:crate|super|self)::", code):
        for written in expand_braces(code[start.start() :]):
            path = list(module)
            for part in written:
                if part == "crate":
                    path.clear()
                elif part == "super":
                    path.pop()
                elif part != "self":
                    path.append(part)
            if path:
                yield tuple(path)


def expand_braces(code: str) -> Iterator[RustPath]:
    """Reads the path at the start of the code. For `a::{b, c::d}`, this yields `a::b` and `a::c::d`.

    It stops at the first token outside of braces that does not continue the path. Inside braces, it skips `as NAME`.
    """
    path: RustPath = ()
    # For each open brace, the path before it, with which every entry in the braces begins.
    open_braces: list[RustPath] = []
    # Whether a name would continue the path, as it does after `::`, `{` and a comma.
    expects_name = True
    for match in re.finditer(r"\w+|::|\S", code):
        token = match[0]
        if token == "::":
            expects_name = True
        elif expects_name and token == "{":
            open_braces.append(path)
        elif expects_name and re.fullmatch(r"\w+|\*", token):
            path += (token,)
            expects_name = False
        elif not open_braces:
            break
        elif token in (",", "}"):
            # After a trailing comma or an inner pair of braces, there is no new path.
            if path != open_braces[-1]:
                yield path
            if token == "}":
                open_braces.pop()
            if not open_braces:
                return
            path = open_braces[-1]
            expects_name = True
    yield path


def module_of(path: RustPath, modules: Modules) -> RustPath:
    """Returns the module that contains the item with this path."""
    while path and path not in modules:
        path = path[:-1]
    return path


def unknown_names(names: list[str], modules: Modules) -> Iterator[str]:
    """Reports the names that are no modules. Otherwise a rule would silently stop guarding a module that is renamed."""
    for name in names:
        if (name,) not in modules:
            yield f"there is no module {name}; correct the rule in hack/lint/layers.py"


def circles(imports: dict[str, set[str]], exempt: list[str]) -> Iterator[str]:
    """Names one circle if there is any. `imports` has the modules that each module uses."""
    of_others = {module: sorted(used - {module}) for module, used in imports.items() if module not in exempt}
    try:
        TopologicalSorter(of_others).prepare()
    except CycleError as error:
        circle = " -> ".join(reversed(error.args[1]))
        yield f"these modules import each other in a circle: {circle}; move what they share into a module below them"


def main() -> None:
    errors = [
        f"error: {sources}: {error}"
        for sources, rule in RULES
        for error in rule.errors(read_modules(REPOSITORY / sources))
    ]
    sys.exit("\n".join(errors) or 0)


if __name__ == "__main__":
    main()
