//! Parses the proxy user name of a client, which selects pool, labels, session and site, and checks its password.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use crawl_api::lease::PoolRef;
use crawl_api::target;
use percent_encoding::percent_decode_str;
use runtime_kit::names::{label_key_errors, label_value_errors};

use crate::Config;
use crate::refusal::{ForwarderRefusal, RefusalKind};

/// The user name that selects nothing, for clients that send a password only with a user name.
pub const DEFAULT_USER: &str = "-";
pub(crate) const EXIT_KEY: &str = "exit=";
const MAX_SESSION_LENGTH: usize = 128;
const KEYS: [&str; 4] = ["pool=", "selector=", "session=", "site="];

/// What a client's user name asks for. The forwarder's defaults fill in what the user name leaves out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Selection {
    pub(crate) pool: Option<PoolRef>,
    /// The labels in the user name. They replace the forwarder's selector.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) session: Option<String>,
    /// The host in `site=`.
    pub(crate) site: Option<String>,
    /// The name of an exit that `/turn` has given the client. The connection then goes through that exit.
    pub(crate) exit: Option<String>,
}

/// Reads `NAME` or `NAMESPACE/NAME`.
pub fn parse_pool(text: &str) -> Result<PoolRef, String> {
    let (namespace, name) = match text.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, text),
    };
    let is_name = |name: &str, max: usize| {
        let allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.');
        (1..=max).contains(&name.len()) && name.chars().all(allowed)
    };
    // These are Kubernetes' limits for the names of objects and of namespaces.
    if !is_name(name, 253) || namespace.is_some_and(|namespace| !is_name(namespace, 63)) {
        return Err("must be NAME or NAMESPACE/NAME, in lower case".to_owned());
    }
    Ok(PoolRef {
        name: name.to_owned(),
        namespace: namespace.map(str::to_owned),
    })
}

/// Checks the name of a session.
pub fn parse_session(text: &str) -> Result<String, String> {
    if !(1..=MAX_SESSION_LENGTH).contains(&text.chars().count()) || text.contains(char::is_control)
    {
        return Err(format!(
            "must have 1 to {MAX_SESSION_LENGTH} printable characters"
        ));
    }
    Ok(text.to_owned())
}

/// Returns the host of a host name or URL.
pub fn parse_site(text: &str) -> Result<String, String> {
    target::host(text).map_err(|error| error.to_string())
}

/// Reads a label, as `KEY=VALUE`. The other operators of selectors are refused, because they need commas and spaces.
fn parse_label(text: &str) -> Result<(String, String), String> {
    let is_valid = |(key, value): &(&str, &str)| {
        label_key_errors(key).is_empty() && label_value_errors(value).is_empty()
    };
    let label = text.split_once('=').filter(is_valid);
    let (key, value) = label.ok_or("must be one label, as in selector=geo=eu")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Selection {
    /// Parses a user name. No error repeats a part of the user name: it may be a password in the wrong place.
    fn parse(user: &str) -> Result<Self, String> {
        let mut selection = Self::default();
        if user.is_empty() || user == DEFAULT_USER {
            return Ok(selection);
        }
        let user = &*decode_keys(user);
        if let Some(exit) = user.strip_prefix(EXIT_KEY) {
            selection.exit = Some(exit.to_owned());
            return Ok(selection);
        }
        if !user.contains('=') {
            selection.session =
                Some(parse_session(user).map_err(|error| format!("the session {error}"))?);
            return Ok(selection);
        }
        for (index, part) in user.split(',').enumerate() {
            selection.add_part(index + 1, part)?;
        }
        Ok(selection)
    }

    /// Reads one `KEY=VALUE` of a user name. The parts are numbered from 1.
    fn add_part(&mut self, number: usize, part: &str) -> Result<(), String> {
        let (key, value) = part.split_once('=').unwrap_or_default();
        let invalid = |error| format!("the {key} {error}");
        let is_repeated = match key {
            "pool" => self
                .pool
                .replace(parse_pool(value).map_err(invalid)?)
                .is_some(),
            "session" => self
                .session
                .replace(parse_session(value).map_err(invalid)?)
                .is_some(),
            "site" => self
                .site
                .replace(parse_site(value).map_err(invalid)?)
                .is_some(),
            "selector" => {
                let (label, wanted) = parse_label(value).map_err(invalid)?;
                let earlier = self.labels.insert(label, wanted);
                if earlier.is_some() {
                    return Err("the selector has the same label twice".to_owned());
                }
                false
            },
            _ => {
                return Err(format!(
                    "part {number} has an unknown key: use pool=, session=, site=, or selector= before each label"
                ));
            },
        };
        if is_repeated {
            return Err(format!("it has {key}= twice"));
        }
        Ok(())
    }
}

/// Decodes a user name whose keys are percent-encoded. Node's `URL` percent-encodes the `=` in a user name, and axios sends
/// it like that. Taken for a session, such a name would silently get the default pool.
fn decode_keys(user: &str) -> Cow<'_, str> {
    let mut user = Cow::Borrowed(user);
    // A URL that was encoded already is encoded twice.
    for _ in 0..2 {
        let is_encoded = user.contains('%')
            && ["%3D", "%3d", "%253D", "%253d"]
                .iter()
                .any(|equals| user.contains(equals));
        // In `session=a%3Db`, the client has sent the keys as they are, so the value is meant as it is, too.
        if is_encoded && !user.contains('=') {
            user = percent_decode_str(&user)
                .decode_utf8_lossy()
                .into_owned()
                .into();
        }
    }
    user
}

/// Who may use a port.
#[derive(Clone, Copy)]
pub(crate) struct Access<'a> {
    pub(crate) config: &'a Config,
    /// Whether a client without a user name gets a 407. Browsers and Java send their user name only after that, and without
    /// it their sessions would be merged.
    pub(crate) challenges: bool,
}

impl Access<'_> {
    pub(crate) fn needs_user(self) -> bool {
        self.challenges || self.config.password.is_some()
    }

    /// Checks the value of `Proxy-Authorization`, and returns what its user name selects.
    pub(crate) fn of_header(self, header: Option<&[u8]>) -> Result<Selection, ForwarderRefusal> {
        let Some(header) = header else {
            return self.anonymous();
        };
        let invalid = |text: &str| RefusalKind::InvalidUserName.because(text);
        let decoded = decode_basic(header).unwrap_or_default();
        let colon = decoded
            .iter()
            .position(|byte| *byte == b':')
            .ok_or_else(|| {
                invalid("Proxy-Authorization must be Basic, with USER:PASSWORD in Base64")
            })?;
        let user = &decoded[..colon];
        let password = &decoded[colon + 1..];
        // Refuse a user name with a colon in it. In `site=example.com:8443,session=a`, the session would silently become
        // part of the password.
        let name = String::from_utf8_lossy(user);
        let after_colon = String::from_utf8_lossy(password);
        let rest = decode_keys(&after_colon);
        let has_keys = decode_keys(&name).contains('=');
        let continues_name = rest.starts_with("//") || KEYS.iter().any(|key| rest.contains(key));
        if has_keys && continues_name {
            return Err(invalid(
                "a colon ends the user name: write the site without scheme and port",
            ));
        }
        self.of_user(user, password)
    }

    /// Returns the defaults for a client without a user name, if the port allows such clients.
    pub(crate) fn anonymous(self) -> Result<Selection, ForwarderRefusal> {
        if self.needs_user() {
            return Err(RefusalKind::UserNameRequired.because(
                "send a session or pool=NAME,session=NAME,site=HOST as the user name, or use the port without authentication",
            ));
        }
        Ok(self.with_defaults(Selection::default()))
    }

    /// Checks the password, and returns what the user name selects.
    pub(crate) fn of_user(
        self,
        user: &[u8],
        password: &[u8],
    ) -> Result<Selection, ForwarderRefusal> {
        let expected = self.config.password.as_ref();
        if expected.is_some_and(|expected| !is_equal(expected.as_bytes(), password)) {
            return Err(RefusalKind::WrongPassword.because("use the password in HTTP_PROXY"));
        }
        let user = str::from_utf8(user).map_err(|_| "it is not UTF-8".to_owned());
        match user.and_then(Selection::parse) {
            Ok(selection) => Ok(self.with_defaults(selection)),
            Err(problem) => Err(RefusalKind::InvalidUserName
                .because(format!("the user name is invalid: {problem}"))),
        }
    }

    fn with_defaults(self, given: Selection) -> Selection {
        let lease = &self.config.lease;
        // Labels alone select in the whole namespace. But only a pool leads into another one, and
        // they take the place of the default labels if there are any.
        let default_pool = lease.pool_ref.as_ref().filter(|pool| {
            given.labels.is_empty() || pool.namespace.is_some() || lease.selector.is_some()
        });
        Selection {
            pool: given.pool.or_else(|| default_pool.cloned()),
            labels: given.labels,
            session: given.session.or_else(|| lease.session.clone()),
            site: given.site.or_else(|| lease.target.clone()),
            exit: given.exit,
        }
    }
}

fn decode_basic(header: &[u8]) -> Option<Vec<u8>> {
    let (scheme, encoded) = header.split_at_checked("Basic ".len())?;
    let is_basic = scheme.eq_ignore_ascii_case(b"Basic ");
    let unpadded = str::from_utf8(encoded).ok()?.trim().trim_end_matches('=');
    STANDARD_NO_PAD.decode(unpadded).ok().filter(|_| is_basic)
}

/// Compares two passwords. It takes as long for a good guess as for a bad one.
fn is_equal(left: &[u8], right: &[u8]) -> bool {
    let difference = left.iter().zip(right).fold(0, |sum, (a, b)| sum | (a ^ b));
    left.len() == right.len() && std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_mistake_is_named_and_not_taken_for_a_session() {
        for (user, problem) in [
            ("account=a", "part 1 has an unknown key"),
            ("pool=eu,a", "part 2 has an unknown key"),
            ("pool=eu,", "part 2 has an unknown key"),
            ("session=", "the session must have 1 to 128"),
            ("session=a,session=b", "session= twice"),
            ("pool=EU", "the pool must be NAME"),
            ("pool=a/b/c", "the pool must be NAME"),
            ("selector=geo", "the selector must be one label"),
            ("selector=geo!=eu", "the selector must be one label"),
            ("selector=geo=e u", "the selector must be one label"),
            ("selector=geo=eu,tier=gold", "selector= before each label"),
            ("selector=geo=eu,selector=geo=us", "the same label twice"),
            ("site=a b", "the site must be a host"),
            ("a\nb", "the session must have"),
            (&"a".repeat(129), "the session must have"),
        ] {
            let error = Selection::parse(user).unwrap_err();
            assert!(error.contains(problem), "{user}: {error}");
        }
    }

    #[test]
    fn keys_that_a_client_has_percent_encoded_are_decoded() {
        let expected = Selection::parse("pool=fleet/vendor,session=a@b");
        for user in [
            "pool%3Dfleet%2Fvendor,session%3Da%40b",
            "pool%3dfleet%2fvendor%2csession%3da@b",
            "pool%253Dfleet%252Fvendor,session%253Da%2540b",
        ] {
            assert_eq!(Selection::parse(user), expected, "{user}");
        }
        assert!(Selection::parse("account%3Da").is_err());
        for (user, session) in [("a%40b", "a%40b"), ("session=a%3D", "a%3D")] {
            assert_eq!(Selection::parse(user).unwrap().session.unwrap(), session);
        }
    }

    /// The example of RFC 7617.
    #[test]
    fn basic_credentials_are_decoded() {
        for header in [
            "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==",
            "basic  QWxhZGRpbjpvcGVuIHNlc2FtZQ",
        ] {
            assert_eq!(
                decode_basic(header.as_bytes()).unwrap(),
                b"Aladdin:open sesame"
            );
        }
        assert_eq!(decode_basic(b"Bearer QQ=="), None);
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn keys_may_come_in_any_order(
            session in "[^,\\pC]{1,20}",
            order in Just(vec![0, 1, 2]).prop_shuffle(),
        ) {
            let parts = ["pool=fleet/eu".to_owned(), format!("session={session}"), "site=Shop.example.com".to_owned()];
            let user: Vec<_> = order.iter().map(|index: &usize| parts[*index].as_str()).collect();
            prop_assert_eq!(Selection::parse(&user.join(",")), Ok(Selection {
                pool: Some(PoolRef { name: "eu".into(), namespace: Some("fleet".into()) }),
                session: Some(session),
                site: Some("shop.example.com".into()),
                ..Selection::default()
            }));
        }

        #[test]
        fn each_part_of_a_user_name_is_used_or_refused_without_being_repeated(
            user in "((pool|site|session|hunter2|)=?(hunter2|[ -~]|)[,=]?){1,4}",
        ) {
            match Selection::parse(&user) {
                Err(error) => prop_assert!(!error.contains("hunter2")),
                Ok(Selection { pool, session, site, .. }) if user.contains('=') => {
                    let used = [pool.is_some(), session.is_some(), site.is_some()];
                    prop_assert_eq!(used.iter().filter(|used| **used).count(), user.split(',').count());
                },
                Ok(_) if user.is_empty() || user == DEFAULT_USER => {},
                Ok(selection) => prop_assert_eq!(selection.session, Some(user)),
            }
        }
    }
}
