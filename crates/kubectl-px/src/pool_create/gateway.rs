//! The flag `--gateway` of `kubectl px pool create`, which says that each line of the list is a
//! vendor's gateway with many exits. This module also advises users to set it.

use crawl_api::proxy::{Exit, ExitMode, ExitSession};
use proxy_list::ListedEndpoint;
use serde_json::{Value, json};

use crate::error::Error;

/// The advice to set the flag. It follows a sentence that says why a pool may be a gateway.
pub(crate) const GATEWAY_ADVICE: &str = "\
If that is a vendor's gateway with many exits, say so, or crawls are several times slower. Repeat kubectl px pool create with
  --gateway rotating                              if each connection gets another exit
  --gateway '{{username}}-session-{{session}}'    if an ID in the user name chooses the exit; use your vendor's format
With make demo, write GATEWAY= in place of --gateway.";

/// The `maxLeases` of a gateway. A crawl needs one lease for each concurrent request, so this is
/// enough for many crawls. If the vendor allows fewer connections, the crawls slow down by
/// themselves.
const MAX_LEASES: u32 = 1000;
/// The longest template that the API accepts.
const MAX_TEMPLATE_LENGTH: usize = 253;

/// Parses the value of the flag. Errors do not repeat the value, because somebody may have put a
/// password there.
pub(super) fn parse(text: &str, listed: &[ListedEndpoint]) -> Result<Exit, Error> {
    let (mode, session) = match text.to_ascii_lowercase().as_str() {
        "none" => (ExitMode::Static, None),
        "rotating" => (ExitMode::Rotating, None),
        _ => (ExitMode::Session, Some(parse_template(text, listed)?)),
    };
    Ok(Exit { mode, session })
}

/// Parses a template such as `{{username}}-session-{{session}}`, with which a session ID in the
/// login chooses the exit. It is for the password if it has `{{password}}`, and otherwise for the
/// user name.
fn parse_template(text: &str, listed: &[ListedEndpoint]) -> Result<ExitSession, Error> {
    let refuse = |cause: &str| Err(Error::Usage(format!("--gateway: {cause}")));
    let mut session = ExitSession::default();
    if text.contains("{{password}}") {
        session.password_template = Some(text.to_owned());
    } else {
        text.clone_into(&mut session.username_template);
    }
    if let Some(problem) = session.describe_unknown_placeholder() {
        return refuse(&problem);
    }
    if !text.contains("{{session}}") {
        return refuse(
            "write rotating, none, or a template with {{session}}, such as '{{username}}-session-{{session}}' or \
             '{{password}}_session-{{session}}'",
        );
    }
    let is_invalid =
        |c: char| c.is_whitespace() || (c == ':' && session.password_template.is_none());
    if text.len() > MAX_TEMPLATE_LENGTH || text.contains(is_invalid) {
        return refuse(
            "a template is only the user name or only the password, without spaces and with at most 253 characters. The \
             host and the login belong into the list",
        );
    }
    if listed.iter().any(|line| line.credentials.is_none()) {
        return refuse(
            "a template needs a login in each line of the list: write host:port:user:password",
        );
    }
    Ok(session)
}

/// Writes the flag into the `spec` of the members. `before` is the exit of the pool if that exists
/// already. The spec is then a merge patch, in which a null removes a field.
pub(super) fn apply(exit: &Exit, spec: &mut Value, before: Option<&Exit>) {
    // Only the templates are set, so that other settings of the user stay, such as the length of
    // session IDs.
    let session = exit.session.as_ref().map(|session| {
        json!({"usernameTemplate": session.username_template, "passwordTemplate": session.password_template})
    });
    spec["exit"] = json!({"mode": exit.mode, "session": session});
    // `maxLeases` changes only if the pool becomes a gateway, or stops being one.
    let was_static = before.is_none_or(Exit::is_static);
    if exit.is_static() != was_static {
        spec["maxLeases"] = json!((!exit.is_static()).then_some(MAX_LEASES));
    }
}

/// The advice for a list that has only one host.
pub(super) fn advise(listed: &[ListedEndpoint]) -> Option<String> {
    let host = &listed.first()?.endpoint.host;
    let has_one_host = listed.iter().all(|line| line.endpoint.host == *host);
    let one_line = if listed.len() > 1 {
        " Keep only one line, without a session ID."
    } else {
        ""
    };
    has_one_host.then(|| {
        format!("The list has only the host {host}, and each line counts as one exit.\n{GATEWAY_ADVICE}{one_line}")
    })
}
