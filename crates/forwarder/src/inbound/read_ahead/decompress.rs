//! Decodes the start of a compressed body, so that it can be compared with the known block pages.

use std::io::Read;

use brotli_decompressor::{BrotliDecoderParameter, Decompressor};
use flate2::read::{DeflateDecoder, GzDecoder, ZlibDecoder};
use http::{HeaderMap, header};
use ruzstd::decoding::StreamingDecoder;

use crate::block_table::MAX_BODY_BYTES;

/// The most encodings that a body may have on top of each other.
const MAX_ENCODINGS: usize = 5;
/// The largest window that zstd may use in HTTP (RFC 9659). The decoder keeps that much in memory.
const MAX_ZSTD_WINDOW_BYTES: u64 = 8 << 20;
/// The size of the pieces in which the Brotli decoder reads its input.
const BROTLI_BUFFER_BYTES: usize = 4096;

/// Decodes a body by its `Content-Encoding`. Returns `None` if it is damaged, or too large for a
/// block page.
pub(super) fn decompress(mut body: Vec<u8>, headers: &HeaderMap) -> Option<Vec<u8>> {
    let encodings: Vec<_> = headers
        .get_all(header::CONTENT_ENCODING)
        .iter()
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b','))
        .collect();
    if encodings.len() > MAX_ENCODINGS {
        return None;
    }
    for encoding in encodings.into_iter().rev() {
        body = decode(body, &encoding.trim_ascii().to_ascii_lowercase())?;
    }
    Some(body)
}

fn decode(body: Vec<u8>, encoding: &[u8]) -> Option<Vec<u8>> {
    let bytes = body.as_slice();
    match encoding {
        b"gzip" | b"x-gzip" => read_small(GzDecoder::new(bytes)),
        // Some servers leave out the header of zlib.
        b"deflate" => {
            read_small(ZlibDecoder::new(bytes)).or_else(|| read_small(DeflateDecoder::new(bytes)))
        },
        b"br" => {
            let mut decoder = Decompressor::new(bytes, BROTLI_BUFFER_BYTES);
            // Brotli's standard allows a window of 16 MiB, but this extension one of 1 GiB.
            decoder.set_parameter(BrotliDecoderParameter::BROTLI_DECODER_PARAM_LARGE_WINDOW, 0);
            read_small(decoder)
        },
        b"zstd" => {
            let decoder = StreamingDecoder::new_with_max_window_size(bytes, MAX_ZSTD_WINDOW_BYTES);
            read_small(decoder.ok()?)
        },
        // Clients also take the body as it is if they do not know the encoding.
        _ => Some(body),
    }
}

/// Stops just above the size of a block page, so that a small body cannot fill the memory.
fn read_small(decoder: impl Read) -> Option<Vec<u8>> {
    let limit = u64::try_from(MAX_BODY_BYTES + 1).ok()?;
    let mut whole = Vec::new();
    decoder.take(limit).read_to_end(&mut whole).ok()?;
    (whole.len() <= MAX_BODY_BYTES).then_some(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_body_is_not_decoded() {
        for encoding in ["gzip", "deflate", "br", "zstd"] {
            let decoded = decode(b"\xff damaged".to_vec(), encoding.as_bytes());
            assert_eq!(decoded, None, "{encoding}");
        }
    }

    #[test]
    fn a_window_above_the_standard_is_refused() {
        // Each frame has the text "a" in a raw block. The sixth byte says 8 MiB or 16 MiB.
        let zstd = |window| vec![0x28, 0xb5, 0x2f, 0xfd, 0, window, 9, 0, 0, b'a'];
        assert_eq!(decode(zstd(13 << 3), b"zstd").unwrap(), b"a");
        assert_eq!(decode(zstd(14 << 3), b"zstd"), None);
        // Both streams are empty. The second asks for a window of 1 GiB.
        assert_eq!(decode(vec![0x06], b"br").unwrap(), b"");
        assert_eq!(decode(vec![0x11, 0xde], b"br"), None);
    }
}
