//! Parses a `labelSelector`, such as `app=shop,tier in (a,b),!legacy`, and matches labels against it.
//!
//! The grammar and the error messages are those of `k8s.io/apimachinery/pkg/labels`. Commas separate the *requirements*. Each
//! is `KEY`, `!KEY`, `KEY OPERATOR VALUE`, `KEY in (VALUES)` or `KEY notin (VALUES)`.

use std::collections::BTreeSet;

use runtime_kit::names::{label_key_errors, label_value_errors};

use crate::error::{ApiError, listed};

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

/// The value of a label as a number, if the label exists and is one.
fn number(value: Option<&str>) -> Option<i64> {
    value.and_then(|v| v.parse().ok())
}

/// Tokens that are not words. The first one that matches is taken, so `==` and `!=` must come before `=` and `!`.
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

    /// Skips white space, and returns the next token without consuming it: a symbol, a word, or `""` at the end.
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

    /// Consumes the next token, and returns it.
    fn take(&mut self) -> &'a str {
        let token = self.peek();
        self.rest = self.rest.get(token.len()..).unwrap_or_default();
        token
    }

    /// Parses the whole text.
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
            // `<nil>` is how Go prints the missing path of the field.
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

    /// The number after `>` or `<`. It must also be a valid label value, and a text that is neither gets both errors.
    fn bound(&mut self, key: &str) -> Result<i64, String> {
        let text = self.value()?;
        let Ok(bound) = text.parse() else {
            let why = "for 'Gt', 'Lt' operators, the value must be an integer";
            let first = format!("values[0]: Invalid value: {text:?}: {why}");
            return Err(aggregate(first, valid_values(key, [text]).err()));
        };
        valid_values(key, [text])?;
        Ok(bound)
    }

    /// Values in parentheses. Each can be empty. They are sorted, so an error names a value by its index in that order.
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
