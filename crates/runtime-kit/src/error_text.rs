//! Formats an error with its sources on one line, for logs, conditions and standard error.
//!
//! Errors of other crates often repeat their source in their own text, so repeated sources are left
//! out. Errors of the API server are shown with message and code.

use std::error::Error;
use std::fmt;

use kube::client::RustlsTlsError;
use kube::core::Status;

use crate::tls;

/// Formats an error as `error: source: source of the source`. Leaves out repeated texts.
pub fn chain<'a>(error: &'a (dyn Error + 'static)) -> Chain<'a> {
    Chain(error)
}

/// The length to which a chain is shortened. Errors are written into conditions of objects, and the response of a server
/// may have any length.
const MAX_BYTES: usize = 4_096;

/// Shortens a text to at most `bytes`. A shortened text ends with `…`.
pub fn shortened(text: &str, bytes: usize) -> String {
    const MORE: char = '…';
    if text.len() <= bytes {
        return text.to_owned();
    }
    let end = text.floor_char_boundary(bytes.saturating_sub(MORE.len_utf8()));
    let kept = text.get(..end).unwrap_or_default();
    format!("{kept}{MORE}")
}

/// Returns the ServiceAccount, as `namespace:name`, that a Forbidden message of the API server names.
pub fn refused_service_account(message: &str) -> Option<&str> {
    let (_, user) = message.split_once("system:serviceaccount:")?;
    user.split(['"', ' ']).next()
}

/// The result of [`chain`].
#[derive(Debug, Clone, Copy)]
pub struct Chain<'a>(&'a (dyn Error + 'static));

impl fmt::Display for Chain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut previous_text = describe(self.0);
        let mut line = previous_text.clone();
        let mut source = self.0.source();
        while let Some(error) = source {
            let text = describe(error);
            if !previous_text.contains(&text) {
                line.push_str(": ");
                line.push_str(&text);
                previous_text = text;
            }
            source = error.source();
        }
        f.write_str(&shortened(&on_one_line(&line), MAX_BYTES))
    }
}

/// Replaces line breaks and control characters, which responses of servers may have.
fn on_one_line(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    let words: Vec<_> = text
        .split(|c: char| c.is_control() || c.is_whitespace())
        .filter(|word| !word.is_empty())
        .collect();
    words.join(" ")
}

/// Returns the text of one error.
///
/// kube displays an error of the API server as the debug output of the whole Status. This function gives only its message and
/// code. An outer error often quotes its source, so that quote is replaced with the source's description too.
fn describe(error: &(dyn Error + 'static)) -> String {
    if let Some(status) = api_status(error) {
        let explanation = [&status.message, &status.reason]
            .into_iter()
            .find(|text| !text.is_empty());
        return match (explanation, status.code) {
            (Some(explanation), 0) => explanation.clone(),
            (Some(explanation), code) => format!("{explanation} ({code})"),
            (None, code) => format!("the API server answered with {code}"),
        };
    }
    if tls_error(error).is_some_and(tls::is_old_certificate_version) {
        return tls::OLD_VERSION_REMEDY.into();
    }
    let text = error.to_string();
    match error.source() {
        Some(source) => {
            let source_text = source.to_string();
            if source_text.is_empty() {
                text
            } else {
                text.replace(&source_text, &describe(source))
            }
        },
        None => text,
    }
}

/// Returns the error of rustls that this error is or wraps.
pub(crate) fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    // kube blames the private key for every problem of a client certificate.
    if let Some(RustlsTlsError::InvalidPrivateKey(cause)) = error.downcast_ref() {
        return Some(cause);
    }
    match error.downcast_ref::<std::io::Error>() {
        Some(handshake) => tls_error(handshake.get_ref()?),
        None => error.downcast_ref(),
    }
}

/// Returns the API server's Status if this error is one, or is the kube error that holds one.
fn api_status<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Status> {
    if let Some(kube::Error::Api(status)) = error.downcast_ref() {
        return Some(status);
    }
    let boxed = error.downcast_ref::<Box<Status>>().map(AsRef::as_ref);
    boxed.or_else(|| error.downcast_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One error in a chain of errors.
    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Link {
        text: &'static str,
        source: Option<Box<Self>>,
    }

    fn link(text: &'static str, source: Option<Link>) -> Link {
        Link {
            text,
            source: source.map(Box::new),
        }
    }

    #[test]
    fn sources_follow_in_order_and_repeated_ones_are_left_out() {
        let error = link(
            "cannot read the store",
            Some(link(
                "io: disk full",
                Some(link("disk full", Some(link("ENOSPC", None)))),
            )),
        );
        assert_eq!(
            chain(&error).to_string(),
            "cannot read the store: io: disk full: ENOSPC"
        );
    }

    #[test]
    fn the_refused_service_account_is_found() {
        let message = "secrets \"s\" is forbidden: User \"system:serviceaccount:fleet:proxy-operator\" cannot get \
                       resource \"secrets\"";
        let account = refused_service_account(message);
        assert_eq!(account, Some("fleet:proxy-operator"));
        assert_eq!(refused_service_account("forbidden"), None);
    }

    #[test]
    fn responses_of_servers_become_one_line_of_limited_length() {
        let page = link(
            "cannot list",
            Some(link("<html>\r\n <title>502</title>\u{1b}[2J", None)),
        );
        assert_eq!(
            chain(&page).to_string(),
            "cannot list: <html> <title>502</title> [2J"
        );
        let text = "é".repeat(100_000);
        let long = link(Box::leak(text.into_boxed_str()), None);
        let shown = chain(&long).to_string();
        assert!(shown.len() <= 4_096, "{}", shown.len());
        assert!(shown.ends_with('…'));
    }

    #[test]
    fn an_error_of_the_api_server_is_shown_by_message_and_code_at_any_depth() {
        #[derive(Debug, thiserror::Error)]
        #[error("cannot list: {0}")]
        struct QuotesSource(#[source] kube::Error);

        #[derive(Debug, thiserror::Error)]
        #[error("watch failed")]
        struct OmitsSource(#[source] QuotesSource);

        let refused = || {
            let message = "secrets \"nope\" is forbidden";
            let status = Status::failure(message, "Forbidden").with_code(403);
            kube::Error::Api(Box::new(status))
        };
        let shown = "secrets \"nope\" is forbidden (403)";
        assert_eq!(chain(&refused()).to_string(), shown);
        assert_eq!(
            chain(&QuotesSource(refused())).to_string(),
            format!("cannot list: {shown}")
        );
        assert_eq!(
            chain(&OmitsSource(QuotesSource(refused()))).to_string(),
            format!("watch failed: cannot list: {shown}")
        );
        let kube::Error::Api(status) = refused() else {
            panic!("built above");
        };
        let event = kube::runtime::watcher::Error::WatchError(status);
        assert!(
            chain(&event).to_string().ends_with(shown),
            "{}",
            chain(&event)
        );
        assert!(!chain(&event).to_string().contains("Status {"));
    }
}
