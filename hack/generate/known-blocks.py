#!/usr/bin/env python3
"""Checks config/known-blocks.json, and writes its copies for Python, TypeScript and Rust. `make manifests` runs it."""

import argparse
import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
SOURCE = "config/known-blocks.json"
ORIGIN = f"`make manifests` generates this file from {SOURCE}."
#: An entry's field `helps` says what gets a crawl past its block page. These are its values, with the advice for each.
HELPS = {
    "exit": "Exits with other addresses may help.",
    "browser": "Only a browser can help, and other exits will not.",
    "either": "Other exits or a browser may help.",
    "neither": "Neither other exits nor a browser will help.",
}
BLOCK_FIELDS = {"name", "title", "helps", "sources", "signs", "blockPages", "goodPages"}
#: A sign is one way to recognise a block page. These are its fields, with their defaults.
EMPTY_SIGN = {"statuses": [], "header": "", "value": "", "tag": "", "attribute": "", "unless": [], "texts": []}

Json = dict[str, Any]

PYTHON = '''"""The signs of known blocks. The first sign that matches names the block.

{origin}
"""

# fmt: off
# ruff: noqa: E501

MAX_BODY_BYTES = {maxBodyBytes:_}
ADVICE = {advice}

#: The columns are name, title, helps, statuses, header, value, tag, attribute, unless and texts.
ROWS: list[tuple[str, str, str, list[int], str, str, str, str, list[str], list[str]]] = [
{rows}]
'''

TYPESCRIPT = """// The signs of known blocks. The first sign that matches names the block.
// {origin}

export interface Block {{
  name: string;
  title: string;
  helps: "exit" | "browser" | "either" | "neither";
}}

export interface Sign {{
  block: Block;
  statuses: number[];
  header: string;
  value: string;
  tag: string;
  attribute: string;
  unless: string[];
  texts: string[];
}}

export const MAX_BODY_BYTES = {maxBodyBytes:_};
// biome-ignore format: It is generated.
export const ADVICE = {advice};

// biome-ignore format: Each sign has one line.
export const SIGNS: Sign[] = [
{rows}];
"""

RUST = """//! The signs of known blocks. The first sign that matches names the block.
//!
//! {origin}

/// What gets a crawl past a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Helps {{
    /// Another exit does.
    Exit,
    /// A browser does, and another exit alone rarely does.
    Browser,
    /// Another exit or a browser may.
    Either,
    /// Neither another exit nor a browser does.
    Neither,
}}

impl Helps {{
    pub(crate) fn advice(self) -> &'static str {{
        match self {{
{advice_arms}        }}
    }}
}}

/// A kind of block page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Block {{
    /// Its name in logs and reports.
    pub(crate) name: &'static str,
    /// The words that complete "the site answers with".
    pub(crate) title: &'static str,
    /// What gets a crawl past it.
    pub(crate) helps: Helps,
}}

impl Block {{
    /// Returns the block with this name, if this version knows it.
    pub(crate) fn named(name: &str) -> Option<Self> {{
        let mut blocks = SIGNS.iter().map(|sign| sign.block);
        blocks.find(|block| block.name == name)
    }}
}}

pub(crate) struct Sign {{
    pub(crate) block: Block,
    pub(crate) statuses: &'static [u16],
    pub(crate) header: &'static str,
    pub(crate) value: &'static str,
    pub(crate) tag: &'static str,
    pub(crate) attribute: &'static str,
    pub(crate) unless: &'static [&'static str],
    pub(crate) texts: &'static [&'static str],
}}

pub(crate) const MAX_BODY_BYTES: usize = {maxBodyBytes:_};

#[rustfmt::skip]
pub(crate) const SIGNS: &[Sign] = &[
{rows}];
"""


def python_row(block: Json, sign: Json) -> str:
    values = [block["name"], block["title"], block["helps"], *sign.values()]
    return f"    ({json.dumps(values)[1:-1]}),\n"


def typescript_row(block: Json, sign: Json) -> str:
    head = {key: block[key] for key in ("name", "title", "helps")}
    row = {"block": head, **sign}
    return f"  {json.dumps(row)},\n"


def rust_row(block: Json, sign: Json) -> str:
    head = f'name: "{block["name"]}", title: {json.dumps(block["title"])}, helps: Helps::{block["helps"].title()}'
    fields = [f"{key}: {'&' if isinstance(value, list) else ''}{json.dumps(value)}" for key, value in sign.items()]
    return f"    Sign {{ block: Block {{ {head} }}, {', '.join(fields)} }},\n"


#: For each copy: its path, its template, and the function that writes the row of one sign.
COPIES = [
    ("clients/python/src/crawl_leases/_blocks/table.py", PYTHON, python_row),
    ("clients/js/src/block-table.ts", TYPESCRIPT, typescript_row),
    ("crates/forwarder/src/block_table.rs", RUST, rust_row),
]


def find_mistake(block: Json) -> str | None:
    """Returns what is wrong with a table entry, or None. A sign is one way to recognise the entry's block page."""
    if set(block) != BLOCK_FIELDS or not all(block.values()):
        return f"give it exactly the fields {', '.join(sorted(BLOCK_FIELDS))}, and leave none of them empty"
    if not re.fullmatch("[a-z0-9][a-z0-9-]{0,39}", block["name"]):
        return "name must have at most 40 lower-case letters, digits and hyphens"
    if block["helps"] not in HELPS:
        return f"helps must be one of {', '.join(HELPS)}"
    # JSON writes unprintable and non-ASCII characters as \u, \b or \f, which the copy for Rust could not use.
    if re.search(r"(?<!\\)\\[ubf]", json.dumps([block["title"], block["signs"]])):
        return "title and signs must be printable ASCII"
    for given in block["signs"]:
        mistake = find_mistake_in_sign(given)
        if mistake:
            return mistake
    return None


def find_mistake_in_sign(given: Json) -> str | None:
    """Returns what is wrong with a sign, or None. `given` has only the fields that the table sets."""
    sign: Json = EMPTY_SIGN | given
    has_wrong_type = any(type(value) is not type(EMPTY_SIGN.get(key)) for key, value in given.items())
    if has_wrong_type or not sign["statuses"]:
        return f"a sign needs statuses, and can have only these fields and types: {json.dumps(EMPTY_SIGN)}"
    value_lacks_header = sign["value"] and not sign["header"]
    has_only_tag_or_attribute = bool(sign["tag"]) != bool(sign["attribute"])
    if value_lacks_header or has_only_tag_or_attribute:
        return "value needs header, and tag and attribute need each other"
    if sign["unless"] and not sign["tag"]:
        return "unless needs tag"
    if any(sign[key] != sign[key].lower() for key in ("header", "value")):
        return "write header and value in lower case"
    has_marker = sign["header"] or sign["tag"] or "<" in "".join(sign["texts"])
    if min(sign["statuses"]) < 400 and not has_marker:
        return "a sign for a status below 400 needs a header, a tag or a text with <, or articles would match it"
    return None


def render(table: Json, template: str, write_row: Callable[[Json, Json], str]) -> str:
    """Returns the text of one copy of the table."""
    rows = [write_row(block, EMPTY_SIGN | sign) for block in table["blocks"] for sign in block["signs"]]
    rust_arms = [f'            Self::{helps.title()} => "{text}",\n' for helps, text in HELPS.items()]
    return template.format(
        origin=ORIGIN,
        rows="".join(rows),
        advice=json.dumps(HELPS),
        advice_arms="".join(rust_arms),
        maxBodyBytes=table["maxBodyBytes"],
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a copy is stale, and write nothing")
    only_checks = parser.parse_args().check
    table = json.loads((REPOSITORY / SOURCE).read_text())
    names = [block.get("name") for block in table["blocks"]]
    for name, block in zip(names, table["blocks"], strict=True):
        mistake = "another entry has this name" if names.count(name) > 1 else find_mistake(block)
        if mistake:
            sys.exit(f"{SOURCE}: {name}: {mistake}")
    for path, template, write_row in COPIES:
        text = render(table, template, write_row)
        copy = REPOSITORY / path
        if copy.exists() and copy.read_text() == text:
            continue
        if only_checks:
            sys.exit(f"{path} is stale: run `make manifests`")
        copy.write_text(text)


if __name__ == "__main__":
    main()
