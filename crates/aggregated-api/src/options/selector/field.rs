//! Parses a `fieldSelector`, such as `metadata.name=x,status.zone!=a`, and matches objects against it.
//!
//! The grammar and the error messages are those of `k8s.io/apimachinery/pkg/fields`. Commas separate the *terms*. Each
//! compares a field with a value by `=`, `==` or `!=`, and an object must match all of them.

use crate::error::ApiError;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

/// A parsed `fieldSelector` over `metadata.name`, `metadata.namespace` and the selectable fields of a kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FieldSelector(Vec<Term>);

/// One comparison of a field selector.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    field: Field,
    /// Whether the operator is `=` or `==`, and not `!=`.
    must_equal: bool,
    value: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Field {
    Name,
    Namespace,
    /// Such as `status.healthy`.
    Path(String),
}

impl FieldSelector {
    /// Parses the query parameter. A backslash escapes `\`, `,` and `=` in a value.
    ///
    /// # Errors
    /// 400 for a syntax error.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        let terms = split_terms(text)
            .into_iter()
            .filter(|term| !term.is_empty())
            .map(|term| {
                let (field, must_equal, value) = split_term(term).ok_or_else(|| {
                    format!("invalid selector: '{text}'; can't understand '{term}'")
                })?;
                let field = match field {
                    NAME => Field::Name,
                    NAMESPACE => Field::Namespace,
                    path => Field::Path(path.to_owned()),
                };
                Ok(Term {
                    field,
                    must_equal,
                    value: unescaped(value)?,
                })
            })
            .collect::<Result<Vec<_>, String>>()
            .map_err(ApiError::bad_request)?;
        Ok(Self(terms))
    }

    /// Checks that the kind has all fields. `selectable` are those that it declares.
    ///
    /// # Errors
    /// 400 for an unknown field.
    pub(crate) fn check_fields(&self, selectable: &[String]) -> Result<(), ApiError> {
        for term in &self.0 {
            if let Field::Path(path) = &term.field
                && !selectable.contains(path)
            {
                let known: Vec<_> = [NAME, NAMESPACE]
                    .into_iter()
                    .chain(selectable.iter().map(String::as_str))
                    .map(|field| format!("{field:?}"))
                    .collect();
                return Err(ApiError::bad_request(format!(
                    "{path:?} is not a known field selector: only {}",
                    known.join(", ")
                )));
            }
        }
        Ok(())
    }

    /// The selector for the object with this name.
    pub(crate) fn name(name: &str) -> Self {
        Self(vec![Term {
            field: Field::Name,
            must_equal: true,
            value: name.to_owned(),
        }])
    }

    /// Whether every object matches.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name, if the selector requires one.
    pub(crate) fn exact_name(&self) -> Option<&str> {
        self.required_value(&Field::Name)
    }

    /// The namespace, if the selector requires one.
    pub(crate) fn exact_namespace(&self) -> Option<&str> {
        self.required_value(&Field::Namespace)
    }

    fn required_value(&self, field: &Field) -> Option<&str> {
        self.0
            .iter()
            .find(|term| term.field == *field && term.must_equal)
            .map(|term| term.value.as_str())
    }

    /// Whether an object matches. `json_at` returns the JSON of a selectable field, which is empty if the field is missing.
    pub(crate) fn matches<'a>(
        &self,
        namespace: &str,
        name: &str,
        json_at: impl Fn(&str) -> &'a [u8],
    ) -> bool {
        self.0.iter().all(|term| {
            let is_equal = match &term.field {
                Field::Name => name == term.value,
                Field::Namespace => namespace == term.value,
                Field::Path(path) => has_text(json_at(path), &term.value),
            };
            is_equal == term.must_equal
        })
    }
}

/// Whether the JSON of a field stands for this text. That of a missing field is empty, as in `k8s.io/apiextensions-apiserver`.
fn has_text(json: &[u8], text: &str) -> bool {
    match json {
        [b'"', plain @ .., b'"'] if !plain.contains(&b'\\') => plain == text.as_bytes(),
        [b'"', ..] => serde_json::from_slice::<String>(json).is_ok_and(|decoded| decoded == text),
        b"null" | [b'[' | b'{', ..] => text.is_empty(),
        _ => json == text.as_bytes(),
    }
}

/// Splits at commas that are not escaped.
fn split_terms(text: &str) -> Vec<&str> {
    let mut follows_backslash = false;
    text.split(|c| {
        let is_escaped = follows_backslash;
        follows_backslash = c == '\\' && !is_escaped;
        c == ',' && !is_escaped
    })
    .collect()
}

/// Returns the field, whether the value must be equal, and the value.
fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    let (field, value) = term.split_once('=')?;
    match field.strip_suffix('!') {
        Some(field) => Some((field, false, value)),
        None => Some((field, true, value.strip_prefix('=').unwrap_or(value))),
    }
}

/// Removes the backslashes from the value of a field selector. Fails for an unknown escape, and for a bare `,` or `=`.
fn unescaped(value: &str) -> Result<String, String> {
    let mut plain = String::with_capacity(value.len());
    let mut rest = value.chars();
    while let Some(c) = rest.next() {
        match c {
            '\\' => match rest.next() {
                Some(c @ ('\\' | ',' | '=')) => plain.push(c),
                other => {
                    let sequence: String = std::iter::once('\\').chain(other).collect();
                    return Err(format!(
                        "invalid field selector: invalid escape sequence: {sequence}"
                    ));
                },
            },
            ',' | '=' => {
                return Err(format!(
                    "invalid field selector: unescaped character in value: {}",
                    u32::from(c)
                ));
            },
            c => plain.push(c),
        }
    }
    Ok(plain)
}
