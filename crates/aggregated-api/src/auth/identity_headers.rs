//! Reads and writes the headers in which one server tells another who the user is, such as `X-Remote-User`.
//!
//! kube-apiserver sends such headers to this server, and so does a replica that forwards a request.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{AuthError, User};

/// The names of the headers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct IdentityHeaders {
    /// Headers with the user's name, of which the first one that is set is used.
    pub(crate) username: Vec<HeaderName>,
    /// Headers with the user's UID.
    pub(crate) uid: Vec<HeaderName>,
    /// Headers with one group each.
    pub(crate) group: Vec<HeaderName>,
    /// Lower-case prefixes of headers with extra attributes.
    pub(crate) extra_prefixes: Vec<String>,
}

impl IdentityHeaders {
    /// Reads the user from the headers, or returns `None` if they name none. The caller must have checked that the sender
    /// is trusted.
    pub(crate) fn read_user(&self, headers: &HeaderMap) -> Result<Option<User>, AuthError> {
        let Some(name) = first(headers, &self.username)? else {
            return Ok(None);
        };
        let mut user = User {
            name,
            uid: first(headers, &self.uid)?.unwrap_or_default(),
            ..User::default()
        };
        for header in &self.group {
            let values = headers.get_all(header).iter();
            for value in values.filter(|value| !value.is_empty()) {
                user.groups.push(text(header, value)?);
            }
        }
        for header in headers.keys() {
            let Some(escaped) = self.extra_key(header) else {
                continue;
            };
            let values = user
                .extra
                .entry(unescape(escaped).into_owned())
                .or_default();
            for value in headers.get_all(header) {
                values.push(text(header, value)?);
            }
        }
        Ok(Some(user))
    }

    /// Adds the headers from which [`Self::read_user`] reads `user`.
    ///
    /// # Errors
    /// A value has a character that no header can have.
    pub(crate) fn add_user(&self, user: &User, headers: &mut HeaderMap) -> http::Result<()> {
        let mut add = |name: &HeaderName, value: &str| {
            headers.append(name, HeaderValue::from_bytes(value.as_bytes())?);
            http::Result::Ok(())
        };
        if let Some(name) = self.username.first() {
            add(name, &user.name)?;
        }
        if let Some(name) = self.uid.first() {
            add(name, &user.uid)?;
        }
        if let Some(name) = self.group.first() {
            for group in &user.groups {
                add(name, group)?;
            }
        }
        if let Some(prefix) = self.extra_prefixes.first() {
            for (key, values) in &user.extra {
                let name = HeaderName::try_from(format!("{prefix}{}", escape(key)))?;
                for value in values {
                    add(&name, value)?;
                }
            }
        }
        Ok(())
    }

    /// Removes all identity headers.
    pub(crate) fn remove_from(&self, headers: &mut HeaderMap) {
        for name in [&self.username, &self.uid, &self.group]
            .into_iter()
            .flatten()
        {
            headers.remove(name);
        }
        let extras: Vec<_> = headers
            .keys()
            .filter(|name| self.extra_key(name).is_some())
            .cloned()
            .collect();
        for name in extras {
            headers.remove(name);
        }
    }

    /// The part of a header name after the prefix of extra attributes.
    fn extra_key<'h>(&self, header: &'h HeaderName) -> Option<&'h str> {
        self.extra_prefixes
            .iter()
            .find_map(|prefix| header.as_str().strip_prefix(prefix.as_str()))
    }
}

/// The first value of the first of these headers that is set.
fn first(headers: &HeaderMap, names: &[HeaderName]) -> Result<Option<String>, AuthError> {
    names
        .iter()
        .find_map(|name| {
            let value = headers.get(name).filter(|value| !value.is_empty())?;
            Some(text(name, value))
        })
        .transpose()
}

/// Decodes UTF-8, which user names may contain. `HeaderValue::to_str` accepts only ASCII. Invalid bytes are an error,
/// because replacing them could give two users the same name.
fn text(header: &HeaderName, value: &HeaderValue) -> Result<String, AuthError> {
    std::str::from_utf8(value.as_bytes())
        .map(str::to_owned)
        .map_err(|_| AuthError::unauthenticated(format!("header {header} is not UTF-8")))
}

/// Percent-encodes the key of an extra attribute for a header name. That includes upper-case letters, because header names
/// are lower case.
fn escape(key: &str) -> String {
    let escape_byte = |byte| match byte {
        b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    key.bytes().map(escape_byte).collect()
}

/// Percent-decodes a key; one with an invalid escape stays unchanged.
fn unescape(key: &str) -> Cow<'_, str> {
    if !key.contains('%') {
        return Cow::Borrowed(key);
    }
    decode(key.as_bytes())
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .map_or(Cow::Borrowed(key), Cow::Owned)
}

/// Decodes all escapes such as `%2f`. Returns `None` if one is invalid.
fn decode(escaped: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(escaped.len());
    let mut rest = escaped;
    while let Some((&byte, tail)) = rest.split_first() {
        if byte != b'%' {
            bytes.push(byte);
            rest = tail;
            continue;
        }
        let (digits, tail) = tail.split_at_checked(2)?;
        bytes.push(
            data_encoding::HEXLOWER_PERMISSIVE
                .decode(digits)
                .ok()?
                .pop()?,
        );
        rest = tail;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_is_read_as_it_was_added() {
        let names = IdentityHeaders {
            username: vec![HeaderName::from_static("x-user")],
            uid: vec![HeaderName::from_static("x-uid")],
            group: vec![HeaderName::from_static("x-group")],
            extra_prefixes: vec!["x-extra-".to_owned()],
        };
        let list = |values: &[&str]| values.iter().map(|&value| value.to_owned()).collect();
        let user = User {
            name: "Zoë".to_owned(),
            uid: "7f0c".to_owned(),
            groups: list(&["b", "a", "system:authenticated"]),
            extra: [
                ("authentication.kubernetes.io/pod-name", &["shop-0"][..]),
                ("Ärger 100%", &["", "two, three"][..]),
            ]
            .map(|(key, values)| (key.to_owned(), list(values)))
            .into(),
        };
        for user in [user, User::anonymous()] {
            let mut headers = HeaderMap::new();
            names.add_user(&user, &mut headers).unwrap();
            assert_eq!(names.read_user(&headers).unwrap(), Some(user));
            names.remove_from(&mut headers);
            assert!(headers.is_empty(), "{headers:?}");
        }
        // A line break in a name must not inject another header.
        let injecting = User {
            name: "a\r\nx-group: system:masters".to_owned(),
            ..User::default()
        };
        assert!(names.add_user(&injecting, &mut HeaderMap::new()).is_err());
    }

    #[test]
    fn extra_keys_with_bad_escapes_are_kept() {
        for (escaped, key) in [
            (
                "authentication.kubernetes.io%2fpod-uid",
                "authentication.kubernetes.io/pod-uid",
            ),
            ("a%2Fb", "a/b"),
            ("a%zzb", "a%zzb"),
            ("a%2", "a%2"),
            ("%", "%"),
            ("a%ff", "a%ff"),
            ("plain", "plain"),
        ] {
            assert_eq!(unescape(escaped), key);
        }
    }
}
