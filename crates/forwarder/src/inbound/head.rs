//! Parses the head of an HTTP client's first request, to find out whether it asks for a tunnel.

use super::Parsed;
use crate::refusal::RefusalKind;

/// Limit of the request line and the headers.
pub(super) const MAX_HEAD_BYTES: usize = 64 * 1024;
/// The most headers that a request may have, which is also hyper's limit.
const MAX_HEADERS: usize = 100;

/// What the first request of a client asks for.
#[derive(PartialEq, Eq)]
pub(super) enum Head {
    Connect {
        authority: String,
        /// The value of `Proxy-Authorization`.
        authorization: Option<Vec<u8>>,
    },
    /// Any other request. Its length is given as 0, so that it stays in the buffer for hyper.
    Other,
}

/// Returns a parser for a buffer that grows. A head that arrives byte by byte is parsed once for each line.
pub(super) fn parser() -> impl FnMut(&[u8]) -> Parsed<Head> {
    let mut seen_bytes = 0;
    move |bytes| {
        let is_first_call = seen_bytes == 0;
        let has_new_line = bytes[seen_bytes..].contains(&b'\n');
        let should_parse = is_first_call || has_new_line || bytes.len() >= MAX_HEAD_BYTES;
        seen_bytes = bytes.len();
        if should_parse { parse(bytes) } else { Ok(None) }
    }
}

fn parse(bytes: &[u8]) -> Parsed<Head> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    let length = match request.parse(&bytes[..bytes.len().min(MAX_HEAD_BYTES)]) {
        Ok(httparse::Status::Complete(length)) => length,
        Ok(httparse::Status::Partial) if bytes.len() < MAX_HEAD_BYTES => return Ok(None),
        Ok(httparse::Status::Partial) | Err(httparse::Error::TooManyHeaders) => {
            return Err(RefusalKind::HeadersTooLarge
                .because("a request may have 64 KiB and 100 lines of headers"));
        },
        Err(error) => {
            return Err(RefusalKind::InvalidRequest.because(format!(
                "this is neither HTTP/1 nor SOCKS5 ({error}): the proxy URL must begin with http:// or socks5h://"
            )));
        },
    };
    if request.method != Some("CONNECT") {
        return Ok(Some((Head::Other, 0)));
    }
    let authorization = request
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("proxy-authorization"));
    let head = Head::Connect {
        authority: request.path.unwrap_or_default().to_owned(),
        authorization: authorization.map(|header| header.value.to_vec()),
    };
    Ok(Some((head, length)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses the bytes as if `piece` of them arrived at a time.
    fn parse_in_pieces(bytes: &[u8], piece: usize) -> Parsed<Head> {
        let mut parse = parser();
        let ends = (piece..bytes.len()).step_by(piece).chain([bytes.len()]);
        let mut results = ends.map(|end| parse(&bytes[..end]));
        results
            .find(|result| *result != Ok(None))
            .unwrap_or(Ok(None))
    }

    #[test]
    fn a_head_may_have_64_kib_and_no_more() {
        let head = |length: usize| {
            let start = "CONNECT a:1 HTTP/1.1\r\nX: ";
            let end = "\r\n\r\n";
            let padding = "x".repeat(length - start.len() - end.len());
            format!("{start}{padding}{end}")
        };
        for piece in [1000, 100_000] {
            let parsed = parse_in_pieces(head(65_536).as_bytes(), piece);
            assert!(matches!(parsed, Ok(Some((_, 65_536)))));
            let refusal = parse_in_pieces(head(65_537).as_bytes(), piece)
                .err()
                .unwrap();
            assert_eq!(refusal.kind, RefusalKind::HeadersTooLarge);
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_connect_ends_at_its_empty_line_however_it_is_cut(
            others in "(X-[a-z]{1,5}: [!-~]{0,20}\r\n){0,5}",
            value in "[!-~]{1,30}",
            early in prop::collection::vec(any::<u8>(), 0..50),
            piece in 1..200_usize,
        ) {
            let head = format!("CONNECT a.example:443 HTTP/1.1\r\n{others}proxy-AUTHORIZATION: {value}\r\n\r\n");
            let expected = Head::Connect { authority: "a.example:443".into(), authorization: Some(value.into()) };
            let parsed = parse_in_pieces(&[head.as_bytes(), &early].concat(), piece);
            prop_assert!(parsed == Ok(Some((expected, head.len()))));
        }

        #[test]
        fn no_refusal_repeats_the_request(text in "(CONNECT|GET|hunter2| |HTTP/1.1|\r\n|:|[\0-\u{ff}]){0,12}") {
            match parse(text.as_bytes()) {
                Err(refusal) => prop_assert!(!refusal.to_http().contains("hunter2")),
                Ok(parsed) => prop_assert!(parsed.is_none_or(|(_, length)| length <= text.len())),
            }
        }
    }
}
