//! Prints the `Warning` headers of the server, each once, as kubectl does.

use std::collections::BTreeSet;

use http::Response;
use http::header::WARNING;
use kube::client::ClientBuilder;
use kube::{Client, Config};
use parking_lot::Mutex;
use tower::util::MapResponseLayer;

use crate::terminal::print_warning;

static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Builds a Kubernetes client that prints the warnings in all its responses.
pub(crate) fn client(config: Config) -> Result<Client, kube::Error> {
    let layer = MapResponseLayer::new(print_warnings);
    Ok(ClientBuilder::try_from(config)?.with_layer(&layer).build())
}

fn print_warnings<B>(response: Response<B>) -> Response<B> {
    let headers = response.headers().get_all(WARNING).iter();
    for text in headers.filter_map(|header| text_of(header.as_bytes())) {
        let is_new = PRINTED.lock().insert(text.clone());
        if is_new {
            print_warning(&text);
        }
    }
    response
}

/// Returns the text of a warning. Kubernetes sends `299 - "text"`, and escapes only quotes and
/// backslashes, so the text is also a JSON string.
fn text_of(header: &[u8]) -> Option<String> {
    serde_json::from_slice(header.strip_prefix(b"299 - ")?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_warnings_of_kubernetes_are_shown() {
        assert_eq!(text_of(br#"299 - "a \"b\" \\""#).unwrap(), r#"a "b" \"#);
        assert_eq!(text_of(br#"110 cache "Response is Stale""#), None);
    }
}
