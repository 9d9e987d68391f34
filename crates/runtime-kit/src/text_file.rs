//! Decodes text files as editors, spreadsheets and Windows save them.

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. Line ends become `\n`. Bytes of other encodings become
/// U+FFFD, so that a password is never guessed.
pub fn decode(file: &[u8]) -> String {
    decode_with(file, UTF_8)
}

/// Decodes a file like [`decode`], but reads it as Windows-1252 if it is not Unicode. Excel saves CSV in that encoding.
pub fn decode_or_windows_1252(file: &[u8]) -> String {
    decode_with(file, str::from_utf8(file).map_or(WINDOWS_1252, |_| UTF_8))
}

fn decode_with(file: &[u8], default: &'static Encoding) -> String {
    // In UTF-16, one of the two bytes of an ASCII character is zero, and its position shows the byte order. If the file has
    // a byte order mark, `decode` ignores this guess.
    let guessed_encoding = match file {
        [_, 0, ..] => UTF_16LE,
        [0, ..] => UTF_16BE,
        _ => default,
    };
    let (text, ..) = guessed_encoding.decode(file);
    text.replace("\r\n", "\n").replace('\r', "\n")
}

/// Says what a file is, if it is one that people mistake for plain text. `text` is the decoded file.
pub fn other_file_type(file: &[u8], text: &str) -> Option<&'static str> {
    match file {
        // These are the first bytes of ZIP, of old Excel files, and of gzip.
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, ..] | [0x1f, 0x8b, ..] => {
            Some("a spreadsheet or an archive")
        },
        _ => (text.trim_start().starts_with('<') && text.contains("</")).then_some("HTML or XML"),
    }
}
