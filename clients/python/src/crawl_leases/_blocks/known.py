"""Recognises the block pages of known defences, as docs/sites/block-pages.md describes. No I/O and no state.

The names of `headers` are in lower case or ignore it.

`find_block` compares a response with the rows of table.py. A row names statuses, and a header or texts in the body.
Below status 400, such a text must include an HTML tag, which an article about the defence would have escaped. A body of
up to 32 KiB is searched whole, because the texts can come late. That costs nearly 3 % of a crawler's processor time.

There are known mistakes. A small page that has a defence's HTML tag unescaped, for example in a comment, is taken for a
block page. So is one that keeps an empty `<div id="px-captcha">` ready, unless that tag says that it is hidden.
Yandex's captcha is known only by a header, which a library that follows redirects itself may hide.
"""

import zlib
from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple

from .table import MAX_BODY_BYTES as MAX_BODY_BYTES
from .table import ROWS

#: The values of zlib's `wbits` for these formats.
GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
RAW_DEFLATE = -zlib.MAX_WBITS


class Helps(StrEnum):
    """What gets a crawl past a block."""

    EXIT = "exit"
    BROWSER = "browser"
    EITHER = "either"
    NEITHER = "neither"


class Block(NamedTuple):
    name: str
    #: The words that complete "the site answers with".
    title: str
    helps: Helps


class _Sign(NamedTuple):
    """One way to recognise a block. A response must match all fields that are not empty."""

    block: Block
    #: The name of a header, and a text that its value must contain.
    header: str
    value: str
    #: The start of an opening tag, without its `<`.
    tag: bytes
    attribute: bytes
    #: What that tag must not contain.
    unless: list[bytes]
    #: What the body must contain, including the attribute.
    texts: list[bytes]


BLOCKS = {name: Block(name, title, Helps(helps)) for name, title, helps, *_ in ROWS}


@cache
def _signs(status: int) -> list[_Sign]:
    signs = []
    for name, _, _, statuses, header, value, tag, attribute, unless, texts in ROWS:
        if status in statuses:
            needed = [text.encode() for text in (*texts, attribute) if text]
            excluded = [text.encode() for text in unless]
            signs.append(_Sign(BLOCKS[name], header, value, f"{tag} ".encode(), attribute.encode(), excluded, needed))
    return signs


def needs_body(status: int, headers: Mapping[str, str]) -> bool:
    """Whether the body of this response could show a block."""
    length = headers.get("content-length", "")
    if length.isdecimal() and not 0 < float(length) <= MAX_BODY_BYTES:
        return False
    return any(sign.texts for sign in _signs(status)) and _may_be_block_page(status, headers)


def find_block(status: int, headers: Mapping[str, str], body: bytes | None = None) -> Block | None:
    """Returns the known block that a response shows.

    `body` is whole and decompressed. Without it, only the status and the headers can match.
    """
    html = body if body and len(body) <= MAX_BODY_BYTES and _may_be_block_page(status, headers) else b""
    for block, header, value, tag, attribute, unless, texts in _signs(status):
        if header:
            found = headers.get(header)
            if found is None or value not in found.lower():
                continue
        if all(map(html.__contains__, texts)) and (not attribute or _has_tag(html, tag, attribute, unless)):
            return block
    return None


def _may_be_block_page(status: int, headers: Mapping[str, str]) -> bool:
    return status >= 400 or headers.get("content-type", "text/html").lower().startswith("text/html")


def _has_tag(html: bytes, tag: bytes, attribute: bytes, unless: list[bytes]) -> bool:
    """Whether such a tag has the attribute and none of `unless`. An article that quotes it writes `<` as `&lt;`."""
    tags = (piece.partition(b">")[0] for piece in html.split(b"<")[1:] if piece.startswith(tag))
    return any(attribute in found and not any(text in found for text in unless) for found in tags)


def decompress(body: bytes, content_encoding: str | None) -> bytes | None:
    """Returns None if the result would be too large for a block page, or if we cannot decompress the body."""
    for encoding in reversed((content_encoding or "").lower().split(",")):
        if len(body) > MAX_BODY_BYTES:
            return None
        try:
            body = _decompress_start(body, encoding.strip(), MAX_BODY_BYTES + 1)
        except Exception:  # Each module has its own errors. The crawler's library reports a damaged body itself.
            return None
    return body if len(body) <= MAX_BODY_BYTES else None


def _decompress_start(body: bytes, encoding: str, size: int) -> bytes:
    """Decompresses about `size` bytes at most, so that a small body cannot fill the memory."""
    if encoding in ("gzip", "x-gzip", "deflate"):
        with suppress(zlib.error):
            return zlib.decompressobj(GZIP_OR_ZLIB).decompress(body, size)
        return zlib.decompressobj(RAW_DEFLATE).decompress(body, size)
    if encoding == "br":
        return bytes(_first_installed("brotli", "brotlicffi").Decompressor().process(body, output_buffer_limit=size))
    if encoding == "zstd":
        return bytes(_first_installed("compression.zstd", "backports.zstd").ZstdDecompressor().decompress(body, size))
    return body


@cache
def _first_installed(*modules: str) -> Any:
    for module in modules:
        with suppress(ImportError):
            return import_module(module)
    return None
