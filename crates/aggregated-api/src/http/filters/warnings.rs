//! The filter that sends the warnings of a handler as `Warning` headers, which kubectl prints.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::header::{HeaderName, HeaderValue};

use crate::registry::context::Warnings;

const WARNING: HeaderName = HeaderName::from_static("warning");

/// The most characters of all warnings of a response together. If there are more, each is cut to [`CUT_WARNING_CHARS`], as in
/// `k8s.io/apiserver/pkg/endpoints/filters/warning.go`.
const MAX_TOTAL_CHARS: usize = 4096;
/// The number of characters to which each warning is then cut.
const CUT_WARNING_CHARS: usize = 256;

/// Adds [`Warnings`] to the extensions, and sends them as headers of the response.
pub(in crate::http) async fn add_warnings(mut request: Request, next: Next) -> Response {
    let warnings = Warnings::default();
    request.extensions_mut().insert(warnings.clone());
    let mut response = next.run(request).await;
    for text in limit(warnings.take(), MAX_TOTAL_CHARS) {
        let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
        // 299 is HTTP's code for a general warning, and the dash stands for an unnamed sender.
        let line = format!("299 - \"{escaped}\"");
        // `from_str` would refuse all but ASCII.
        if let Ok(line) = HeaderValue::from_bytes(line.as_bytes()) {
            response.headers_mut().append(WARNING, line);
        }
    }
    response
}

/// Fits warnings into `max_total` characters. If they are too long, it cuts each one, and then keeps as many as fit.
pub(in crate::http) fn limit(mut texts: Vec<String>, max_total: usize) -> Vec<String> {
    let length = |text: &String| text.chars().count();
    if texts.iter().map(length).sum::<usize>() > max_total {
        for text in &mut texts {
            *text = text.chars().take(CUT_WARNING_CHARS).collect();
        }
    }
    let mut total = 0;
    let mut kept = Vec::new();
    for text in texts {
        total += length(&text);
        if total > max_total {
            break;
        }
        kept.push(text);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_warnings_are_cut_only_if_all_together_are_too_long() {
        let long = "a".repeat(4000);
        assert_eq!(limit(vec![long.clone()], MAX_TOTAL_CHARS)[0].len(), 4000);
        // 16 warnings of 256 characters fill the 4096 characters.
        let cut = limit(vec![long; 100], MAX_TOTAL_CHARS);
        assert_eq!(cut, vec!["a".repeat(256); 16]);
    }
}
