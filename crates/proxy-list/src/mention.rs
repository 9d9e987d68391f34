//! Finds out which proxies a refused line is about, so that a pool can keep their members until
//! the line is mended.

use std::fmt;
use std::net::Ipv6Addr;

use super::{fields, line};

/// A host and a port that follow each other in a refused line.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Mention {
    pub host: String,
    pub port: u16,
    /// The word in the place of the user name. It may be something else, or empty.
    pub username: String,
}

/// Shows nothing, because each part of a refused line may be a password.
impl fmt::Debug for Mention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mention").finish_non_exhaustive()
    }
}

/// Returns each word that a port follows. Some of them are no hosts, and so match no member.
pub(super) fn find(text: &str) -> Vec<Mention> {
    let words = words(text);
    let mut mentions = Vec::new();
    for (index, pair) in words.windows(2).enumerate() {
        let Ok(port) = fields::parse_port(pair[1]) else {
            continue;
        };
        let username = words.get(if index == 0 { 2 } else { 0 });
        mentions.push(Mention {
            host: pair[0].to_ascii_lowercase(),
            port,
            username: username.copied().unwrap_or_default().to_owned(),
        });
    }
    mentions
}

/// Splits a text wherever a notation may do so, and leaves out the schemes.
fn words(text: &str) -> Vec<&str> {
    let is_boundary = |c: char| line::is_separator(c) || "@/[]\"'“”\u{fffd}".contains(c);
    let mut words = Vec::new();
    for piece in text.split(is_boundary) {
        if piece.parse::<Ipv6Addr>().is_ok() {
            words.push(piece);
        } else {
            words.extend(piece.split(':').map(fields::trim));
        }
    }
    words.retain(|word| !word.is_empty() && !fields::is_protocol(word));
    words
}
