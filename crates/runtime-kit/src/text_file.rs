//! Decodes users' files. They are UTF-8, unless a byte order mark says UTF-16.
//!
//! Bytes that are not UTF-8 do no harm in a comment or a header. In a value they are refused, so that no password or name
//! changes silently.

use std::borrow::Cow;

use serde_saphyr::granit_parser::{Event, Parser};

/// Why a file was refused. The message never quotes the file, which may hold secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it is not text: save it as UTF-8")]
    NotText,
    #[error("line {line} has bytes that are not UTF-8: save it as UTF-8")]
    NotUtf8 { line: usize },
}

/// Decodes a file. Bytes that are not UTF-8 become U+FFFD, so the caller passes each value to [`check_value`].
pub fn decode(file: &[u8]) -> Result<Cow<'_, str>, Error> {
    let (text, ..) = encoding_rs::UTF_8.decode(file);
    if text.contains('\0') {
        return Err(Error::NotText);
    }
    Ok(text)
}

/// Refuses a value in which [`decode`] has replaced bytes.
pub fn check_value(value: &str, line: usize) -> Result<(), Error> {
    if value.contains(char::REPLACEMENT_CHARACTER) {
        return Err(Error::NotUtf8 { line });
    }
    Ok(())
}

/// Decodes a file that holds nothing but a value, such as a token.
pub fn decode_value(file: &[u8]) -> Result<Cow<'_, str>, Error> {
    let text = decode(file)?;
    for (line, number) in text.lines().zip(1..) {
        check_value(line, number)?;
    }
    Ok(text)
}

/// Decodes YAML or JSON. Errors of syntax are left to the caller's parser.
pub fn decode_yaml(file: &[u8]) -> Result<Cow<'_, str>, Error> {
    let text = decode(file)?;
    for (event, span) in Parser::new_from_str(&text).map_while(Result::ok) {
        if let Event::Scalar(value, ..) = event {
            check_value(&value, span.start.line())?;
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_chooses_the_encoding_and_nothing_else_does() {
        for file in [
            b"\xc3\xa4".as_slice(),
            b"\xef\xbb\xbf\xc3\xa4",
            b"\xff\xfe\xe4\0",
            b"\xfe\xff\0\xe4",
        ] {
            assert_eq!(decode_value(file).as_deref(), Ok("ä"));
        }
        assert_eq!(decode_value(b"\xe4\0"), Err(Error::NotText));
        assert_eq!(decode_value(b"\r\n\xe4"), Err(Error::NotUtf8 { line: 2 }));
    }

    #[test]
    fn only_a_comment_of_yaml_may_have_another_encoding() {
        assert!(decode_yaml(b"# J\xfcrgen\nuser: me # J\xfcrgen\n").is_ok());
        for file in [
            b"# J\xfcrgen\r\nuser: J\xfcrgen\r\n".as_slice(),
            b"a: b\nuser: 'me # J\xfcrgen'\n",
            b"a: b\nJ\xfcrgen: me\n",
        ] {
            assert_eq!(decode_yaml(file), Err(Error::NotUtf8 { line: 2 }));
        }
    }
}
