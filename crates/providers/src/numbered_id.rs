//! The ids of instances and operations in clouds that number them.

use std::fmt;

use runtime_kit::ErrorClass;

use super::Error;

/// A zone and a number, written as `fsn1/17`. Unlike a name, the number is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NumberedId<'a> {
    pub(super) zone: &'a str,
    pub(super) number: u64,
}

impl<'a> NumberedId<'a> {
    /// Parses an ID that begins with `prefix`.
    ///
    /// # Errors
    /// The text is not `prefix`, a zone and a number. It may be the id of another cloud.
    pub(super) fn parse(prefix: &str, text: &'a str) -> Result<Self, Error> {
        let parse = |rest: &'a str| {
            let (zone, number) = rest.split_once('/')?;
            let number = number.parse().ok()?;
            (!zone.is_empty()).then_some(Self { zone, number })
        };
        text.strip_prefix(prefix).and_then(parse).ok_or_else(|| {
            let message = format!("the ID {text:?} is not of the form {prefix}ZONE/NUMBER");
            Error::new(ErrorClass::Invalid, message)
        })
    }
}

impl fmt::Display for NumberedId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.zone, self.number)
    }
}

#[cfg(test)]
mod tests {
    use runtime_kit::Classify;

    use super::*;

    #[test]
    fn an_id_has_a_zone_and_other_ids_are_refused() {
        let id = NumberedId::parse("hcloud://", "hcloud://fsn1/42").unwrap();
        assert_eq!(id.zone, "fsn1");
        assert_eq!(id.number, 42);
        assert_eq!(id.to_string(), "fsn1/42");
        for text in [
            "",
            "42",
            "hcloud://42",
            "hcloud:///42",
            "hcloud://fsn1/name",
            "hcloud://fsn1/42/x",
            "gce://p/fsn1/42",
        ] {
            let error = NumberedId::parse("hcloud://", text).unwrap_err();
            assert_eq!(error.class(), ErrorClass::Invalid, "{text}");
        }
    }
}
