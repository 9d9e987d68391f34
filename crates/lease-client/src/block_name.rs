//! The name under which a block page is reported.

use std::fmt;

use crawl_api::lease_report::{MAX_BLOCK_CHARS, is_block_name};

/// The name of a kind of block page, such as `aws-waf`. It is an array instead of a `String`, so that
/// [`RateRefusal`](crate::RateRefusal) can be `Copy`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct BlockName {
    /// The name, padded with spaces at the end.
    letters: [u8; MAX_BLOCK_CHARS],
}

impl BlockName {
    /// Returns `None` if the server would refuse this name.
    pub fn new(name: &str) -> Option<Self> {
        let mut letters = [b' '; MAX_BLOCK_CHARS];
        letters
            .get_mut(..name.len())?
            .copy_from_slice(name.as_bytes());
        is_block_name(name).then_some(Self { letters })
    }

    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        str::from_utf8(self.letters.trim_ascii_end()).unwrap_or_default()
    }
}

impl fmt::Display for BlockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for BlockName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BlockName({self})")
    }
}
