//! Parses and applies the filter of a list in the fake Compute Engine. It has the form `(field =
//! "value") (field = "value")`, and all terms must match. Other features of the real grammar are
//! errors here.

use serde_json::Value;

/// The field and the wanted value of each term.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Filter(Vec<(String, String)>);

impl Filter {
    /// Returns `None` for an invalid or unsupported filter.
    pub(super) fn read(text: &str) -> Option<Self> {
        let mut terms = Vec::new();
        let mut rest = text.trim();
        while !rest.is_empty() {
            let (term, after) = rest.strip_prefix('(')?.split_once(')')?;
            let (field, value) = term.split_once('=')?;
            let value = value.trim().strip_prefix('"')?.strip_suffix('"')?;
            terms.push((field.trim().to_owned(), value.to_owned()));
            rest = after.trim_start();
        }
        Some(Self(terms))
    }

    pub(super) fn matches(&self, instance: &Value) -> bool {
        let Self(terms) = self;
        terms.iter().all(|(field, wanted)| {
            // Label names contain no dots, so one split is enough.
            let found = match field.split_once('.') {
                Some((outer, inner)) => instance.get(outer).and_then(|value| value.get(inner)),
                None => instance.get(field),
            };
            found.and_then(Value::as_str) == Some(wanted)
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_terms_must_match() {
        let instance = json!({"name": "a", "labels": {"team": "x", "tier": "y"}});
        for (text, wanted) in [
            ("", true),
            (r#"(labels.team = "x")"#, true),
            (r#"(labels.team = "x") (labels.tier="y")"#, true),
            (r#"(labels.team = "x") (labels.tier = "z")"#, false),
            (r#"(labels.none = "x")"#, false),
            (r#"(name = "a")"#, true),
        ] {
            assert_eq!(
                Filter::read(text).unwrap().matches(&instance),
                wanted,
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_filters_are_refused() {
        for text in ["labels.team", "(a = b)", r#"(a = "b""#, r#"a = "b""#] {
            assert_eq!(Filter::read(text), None, "{text}");
        }
    }
}
