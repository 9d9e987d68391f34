//! Recognises the block pages of known defences, as docs/sites/block-pages.md describes. It does no I/O.
//!
//! A `Sign` from the generated table lists what a response must have to be a certain block page: a status, and perhaps a
//! header, a tag and some texts. An empty field of a sign matches everything.

use http::{HeaderMap, header};
use lease_client::BlockName;

use crate::block_table::{Block, Helps, MAX_BODY_BYTES, SIGNS, Sign};

/// This header names the block in a response of plain HTTP.
pub(crate) const BLOCK_HEADER: &str = "Px-Block";

/// Returns the title of a known block, such as "Vercel's challenge", and a sentence that says what can help against it.
pub fn describe_block(name: &str) -> Option<(&'static str, &'static str)> {
    let block = Block::named(name)?;
    Some((block.title, block.helps.advice()))
}

/// Whether a browser can pass this block page.
pub(crate) fn is_challenge(name: BlockName) -> bool {
    Block::named(name.as_str()).is_some_and(|block| block.helps == Helps::Browser)
}

/// Whether the body of this response could show a block.
pub(crate) fn needs_body(status: u16, headers: &HeaderMap) -> bool {
    let reads_body = |sign: &Sign| !(sign.attribute.is_empty() && sign.texts.is_empty());
    let content_type = headers.get(header::CONTENT_TYPE);
    let is_html = content_type.is_none_or(|it| {
        let value = it.as_bytes().to_ascii_lowercase();
        value.starts_with(b"text/html")
    });
    (status >= 400 || is_html) && signs_of(status).any(reads_body)
}

/// Returns the name of the block page that this response is, if any. `body` is whole and decompressed. If it is empty, only
/// the status and the headers can match.
pub(crate) fn find_block(status: u16, headers: &HeaderMap, body: &[u8]) -> Option<BlockName> {
    let is_body_checked = body.len() <= MAX_BODY_BYTES && needs_body(status, headers);
    let body = if is_body_checked { body } else { &[] };
    let html = String::from_utf8_lossy(body);
    let sign = signs_of(status).find(|sign| {
        has_header(headers, sign)
            && sign.texts.iter().all(|text| html.contains(text))
            && has_tag(&html, sign)
    })?;
    BlockName::new(sign.block.name)
}

/// Returns the signs that a response with this status can match.
fn signs_of(status: u16) -> impl Iterator<Item = &'static Sign> {
    SIGNS
        .iter()
        .filter(move |sign| sign.statuses.contains(&status))
}

fn has_header(headers: &HeaderMap, sign: &Sign) -> bool {
    sign.header.is_empty()
        || headers.get_all(sign.header).iter().any(|value| {
            let value = String::from_utf8_lossy(value.as_bytes());
            value.to_ascii_lowercase().contains(sign.value)
        })
}

/// Whether the page has the opening tag that the sign asks for. An article that quotes the tag does not match, because it
/// has to write `<` as `&lt;`.
fn has_tag(html: &str, sign: &Sign) -> bool {
    let mut tags = html.split('<').skip(1).filter_map(|piece| {
        let rest = piece.strip_prefix(sign.tag)?.strip_prefix(' ')?;
        rest.split('>').next()
    });
    let matches = |tag: &str| {
        tag.contains(sign.attribute) && !sign.unless.iter().any(|text| tag.contains(text))
    };
    sign.attribute.is_empty() || (html.contains(sign.attribute) && tags.any(matches))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Returns the block that is found in an example page of the table, after `padding` spaces were put before its body.
    #[expect(
        clippy::unwrap_in_result,
        reason = "a faulty example must not look like a good page"
    )]
    fn name_of(page: &Value, padding: usize) -> Option<String> {
        let headers = page["headers"]
            .as_object()
            .unwrap()
            .iter()
            .map(|(name, value)| {
                (
                    name.parse().unwrap(),
                    value.as_str().unwrap().parse().unwrap(),
                )
            })
            .collect();
        let body = " ".repeat(padding) + page["body"].as_str().unwrap();
        let status = page["status"].as_u64().unwrap().try_into().unwrap();
        find_block(status, &headers, body.as_bytes()).map(|name| name.to_string())
    }

    #[test]
    fn the_block_pages_of_the_table_match_and_its_good_pages_do_not() {
        let table: Value =
            serde_json::from_str(include_str!("../../../config/known-blocks.json")).unwrap();
        for block in table["blocks"].as_array().unwrap() {
            for page in block["blockPages"].as_array().unwrap() {
                let room = MAX_BODY_BYTES - page["body"].as_str().unwrap().len();
                for padding in [0, room] {
                    assert_eq!(name_of(page, padding).as_deref(), block["name"].as_str());
                }
                // Amazon's block is known only by its body, which is not searched if it is one byte too large.
                if block["name"] == "amazon" {
                    assert_eq!(name_of(page, room + 1), None);
                }
            }
            for page in block["goodPages"].as_array().unwrap() {
                assert_eq!(name_of(page, 0), None, "{page}");
            }
        }
    }
}
