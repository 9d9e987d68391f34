"""Reads and merges kubeconfig files. Errors name the field and never quote the file, which has tokens and keys.

We do not use the package `kubernetes` for this. Its version 37 ignores impersonation, so a crawler would get more
rights than kubectl has with the same file.
"""

import base64
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import yaml

from ..errors import ConfigurationError

T = TypeVar("T")
TYPE_NAMES: dict[type, str] = {str: "a string", bool: "true or false", list: "a list", dict: "a mapping"}


@dataclass(frozen=True)
class Section:
    """A mapping in a kubeconfig. As in kubectl, a missing field is the same as an empty one."""

    file: Path
    #: The path to this mapping for error messages, such as `users[admin].exec.`.
    prefix: str
    values: dict[str, Any] = field(repr=False)

    def error(self, key: str, problem: str) -> ConfigurationError:
        return ConfigurationError(f"kubeconfig {self.file}: {self.prefix}{key} {problem}")

    def get(self, key: str, kind: type[T]) -> T:
        value = self.values.get(key)
        if value is None:
            return kind()
        if not isinstance(value, kind):
            raise self.error(key, f"must be {TYPE_NAMES[kind]}")
        return value

    def items(self, key: str, kind: type[T]) -> list[T]:
        items = self.get(key, list)
        if not all(isinstance(item, kind) for item in items):
            raise self.error(key, f"must have {TYPE_NAMES[kind]} in each item")
        return items

    def section(self, key: str) -> "Section":
        return Section(self.file, f"{self.prefix}{key}.", self.get(key, dict))

    def sections(self, key: str) -> list["Section"]:
        return [Section(self.file, f"{self.prefix}{key}[].", item) for item in self.items(key, dict)]

    def path(self, key: str) -> Path | None:
        """Reads a field that names a file. Paths are relative to the kubeconfig."""
        text = self.get(key, str)
        return self.file.parent / text if text else None

    def data(self, key: str) -> bytes:
        """Reads `KEY-data` or the file of `KEY`."""
        path = self.path(key)
        text = self.get(f"{key}-data", str)
        if path and text:
            raise self.error(key, f"and {key}-data exclude each other: remove one")
        try:
            return path.read_bytes() if path else base64.b64decode("".join(text.split()), validate=True)
        except OSError as error:
            raise self.error(key, f"must name a readable file: {error.strerror}") from None
        except ValueError:
            raise self.error(f"{key}-data", "must be base64") from None


class Kubeconfig:
    """Several files that are read as one. The first file that defines a name counts."""

    def __init__(self, paths: list[Path]) -> None:
        self._files = [_read(path.absolute()) for path in paths if exists(path)]
        self.current_context = next(filter(None, (file.get("current-context", str) for file in self._files)), "")

    def entry(self, kind: str, name: str) -> Section:
        """Returns the context, cluster or user with this name. `kind` is one of those three words."""
        for file in self._files:
            found = [item for item in file.sections(f"{kind}s") if item.get("name", str) == name]
            if len(found) > 1:
                raise file.error(f"{kind}s", f"has the name {name!r} twice: remove one")
            if found:
                return Section(file.file, f"{kind}s[{name}].", found[0].get(kind, dict))
        raise ConfigurationError(f"the kubeconfig has no {kind} {name!r}")


def exists(path: Path) -> bool:
    """A kubeconfig in a folder that we may not enter counts as existing, so that reading it names the problem."""
    try:
        path.stat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return True


def _read(path: Path) -> Section:
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigurationError(f"kubeconfig {path} cannot be read: {error.strerror}") from None
    config = _parse(path, content)
    if not isinstance(config, dict | None):
        raise ConfigurationError(f"{path} is not a kubeconfig")
    file = Section(path, "", config or {})
    for key, expected in (("kind", "Config"), ("apiVersion", "v1")):
        if file.get(key, str) not in ("", expected):
            raise file.error(key, f"must be {expected}")
    return file


def _parse(path: Path, content: bytes) -> Any:
    """Returns the first document, as kubectl does. PyYAML's own errors would quote the file."""
    try:
        return next(yaml.safe_load_all(content), None)
    except yaml.reader.ReaderError as error:
        line = content.count(b"\n", 0, error.position) + 1
        problem = f"line {line} has a byte that is not text: remove it, or save the file as UTF-8"
    except yaml.MarkedYAMLError as error:
        place = f" in line {error.problem_mark.line + 1}" if error.problem_mark else ""
        problem = f"invalid YAML{place}: check the quotes, and indent with spaces"
    except Exception:
        # PyYAML passes on the error of a conversion, such as that of a date, which has no line.
        problem = "a value is not the date or the number that it looks like: put it in quotes"
    raise ConfigurationError(f"{path} is not a kubeconfig: {problem}")
