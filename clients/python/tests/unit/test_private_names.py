"""Tests that only the package `_private` uses private names of other libraries, and that it checks them first.

`Feature(library, consequence)` stands for something that needs such names. It turns off if one of them is missing.
"""

import ast
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import crawl_leases
from crawl_leases._private import Feature

PACKAGE = Path(crawl_leases.__file__).parent


def test_missing_names_turn_a_feature_off_with_one_warning(caplog):
    feature = Feature("pytest", "nothing is counted")
    owner = SimpleNamespace(_pool=SimpleNamespace(size=None))
    assert feature.check(owner, "_pool.size")
    # After the first missing name, the feature stays off, even for a name that exists.
    assert not any(feature.check(owner, name) for name in ("_pool.count", "_other", "_pool"))
    (warning,) = caplog.messages
    assert f"pytest {pytest.__version__} lacks SimpleNamespace._pool.count, so nothing is counted" in warning


def test_a_missing_name_that_is_required_raises_an_error_each_time():
    feature = Feature("bundled-library", "the request fails")
    for _ in range(2):
        with pytest.raises(crawl_leases.ConfigurationError, match="bundled-library lacks object._proxy"):
            feature.require(object(), "_proxy")


def foreign_private_names(source):
    """Returns the private names that a module uses but does not define. It misses those that a class inherits."""
    own = {"_asdict", "_replace"}  # These are public methods of named tuples.
    used = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name("self") | ast.Call(ast.Name("super")), attr=name):
                own.add(name)
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.AnnAssign(ast.Name(name)):
                own.add(name)
            case ast.Attribute(attr=name):
                used.add(name)
            case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(value=name), *_]):
                used.add(name)
            case ast.ImportFrom(level=0, module=module, names=names):
                used.update(module.split("."), (alias.name for alias in names))
    return {name for name in used - own if re.match("_[a-zA-Z]", name)}


def test_no_other_module_uses_a_private_name_of_a_library():
    # The search itself works. `_f` does not count, because the module defines it.
    assert foreign_private_names("from a._b import c; c._d; getattr(c, '_e'); self._f = c._f") == {"_b", "_d", "_e"}
    files = (file for file in PACKAGE.rglob("*.py") if file.parent.name != "_private")
    names_by_file = {str(file): foreign_private_names(file.read_text()) for file in files}
    assert {file: names for file, names in names_by_file.items() if names} == {}
