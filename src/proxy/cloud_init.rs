//! Fills in the placeholders of a cloud-init template, such as `{{proxy.port}}`, with the
//! credentials, the port and the client networks of a Proxy. `docs/fleet/credentials.md` lists the
//! placeholders.
//!
//! The hash of the instance's create request covers the result, so a changed value replaces the
//! instance. Credentials are inserted in base64, which needs no quoting in YAML, in a shell or in
//! the configuration of a proxy.

use crawl_api::logins::{LoginKind, SigningKey};
use crawl_api::proxy::Auth;
use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::ProxySecret;

/// The values of the placeholders.
#[derive(Clone, Copy, Debug)]
pub struct Values<'a> {
    /// The TCP port on which the proxy listens.
    pub port: u16,
    /// The credentials that clients of the proxy need.
    pub credentials: Option<&'a Credentials>,
    /// The key with which the proxy checks the logins of leases.
    pub lease_key: Option<&'a SigningKey>,
    /// The networks from which clients may connect. An empty list allows all.
    pub allowed_cidrs: &'a [String],
}

impl<'a> Values<'a> {
    pub(super) fn new(
        port: u16,
        secret: Option<&'a ProxySecret>,
        allowed_cidrs: &'a [String],
    ) -> Self {
        Self {
            port,
            credentials: secret.and_then(ProxySecret::password),
            lease_key: secret.and_then(ProxySecret::key),
            allowed_cidrs,
        }
    }
}

/// Why the placeholders cannot be filled in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error(
        "cloudInit is empty, and an instance without a configuration runs no proxy: fill it in, or leave \
         cloudInit out"
    )]
    Empty,
    #[error(
        "cloudInit has the placeholder {{{{proxy.{0}}}}}, which does not exist: use one of {PLACEHOLDERS}"
    )]
    Unknown(String),
    #[error("cloudInit has a placeholder {{{{proxy. without }}}} on its line: close it")]
    Unclosed,
    #[error(
        "cloudInit asks for credentials ({{{{proxy.{0}}}}}) and auth has none: set auth.generate or \
         auth.secretRef, or everybody could use the proxy"
    )]
    NoCredentials(&'static str),
    #[error(
        "auth.perLease needs a cloudInit that checks the logins of leases, with {KEY_PLACEHOLDER} and without a user \
         name or password: use config/cloud-init/squid-per-lease.yaml, or remove auth.perLease"
    )]
    CannotCheckLogins,
    #[error(
        "cloudInit checks a login for each lease ({KEY_PLACEHOLDER}), and auth.perLease is not set: set it, or use \
         a template with one password"
    )]
    NoKey,
    /// Clients need no password, and `allowedCIDRs` allows every address.
    #[error(
        "cloudInit identifies clients only by their network, and auth.allowedCIDRs is {0}, so everybody \
         could use the proxy: name the networks of the crawlers and of the operator, which sends probes"
    )]
    Open(&'static str),
    /// No proxy server can be configured with these credentials. The values are the field, such as
    /// `password`, and what is wrong with it.
    #[error("the {0} in the Secret of auth {1}: change it")]
    Unusable(&'static str, &'static str),
    /// The proxy server of this template cannot be configured with these credentials.
    #[error(
        "the cloud-init template needs a {0} of letters, digits, dots, underscores and dashes \
         ({{{{proxy.{0}Plain}}}}), and the one in the Secret has other characters: change it, or use a \
         template whose server accepts any {0}"
    )]
    NotPlain(&'static str),
}

/// The names of all placeholders, for the message of [`TemplateError::Unknown`].
const PLACEHOLDERS: &str = "port, allowedCIDRs, usernameBase64, passwordBase64, usernamePlain, passwordPlain, leaseKeyBase64";

/// The texts with which every placeholder begins and ends.
const OPEN: &str = "{{proxy.";
const CLOSE: &str = "}}";
/// These two prefixes match both the `Base64` and the `Plain` form of their placeholder.
const PASSWORD_PLACEHOLDER: &str = "{{proxy.password";
const USERNAME_PLACEHOLDER: &str = "{{proxy.username";
const KEY_PLACEHOLDER: &str = "{{proxy.leaseKeyBase64}}";

/// Removes the differences that editors make: each line ends with a line feed, and no blank line follows the last one.
pub(super) fn normalise(template: &str) -> String {
    let text = template.replace("\r\n", "\n").replace('\r', "\n");
    let (content, blank) = text.split_at(text.trim_ascii_end().len());
    let rest_of_line = blank.split('\n').next().unwrap_or_default();
    format!("{content}{rest_of_line}\n")
}

/// Checks that the server of a template can check this kind of login.
///
/// # Errors
/// The template is for one shared password and `kind` asks for a login for each lease, or the reverse.
pub fn check_logins(template: &str, kind: LoginKind) -> Result<(), TemplateError> {
    let has_key = template.contains(KEY_PLACEHOLDER);
    let has_password =
        template.contains(PASSWORD_PLACEHOLDER) || template.contains(USERNAME_PLACEHOLDER);
    let is_per_lease = kind == LoginKind::PerLease;
    if is_per_lease && (!has_key || has_password) {
        Err(TemplateError::CannotCheckLogins)
    } else if has_key && !is_per_lease {
        Err(TemplateError::NoKey)
    } else {
        Ok(())
    }
}

/// Replaces every placeholder. Values are not searched for placeholders again.
///
/// No value needs quotes in YAML or a shell: it is base64, or has only letters, digits, dots,
/// underscores and dashes.
///
/// # Errors
/// A placeholder is unknown, or has no valid value.
pub fn render(template: &str, values: &Values<'_>) -> Result<String, TemplateError> {
    if template.trim().is_empty() {
        return Err(TemplateError::Empty);
    }
    let needs_login = template.contains(PASSWORD_PLACEHOLDER) || template.contains(KEY_PLACEHOLDER);
    let mut out = String::with_capacity(template.len());
    let mut rest = template;
    while let Some((before, after_open)) = rest.split_once(OPEN) {
        out.push_str(before);
        let line = after_open.split('\n').next().unwrap_or_default();
        let (name, _) = line.split_once(CLOSE).ok_or(TemplateError::Unclosed)?;
        if name == "allowedCIDRs" && !needs_login {
            check_networks(values.allowed_cidrs)?;
        }
        out.push_str(&value(name, values)?);
        rest = &after_open[name.len() + CLOSE.len()..];
    }
    out.push_str(rest);
    Ok(out)
}

/// The text that replaces the placeholder with this name.
fn value(name: &str, values: &Values<'_>) -> Result<String, TemplateError> {
    let credentials = |placeholder| {
        let found = values
            .credentials
            .ok_or(TemplateError::NoCredentials(placeholder))?;
        check_credentials(found)?;
        Ok(found)
    };
    match name {
        "port" => Ok(values.port.to_string()),
        "allowedCIDRs" if values.allowed_cidrs.is_empty() => Ok("0.0.0.0/0 ::/0".into()),
        "allowedCIDRs" => Ok(values.allowed_cidrs.join(" ")),
        "usernameBase64" => Ok(base64(&credentials("usernameBase64")?.username)),
        "passwordBase64" => Ok(base64(&credentials("passwordBase64")?.password)),
        "usernamePlain" => plain("username", &credentials("usernamePlain")?.username),
        "passwordPlain" => plain("password", &credentials("passwordPlain")?.password),
        "leaseKeyBase64" => {
            let key = values.lease_key.ok_or(TemplateError::NoKey)?;
            Ok(base64(key.reveal()))
        },
        _ => Err(TemplateError::Unknown(name.to_owned())),
    }
}

/// Checks the networks for a server that identifies its clients by their address alone.
fn check_networks(networks: &[String]) -> Result<(), TemplateError> {
    if Auth::restricts_clients(networks) {
        Ok(())
    } else if networks.is_empty() {
        Err(TemplateError::Open("empty"))
    } else {
        Err(TemplateError::Open("the whole Internet"))
    }
}

/// Rejects credentials that do not fit into configuration files or an HTTP header (RFC 7617,
/// section 2), and empty ones.
fn check_credentials(credentials: &Credentials) -> Result<(), TemplateError> {
    let Credentials { username, password } = credentials;
    let has_control = |text: &str| text.chars().any(char::is_control);
    if username.is_empty() {
        Err(TemplateError::Unusable("username", "is empty"))
    } else if password.is_empty() {
        Err(TemplateError::Unusable("password", "is empty"))
    } else if has_control(username) {
        Err(TemplateError::Unusable(
            "username",
            "has control characters",
        ))
    } else if has_control(password) {
        Err(TemplateError::Unusable(
            "password",
            "has control characters (a line break at its end, perhaps)",
        ))
    } else if username.contains(':') {
        Err(TemplateError::Unusable("username", "has a colon"))
    } else {
        Ok(())
    }
}

fn base64(text: &str) -> String {
    data_encoding::BASE64.encode(text.as_bytes())
}

/// Returns a user name or a password unchanged, if it needs no quoting anywhere.
fn plain(what: &'static str, text: &str) -> Result<String, TemplateError> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    // Programs read a word that begins with a dash as an option.
    if text.chars().all(fits) && !text.starts_with('-') {
        Ok(text.to_owned())
    } else {
        Err(TemplateError::NotPlain(what))
    }
}

#[cfg(test)]
#[path = "cloud_init_tests.rs"]
mod tests;
