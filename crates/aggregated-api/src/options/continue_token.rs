//! The continue token, which tells where the next page of a list starts. It is JSON in base64, and opaque to clients.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContinueToken {
    /// The version of the token's format.
    v: String,
    /// The revision at which the first page was read, and at which the next is read too. It is -1, which means the latest
    /// revision, if that history has been compacted.
    pub(crate) rv: i64,
    /// First key of the page, relative to the prefix of the list.
    pub(crate) start: String,
    /// Number of objects from this key on, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) remaining: Option<usize>,
}

impl ContinueToken {
    /// The token of the page that starts at the key `start`, as of revision `rv`.
    pub(crate) fn new(rv: i64, start: String) -> Self {
        Self {
            v: "meta.k8s.io/v1".to_owned(),
            rv,
            start,
            remaining: None,
        }
    }

    pub(crate) fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default())
    }

    pub(super) fn decode(text: &str) -> Result<Self, ApiError> {
        let refuse = |why: &str| {
            ApiError::bad_request(format!(
                "invalid continue token: continue key is not valid: {why}"
            ))
        };
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|e| refuse(&e.to_string()))?;
        let token: Self = serde_json::from_slice(&bytes).map_err(|e| refuse(&e.to_string()))?;
        if token.v != "meta.k8s.io/v1" {
            return Err(refuse(&format!(
                "server does not recognize this encoded version {}",
                token.v
            )));
        }
        if token.rv == 0 {
            return Err(refuse(
                "incorrect encoded start resourceVersion (version meta.k8s.io/v1)",
            ));
        }
        if token.start.is_empty() {
            return Err(refuse("encoded start key empty (version meta.k8s.io/v1)"));
        }
        // Refuse empty path segments and dots, with which the key could lead out of the listed namespace.
        let relative = token.start.strip_prefix('/').unwrap_or(&token.start);
        if relative
            .split('/')
            .any(|part| matches!(part, "" | "." | ".."))
        {
            return Err(refuse(&token.start));
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The texts are those of k8s.io/apiserver/pkg/storage/continue.go.
    #[test]
    fn continue_tokens_round_trip_and_garbage_is_refused() {
        let token = ContinueToken::new(9, "ns/x\0".to_owned());
        assert_eq!(ContinueToken::decode(&token.encode()).unwrap(), token);
        // `why` is the end of the message. The first token is not base64, and the second is the empty object `{}`.
        for (bad, why) in [
            ("%%%".to_owned(), ""),
            ("e30".to_owned(), ""),
            (ContinueToken::new(9, "../x".to_owned()).encode(), "../x"),
            (ContinueToken::new(9, "a//x".to_owned()).encode(), "a//x"),
            (
                ContinueToken::new(9, String::new()).encode(),
                "encoded start key empty (version meta.k8s.io/v1)",
            ),
            (
                ContinueToken::new(0, "x".to_owned()).encode(),
                "incorrect encoded start resourceVersion (version meta.k8s.io/v1)",
            ),
            (
                ContinueToken {
                    v: "v9".to_owned(),
                    ..token.clone()
                }
                .encode(),
                "server does not recognize this encoded version v9",
            ),
        ] {
            let error = ContinueToken::decode(&bad).unwrap_err();
            assert_eq!(error.code(), 400, "{bad}");
            let message = error.to_string();
            assert!(
                message.starts_with("invalid continue token: continue key is not valid: "),
                "{message}"
            );
            assert!(message.ends_with(why), "{message}");
        }
    }
}
