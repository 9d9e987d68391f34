"""Tests rust_types.py with changes from the chapter "SemVer Compatibility" of the Cargo book."""

import unittest

from rust_types import find_problems, parse

OPEN, DEFAULT = "#[non_exhaustive]\n", "#[derive(Default)]\n"
CONSTRUCTOR = "impl T {\n    pub fn new() -> Self {}\n}\n"


def declare(keyword: str, *members: str) -> str:
    return "\n    ".join([f"pub {keyword} T {{", *members]) + "\n}\n"


STRUCT = declare("struct", "pub a: Map<u8, u8>,")
GROWN = declare("struct", "pub a: Map<u8, u8>,", '#[serde(rename = "]")]', "pub b: u8,")
PRIVATE = declare("struct", "pub a: Map<u8, u8>,", "pub(crate) b: u8,")
ENUM = declare("enum", "A { a: u8 },")
TRAIT = declare("trait", "fn a();")

# Each case has the released code, today's code, and words of the expected message.
CASES = [
    (None, DEFAULT + STRUCT, "cannot grow"),
    (None, ENUM, "cannot grow"),
    (None, OPEN + STRUCT, "cannot build"),
    (None, OPEN + DEFAULT + STRUCT, None),
    (None, OPEN + ENUM, None),
    (None, PRIVATE, None),
    (DEFAULT + STRUCT, DEFAULT + GROWN, None),
    (STRUCT + CONSTRUCTOR, GROWN + CONSTRUCTOR, None),
    (STRUCT, GROWN + CONSTRUCTOR, "cannot get the field b"),
    (DEFAULT + "pub struct T(pub u8);", DEFAULT + "pub struct T(pub u8, pub u8);", "cannot get the field 1"),
    (DEFAULT + STRUCT, DEFAULT + PRIVATE, "private fields"),
    (DEFAULT + STRUCT, OPEN + DEFAULT + STRUCT, "non_exhaustive"),
    (DEFAULT + STRUCT, STRUCT, "lost its Default"),
    (GROWN, STRUCT, "lost or changed b"),
    (ENUM, declare("enum", "A { a: u8 },", "B,"), "`T::B`"),
    (ENUM, declare("enum", "A { a: u8 },", "Announced,"), None),
    (OPEN + ENUM, OPEN + declare("enum", "A { a: u8 },", "B,"), None),
    (OPEN + ENUM, OPEN + declare("enum", "A { a: u8, b: u8 },"), "changed A"),
    (TRAIT, declare("trait", "fn a();", "fn b();"), "new item b"),
    (TRAIT, declare("trait", "fn b() {}", "fn a();"), None),
]


class Changes(unittest.TestCase):
    def test_only_breaks_are_refused(self) -> None:
        for before, after, expected in CASES:
            with self.subTest(before=before, after=after):
                old = dict(parse(before))["T"] if before else None
                message = "\n".join(find_problems("T", old, dict(parse(after))["T"], "`T::Announced`"))
                assert expected in message if expected else not message, message


if __name__ == "__main__":
    unittest.main()
