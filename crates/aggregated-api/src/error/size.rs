//! The limits that keep an error response small, however large its request was, and functions that apply them.

use std::fmt::Display;

/// The most bytes of a value, a name or the path of a field that an error quotes. Every valid name and label key is shorter.
pub(crate) const MAX_QUOTED_BYTES: usize = 400;
/// The most bytes of the message of one cause.
pub(super) const MAX_CAUSE_BYTES: usize = 2 * 1024;
/// The most bytes of all causes together, and of a list in a message.
pub(crate) const MAX_LIST_BYTES: usize = 4 * 1024;
/// The most bytes of the message of an error. It has room for a full list.
pub(super) const MAX_MESSAGE_BYTES: usize = 6 * 1024;
/// The most causes of an error, and the most duplicate and most unknown fields that are reported.
pub(crate) const MAX_REPORTED: usize = 100;

/// Replaces the middle of a text that is longer than `max_bytes` by `…`. The end stays, because it usually has the reason or
/// the remedy.
pub(crate) fn abridged(text: &str, max_bytes: usize) -> String {
    const GAP: char = '…';
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let half = max_bytes.saturating_sub(GAP.len_utf8()) / 2;
    let (start, _) = text.split_at(text.floor_char_boundary(half));
    let (_, end) = text.split_at(text.ceil_char_boundary(text.len() - half));
    format!("{start}{GAP}{end}")
}

/// Shortens a text that the client has sent to [`MAX_QUOTED_BYTES`], so that an error can quote it.
pub(crate) fn excerpt(text: &str) -> String {
    abridged(text, MAX_QUOTED_BYTES)
}

/// Joins as many items as fit into [`MAX_LIST_BYTES`], and counts the others. The caller has already left out `omitted` more.
pub(crate) fn listed(
    items: impl IntoIterator<Item = impl Display>,
    separator: &str,
    mut omitted: usize,
) -> String {
    let mut items = items.into_iter();
    let mut shown = Vec::new();
    let mut bytes = 0;
    for item in items.by_ref() {
        let item = abridged(&item.to_string(), MAX_LIST_BYTES);
        bytes += item.len();
        if bytes > MAX_LIST_BYTES {
            omitted += 1;
            break;
        }
        bytes += separator.len();
        shown.push(item);
    }
    omitted += items.count();
    if omitted > 0 {
        shown.push(format!("and {omitted} more"));
    }
    shown.join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_keeps_its_start_and_its_end() {
        assert_eq!(abridged("0123456789", 10), "0123456789");
        assert_eq!(abridged("0123456789", 9), "012…789");
        assert_eq!(abridged("üüüüüü", 9), "ü…ü");
    }

    #[test]
    fn a_list_counts_what_it_leaves_out() {
        assert_eq!(listed(["a", "b"], ", ", 0), "a, b");
        assert_eq!(listed(["a", "b"], ", ", 3), "a, b, and 3 more");
        // Only one such item fits. The other four are counted together with the three that were already left out.
        let item = "x".repeat(MAX_LIST_BYTES / 2 + 1);
        assert_eq!(listed([&item; 5], ", ", 3), format!("{item}, and 7 more"));
    }
}
