//! Parses the `labelSelector` and `fieldSelector` of a list or watch, and matches objects against them. They have
//! the grammar of `k8s.io/apimachinery/pkg/labels` and `fields`.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use runtime_kit::names::{label_key_errors, label_value_errors};
use serde_json::Value;

use crate::error::{ApiError, listed};

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

/// A parsed `labelSelector`. An object must match all requirements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LabelSelector(Vec<Requirement>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    operator: Operator,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Operator {
    Exists,
    Absent,
    In(Vec<String>),
    NotIn(Vec<String>),
    Greater(i64),
    Less(i64),
}

impl LabelSelector {
    /// Parses the query parameter.
    ///
    /// # Errors
    /// 400 for a syntax error, or for an invalid label key or value.
    pub(crate) fn parse(text: &str) -> Result<Self, ApiError> {
        Parser::new(text)
            .selector()
            .map(Self)
            .map_err(ApiError::bad_request)
    }

    /// Whether every object matches.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an object matches. `value_of` looks up its labels.
    pub(crate) fn matches<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|requirement| {
            let value = value_of(&requirement.key);
            match &requirement.operator {
                Operator::Exists => value.is_some(),
                Operator::Absent => value.is_none(),
                Operator::In(set) => {
                    value.is_some_and(|value| set.iter().any(|member| member == value))
                },
                Operator::NotIn(set) => {
                    value.is_none_or(|value| !set.iter().any(|member| member == value))
                },
                Operator::Greater(bound) => number(value).is_some_and(|n| n > *bound),
                Operator::Less(bound) => number(value).is_some_and(|n| n < *bound),
            }
        })
    }
}

fn number(value: Option<&str>) -> Option<i64> {
    value.and_then(|v| v.parse().ok())
}

/// Tokens that are not words.
const SYMBOLS: [&str; 9] = ["==", "!=", "=", "!", ",", "(", ")", ">", "<"];

/// A parser with one token of lookahead. An empty token is the end of the text. Error messages are those of
/// `k8s.io/apimachinery/pkg/labels`.
struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str) -> Self {
        Self { rest: text }
    }

    fn peek(&mut self) -> &'a str {
        let space = |c: char| matches!(c, ' ' | '\t' | '\r' | '\n');
        self.rest = self.rest.trim_start_matches(space);
        if let Some(symbol) = SYMBOLS.iter().find(|s| self.rest.starts_with(**s)) {
            return symbol;
        }
        let end = self.rest.find(|c| space(c) || "=!,()<>".contains(c));
        self.rest
            .get(..end.unwrap_or(self.rest.len()))
            .unwrap_or_default()
    }

    fn take(&mut self) -> &'a str {
        let token = self.peek();
        self.rest = self.rest.get(token.len()..).unwrap_or_default();
        token
    }

    fn selector(mut self) -> Result<Vec<Requirement>, String> {
        let mut requirements = Vec::new();
        let first = self.peek();
        if first.is_empty() {
            return Ok(requirements);
        }
        if !is_word(first) && first != "!" {
            return Err(format!(
                "found '{first}', expected: !, identifier, or 'end of string'"
            ));
        }
        loop {
            let requirement = self
                .requirement()
                .map_err(|why| format!("unable to parse requirement: {why}"))?;
            requirements.push(requirement);
            match self.take() {
                "" => return Ok(requirements),
                "," => {},
                other => {
                    return Err(format!("found '{other}', expected: ',' or 'end of string'"));
                },
            }
            let next = self.peek();
            if !is_word(next) && next != "!" {
                return Err(format!("found '{next}', expected: identifier after ','"));
            }
        }
    }

    /// Parses one requirement, such as `!a`, `a=b` or `a in (b,c)`.
    fn requirement(&mut self) -> Result<Requirement, String> {
        let absent = self.peek() == "!";
        if absent {
            self.take();
        }
        let key = self.take();
        if !is_word(key) {
            return Err(format!("found '{key}', expected: identifier"));
        }
        let errors = label_key_errors(key);
        if !errors.is_empty() {
            return Err(format!(
                "<nil>: Invalid value: {key:?}: {}",
                errors.join("; ")
            ));
        }
        let operator = match self.peek() {
            _ if absent => Operator::Absent,
            "" | "," => Operator::Exists,
            _ => match self.take() {
                "=" | "==" => Operator::In(valid_values(key, [self.value()?])?),
                "!=" => Operator::NotIn(valid_values(key, [self.value()?])?),
                "in" => Operator::In(valid_values(key, self.set()?)?),
                "notin" => Operator::NotIn(valid_values(key, self.set()?)?),
                ">" => Operator::Greater(self.bound(key)?),
                "<" => Operator::Less(self.bound(key)?),
                other => {
                    return Err(format!(
                        "found '{other}', expected: in, notin, =, ==, !=, gt, lt"
                    ));
                },
            },
        };
        Ok(Requirement {
            key: key.to_owned(),
            operator,
        })
    }

    /// The value after an operator, which can be empty.
    fn value(&mut self) -> Result<&'a str, String> {
        match self.peek() {
            "" | "," => Ok(""),
            word if is_word(word) => Ok(self.take()),
            other => Err(format!("found '{other}', expected: identifier")),
        }
    }

    /// The number after `>` or `<`.
    fn bound(&mut self, key: &str) -> Result<i64, String> {
        let text = self.value()?;
        let Ok(bound) = text.parse() else {
            let why = "for 'Gt', 'Lt' operators, the value must be an integer";
            let first = format!("values[0]: Invalid value: {text:?}: {why}");
            return Err(aggregate(first, valid_values(key, [text]).err()));
        };
        valid_values(key, [text]).map(|_| bound)
    }

    /// Values in parentheses. Each can be empty.
    fn set(&mut self) -> Result<BTreeSet<&'a str>, String> {
        let open = self.take();
        if open != "(" {
            return Err(format!("found '{open}' expected: '('"));
        }
        let mut values = BTreeSet::new();
        loop {
            let next = self.peek();
            if is_word(next) {
                values.insert(self.take());
            } else if next == "," || next == ")" {
                values.insert("");
            } else {
                return Err(format!("found '{next}', expected: ',', ')' or identifier"));
            }
            match self.take() {
                ")" => return Ok(values),
                "," => {},
                other => return Err(format!("found '{other}', expected: ',' or ')'")),
            }
        }
    }
}

fn is_word(token: &str) -> bool {
    !token.is_empty() && !SYMBOLS.contains(&token)
}

/// Checks that each value is a valid label value, and returns the values. `key` is only for the error message.
fn valid_values<'a>(
    key: &str,
    values: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<String>, String> {
    let values: Vec<_> = values.into_iter().map(ToOwned::to_owned).collect();
    let mut errors = values.iter().enumerate().filter_map(|(index, value)| {
        let errors = label_value_errors(value);
        (!errors.is_empty()).then(|| {
            let why = errors.join("; ");
            format!("values[{index}][{key}]: Invalid value: {value:?}: {why}")
        })
    });
    match errors.next() {
        None => Ok(values),
        Some(first) => Err(aggregate(first, errors)),
    }
}

/// Joins errors as Go's aggregate errors do: a single one stays as it is, and several become a list in brackets.
fn aggregate(first: String, others: impl IntoIterator<Item = String>) -> String {
    let mut others = others.into_iter().peekable();
    if others.peek().is_none() {
        return first;
    }
    format!(
        "[{}]",
        listed(std::iter::once(first).chain(others), ", ", 0)
    )
}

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

    /// Whether an object matches. `object` is called only if the selector has other fields than name and namespace.
    pub(crate) fn matches(
        &self,
        namespace: &str,
        name: &str,
        object: impl FnOnce() -> Value,
    ) -> bool {
        let object = LazyCell::new(object);
        self.0.iter().all(|term| {
            let is_equal = match &term.field {
                Field::Name => name == term.value,
                Field::Namespace => namespace == term.value,
                Field::Path(path) => text_at(&object, path) == term.value,
            };
            is_equal == term.must_equal
        })
    }
}

/// The value of a field as text; empty if it is missing, as in `k8s.io/apiextensions-apiserver`.
fn text_at(object: &Value, path: &str) -> String {
    match object.pointer(&format!("/{}", path.replace('.', "/"))) {
        Some(Value::String(text)) => text.clone(),
        Some(value @ (Value::Bool(_) | Value::Number(_))) => value.to_string(),
        Some(Value::Null | Value::Array(_) | Value::Object(_)) | None => String::new(),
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Looks up the labels of a text such as `a=x,b=y`.
    fn labels<'a>(text: &'a str) -> impl Fn(&str) -> Option<&'a str> {
        move |key| {
            text.split(',')
                .filter_map(|pair| pair.split_once('='))
                .find_map(|(other, value)| (other == key).then_some(value))
        }
    }

    #[test]
    fn label_selectors_match_as_kubernetes_defines_them() {
        for (selector, object, expected) in [
            ("", "a=1", true),
            ("a=1", "a=1", true),
            ("a==1", "a=2", false),
            ("a!=1", "b=1", true),
            ("a!=1", "a=1", false),
            ("a", "a=1", true),
            ("!a", "a=1", false),
            ("!a", "b=1", true),
            ("a in (x, y),!b", "a=y", true),
            ("a in (x,y)", "a=z", false),
            ("a notin (x,y)", "c=1", true),
            ("a notin (x)", "a=x", false),
            ("a>3", "a=4", true),
            ("a<3", "a=4", false),
            ("a=", "a=", true),
            ("example.com/a=b,c", "example.com/a=b,c=", true),
        ] {
            let parsed = LabelSelector::parse(selector).unwrap();
            assert_eq!(
                parsed.matches(labels(object)),
                expected,
                "{selector} on {object}"
            );
        }
    }

    #[test]
    fn label_values_can_be_empty_and_labels_can_have_the_names_of_operators() {
        for (selector, object, expected) in [
            ("a in ()", "a=", true),
            ("a in (x,)", "a=", true),
            ("a in (,,x)", "a=x", true),
            ("a in (,x)", "a=y", false),
            ("a=,b", "a=,b=1", true),
            ("a=in", "a=in", true),
            ("in in (notin)", "in=notin", true),
            ("!in", "a=1", true),
            (" a\t=\n1 ", "a=1", true),
        ] {
            let parsed = LabelSelector::parse(selector).expect(selector);
            assert_eq!(
                parsed.matches(labels(object)),
                expected,
                "{selector} on {object}"
            );
        }
    }

    // The texts are those of k8s.io/apimachinery/pkg/labels/selector.go.
    #[test]
    fn malformed_label_selectors_are_refused_with_the_reason() {
        for (bad, why) in [
            (
                "a b",
                "unable to parse requirement: found 'b', expected: in, notin, =, ==, !=, gt, lt",
            ),
            ("!a=b", "found '=', expected: ',' or 'end of string'"),
            (
                "a in x",
                "unable to parse requirement: found 'x' expected: '('",
            ),
            ("a in (x", "found '', expected: ',' or ')'"),
            ("a in (=", "found '=', expected: ',', ')' or identifier"),
            (
                "=x",
                "found '=', expected: !, identifier, or 'end of string'",
            ),
            (
                ",",
                "found ',', expected: !, identifier, or 'end of string'",
            ),
            ("a,", "found '', expected: identifier after ','"),
            ("a==b=c", "found '=', expected: ',' or 'end of string'"),
            (
                "a=(b",
                "unable to parse requirement: found '(', expected: identifier",
            ),
            (
                "a>x",
                "unable to parse requirement: values[0]: Invalid value: \"x\": for 'Gt', 'Lt' operators, the value must be an integer",
            ),
            (
                "%",
                "unable to parse requirement: <nil>: Invalid value: \"%\": name part must consist of",
            ),
            ("a in (x))", "found ')', expected: ',' or 'end of string'"),
            ("-a=1", "Invalid value: \"-a\""),
            (
                "a=-b",
                "unable to parse requirement: values[0][a]: Invalid value: \"-b\": a valid label must be an empty string",
            ),
            (
                "a in (b,-c)",
                "unable to parse requirement: values[0][a]: Invalid value: \"-c\": ",
            ),
            ("a=ü", "Invalid value: \"ü\""),
        ] {
            let error = LabelSelector::parse(bad).expect_err(bad);
            assert_eq!(error.code(), 400, "{bad}");
            assert!(error.to_string().contains(why), "{bad}: {error}");
        }
    }

    #[test]
    fn field_selectors_support_name_and_namespace() {
        let selector = FieldSelector::parse("metadata.name=x,metadata.namespace!=n").unwrap();
        let matches = |namespace, name| selector.matches(namespace, name, || unreachable!());
        assert!(matches("m", "x"));
        assert!(!matches("n", "x"));
        assert!(!matches("m", "y"));
        assert_eq!(selector.exact_name(), Some("x"));
        let escaped = FieldSelector::parse(r"metadata.name==a\,b\=c\\,").unwrap();
        assert_eq!(escaped.exact_name(), Some(r"a,b=c\"));
    }

    #[test]
    fn field_selectors_support_the_fields_that_a_kind_declares() {
        let object = json!({"status": {"healthy": true, "active": 3, "zone": "a"}});
        for (text, expected) in [
            ("status.healthy=true,status.active=3,status.zone=a", true),
            ("status.healthy!=true", false),
            ("status.missing=", true),
        ] {
            let selector = FieldSelector::parse(text).unwrap();
            let matches = selector.matches("n", "x", || object.clone());
            assert_eq!(matches, expected, "{text}");
        }
        let selector = FieldSelector::parse("status.healthy=true").unwrap();
        assert!(
            selector
                .check_fields(&["status.healthy".to_owned()])
                .is_ok()
        );
        let refused = selector.check_fields(&["status.zone".to_owned()]);
        assert_eq!(
            refused.unwrap_err().to_string(),
            r#""status.healthy" is not a known field selector: only "metadata.name", "metadata.namespace", "status.zone""#
        );
    }

    // The texts are those of k8s.io/apimachinery/pkg/fields/selector.go.
    #[test]
    fn malformed_field_selectors_are_refused_with_the_reason() {
        for (bad, why) in [
            (
                "spec.foo=1",
                r#""spec.foo" is not a known field selector: only "metadata.name", "metadata.namespace""#,
            ),
            (
                "metadata.name",
                "invalid selector: 'metadata.name'; can't understand 'metadata.name'",
            ),
            (
                r"metadata.name=\x",
                r"invalid field selector: invalid escape sequence: \x",
            ),
            (
                r"metadata.name=x\",
                r"invalid field selector: invalid escape sequence: \",
            ),
            (
                "metadata.name=x=y",
                "invalid field selector: unescaped character in value: 61",
            ),
        ] {
            let error = FieldSelector::parse(bad)
                .and_then(|selector| selector.check_fields(&[]))
                .expect_err(bad);
            assert_eq!(error.code(), 400);
            assert_eq!(error.to_string(), why);
        }
    }
}
