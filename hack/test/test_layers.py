"""Tests that the check of layers in hack/lint finds an import, however it is written."""

import runpy
from pathlib import Path
from typing import Any

import pytest
from runner import REPOSITORY

LINT = runpy.run_path(str(REPOSITORY / "hack/lint/layers.py"))
#: The rule that the module `usage` must not import from `resources`, which is above it.
BELOW = LINT["Below"]("resources", lower=["usage"])


def errors(rule: Any, folder: Path, files: dict[str, str]) -> list[str]:
    """Writes these Rust files into the folder, and returns the rule's errors for the crate there."""
    for name, code in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(code)
    return list(rule.errors(LINT["read_modules"](folder)))


@pytest.mark.parametrize(
    "code",
    [
        "use crate::resources::Binding;",
        "use super::super::resources::Binding as Other;",
        "use crate::{metrics::{self, Sum as Total,}, resources::{Binding,},};",
        "#[cfg(test)]\nmod tests;\nfn f(binding: crate::resources::Binding) {}",
    ],
)
def test_an_import_from_above_is_an_error(tmp_path: Path, code: str) -> None:
    [error] = errors(BELOW, tmp_path, {"resources.rs": "", "usage/mod.rs": "", "usage/ledger.rs": code})
    assert error.startswith("usage::ledger must not use resources::Binding;")


def test_tests_comments_and_namesakes_are_no_imports_from_above(tmp_path: Path) -> None:
    upward = "use crate::resources::Binding;"
    files = {
        "resources.rs": "use crate::usage::Sum;",
        "usage/mod.rs": f"// {upward}\nuse crate::metrics::{{resources, Sum}};\n#[cfg(test)]\nmod tests {{ {upward} }}",
        "usage/ledger_tests.rs": upward,
    }
    assert errors(BELOW, tmp_path, files) == []


def test_a_rule_for_a_renamed_module_is_an_error(tmp_path: Path) -> None:
    [error] = errors(BELOW, tmp_path, {"resources.rs": "", "sums.rs": ""})
    assert "no module usage" in error


def test_a_circle_through_the_parts_of_commands_is_an_error(tmp_path: Path) -> None:
    rule = LINT["NoCircle"](exempt=[])
    files = {"doctor/mod.rs": "use self::pool::Step;", "doctor/pool.rs": "use crate::why::Reason;", "why.rs": ""}
    assert errors(rule, tmp_path, files) == []
    [error] = errors(rule, tmp_path, {"why.rs": "use super::doctor::Finding;"})
    assert "doctor -> why -> doctor" in error


def test_a_layer_uses_neither_later_layers_nor_outer_crates(tmp_path: Path) -> None:
    rule = LINT["Layers"]("allocator", layers=["model", "handle"], outer_crates=["tokio"])
    files = {
        "allocator/handle.rs": "use super::model::Lease; use tokio::spawn;",
        "allocator/model.rs": "use super::handle::Handle; use tokio::spawn;",
        "allocator/other.rs": "",
    }
    assert errors(rule, tmp_path, files) == [
        "allocator::model must not use tokio",
        "allocator::model must not use allocator::handle::Handle",
        "allocator::other is in no layer",
    ]
