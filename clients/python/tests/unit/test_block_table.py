"""Tests the table of known block pages, config/known-blocks.json, with its generator and the code that matches it.

Each entry of the table has `signs` by which a block is recognised, and examples of block pages and good pages.
"""

import gzip
import json
import runpy
import subprocess
import sys
import tracemalloc
import zlib
from pathlib import Path

import brotli
import pytest

from crawl_leases._blocks.known import MAX_BODY_BYTES, decompress, find_block, needs_body

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

REPOSITORY = Path(__file__).resolve().parents[4]
GENERATOR = REPOSITORY / "hack/generate/known-blocks.py"
ENTRIES = json.loads((REPOSITORY / "config/known-blocks.json").read_text())["blocks"]
#: The markup by which Imperva's block page is recognised.
FRAME = b'<iframe src="/_Incapsula_Resource?CWUDNSAI=9"></iframe>'
#: Values of Content-Encoding, each with a function that compresses in that way. `wbits=-15` is raw deflate.
COMPRESSORS = [
    ("gzip", gzip.compress),
    ("deflate", zlib.compress),
    ("deflate", lambda body: zlib.compress(body, wbits=-15)),
    ("br", lambda body: brotli.compress(body, quality=1)),
    ("zstd", zstd.compress),
    ("GZIP, br", lambda body: brotli.compress(gzip.compress(body))),
]


def name_of(status, headers, body):
    """Returns the name of the block, or None. As a client does, it reads the body only if the matcher asks for it."""
    block = find_block(status, headers, body if needs_body(status, headers) else None)
    return block and block.name


@pytest.mark.parametrize("entry", ENTRIES, ids=lambda entry: entry["name"])
def test_the_block_pages_of_an_entry_match_and_its_good_pages_do_not(entry):
    for kind, expected in [("blockPages", entry["name"]), ("goodPages", None)]:
        for page in entry[kind]:
            assert name_of(page["status"], page["headers"], page["body"].encode()) == expected, page


def test_the_copies_of_the_table_are_current():
    subprocess.run([sys.executable, GENERATOR, "--check"], check=True)


@pytest.mark.parametrize(
    ("change", "advice"),
    [
        ({"goodPages": []}, "leave none of them empty"),
        ({"name": "AWS"}, "lower-case letters"),
        ({"helps": "luck"}, "helps must be one of"),
        ({"signs": [{"statuses": [403], "text": ["denied"]}]}, "only these fields"),
        ({"signs": [{"statuses": [403], "texts": "denied"}]}, "only these fields"),
        ({"signs": [{"statuses": [403], "texts": ["verboten für"]}]}, "ASCII"),
        ({"signs": [{"statuses": [403], "header": "X-Block"}]}, "in lower case"),
        ({"signs": [{"statuses": [403], "tag": "div"}]}, "need each other"),
        ({"signs": [{"statuses": [403], "unless": ["hidden"]}]}, "unless needs tag"),
        ({"signs": [{"statuses": [200], "texts": ["captcha"]}]}, "articles would match"),
    ],
)
def test_the_generator_refuses_an_entry_that_would_not_work(change, advice):
    find_mistake = runpy.run_path(str(GENERATOR))["find_mistake"]
    assert advice in find_mistake(ENTRIES[0] | change)


def test_only_a_small_html_page_is_searched_up_to_its_end():
    assert name_of(200, {}, FRAME.ljust(MAX_BODY_BYTES)) == "imperva"
    assert name_of(200, {}, FRAME.ljust(MAX_BODY_BYTES + 1)) is None
    assert name_of(200, {}, FRAME.rjust(MAX_BODY_BYTES)) == "imperva"
    assert name_of(200, {"content-type": "Text/HTML; charset=shift_jis"}, b"\x83\x65\xff" + FRAME) == "imperva"
    assert find_block(200, {"content-type": "text/plain"}, FRAME) is None
    assert find_block(200, {}, None) is None


@pytest.mark.parametrize(
    ("length", "is_needed"),
    [("0", False), ("500", True), (str(MAX_BODY_BYTES + 1), False), ("9" * 5000, False), ("5, 5", True), ("²", True)],
    ids=lambda value: str(value)[:8],
)
def test_the_length_says_whether_the_body_is_needed(length, is_needed):
    assert needs_body(200, {"content-length": length}) == is_needed
    assert not needs_body(404, {"content-length": length})


def test_a_header_matches_if_it_is_repeated_or_in_upper_case():
    assert name_of(403, {"cf-mitigated": "Challenge, Challenge"}, b"") == "cloudflare-challenge"


@pytest.mark.parametrize(("encoding", "compress"), COMPRESSORS)
def test_a_small_body_is_decompressed_and_a_bomb_is_not(encoding, compress):
    assert decompress(compress(FRAME), encoding) == FRAME
    assert decompress(b"\xff damaged", encoding) is None
    bomb = compress(bytes(5_000_000))
    tracemalloc.start()
    try:
        assert decompress(bomb, encoding) is None
        _, peak_bytes = tracemalloc.get_traced_memory()
        assert peak_bytes < 1_000_000
    finally:
        tracemalloc.stop()
