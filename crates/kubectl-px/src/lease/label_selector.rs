//! Parses label selectors as kubectl users write them: `geo=eu,tier!=free,zone in
//! (a,b),spot,!legacy`.
//!
//! An equality becomes an entry of `matchLabels`, and everything else one of `matchExpressions`.
//! kube has no parser for this text. The parser in our crate aggregated-api does not fit either: it
//! treats `a=b` and `a in (b)` alike, and accepts `>` and `<`, which a lease cannot store.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use runtime_kit::names::selector_errors;

pub(crate) fn parse_selector(text: &str) -> Result<LabelSelector, String> {
    let mut labels = BTreeMap::new();
    let mut expressions = Vec::new();
    for term in split_terms(text)? {
        match parse_term(term)
            .ok_or_else(|| format!("{term:?} in {text:?} is not a label requirement"))?
        {
            Term::Equal(key, value) => {
                if labels.insert(key.to_owned(), value.to_owned()).is_some() {
                    return Err(format!("{key:?} appears twice in {text:?}"));
                }
            },
            Term::Expression(expression) => expressions.push(expression),
        }
    }
    let selector = LabelSelector {
        match_labels: (!labels.is_empty()).then_some(labels),
        match_expressions: (!expressions.is_empty()).then_some(expressions),
    };
    if let Some((_, word, why)) = selector_errors(&selector).next() {
        return Err(format!("{word:?} in {text:?} is invalid: {why}"));
    }
    Ok(selector)
}

/// One of the comma-separated parts of a selector.
enum Term<'a> {
    Equal(&'a str, &'a str),
    Expression(LabelSelectorRequirement),
}

/// Splits at commas outside of parentheses.
fn split_terms(text: &str) -> Result<Vec<&str>, String> {
    let mut terms = Vec::new();
    let mut start = 0;
    let mut in_parentheses = false;
    for (index, character) in text.char_indices() {
        match character {
            '(' if !in_parentheses => in_parentheses = true,
            ')' if in_parentheses => in_parentheses = false,
            '(' | ')' => return Err(format!("parentheses do not match in {text:?}")),
            ',' if !in_parentheses => {
                terms.push(text[start..index].trim());
                start = index + 1;
            },
            _ => {},
        }
    }
    if in_parentheses {
        return Err(format!("parentheses do not match in {text:?}"));
    }
    terms.push(text[start..].trim());
    Ok(terms)
}

fn parse_term(term: &str) -> Option<Term<'_>> {
    let expression = |key: &str, operator: &str, values: Option<Vec<String>>| {
        let operator = operator.to_owned();
        is_word(key).then(|| {
            Term::Expression(LabelSelectorRequirement {
                key: key.to_owned(),
                operator,
                values,
            })
        })
    };
    if let Some(key) = term.strip_prefix('!') {
        return expression(key.trim(), "DoesNotExist", None);
    }
    if let Some((key, value)) = term.split_once("!=") {
        let value = value.trim();
        if !value.is_empty() && !is_word(value) {
            return None;
        }
        return expression(key.trim(), "NotIn", Some(vec![value.to_owned()]));
    }
    if let Some((key, value)) = term.split_once('=') {
        let key = key.trim();
        let value = value.trim_start_matches('=').trim();
        let is_valid = is_word(key) && (value.is_empty() || is_word(value));
        return is_valid.then_some(Term::Equal(key, value));
    }
    if let Some((head, values)) = term.split_once('(') {
        let values: Vec<_> = values
            .strip_suffix(')')?
            .split(',')
            .map(|value| value.trim().to_owned())
            .collect();
        let mut words = head.split_whitespace();
        let key = words.next()?;
        let operator = match words.next()? {
            "in" => "In",
            "notin" => "NotIn",
            _ => return None,
        };
        if words.next().is_some() || !values.iter().all(|value| is_word(value)) {
            return None;
        }
        return expression(key, operator, Some(values));
    }
    expression(term, "Exists", None)
}

/// Whether a text can be a key or a value, because it has no spaces and no operators.
fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || "()=!,".contains(c))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parsed(text: &str) -> serde_json::Value {
        serde_json::to_value(parse_selector(text).expect("a selector")).expect("json")
    }

    #[test]
    fn equality_becomes_match_labels() {
        let expected = json!({"matchLabels": {"geo": "eu", "tier": "gold"}});
        assert_eq!(parsed("geo=eu,tier==gold"), expected);
        assert_eq!(parsed(" geo = eu , tier=gold"), expected);
    }

    #[test]
    fn everything_else_becomes_match_expressions() {
        let expected = json!({"matchExpressions": [
            {"key": "tier", "operator": "NotIn", "values": ["free"]},
            {"key": "zone", "operator": "In", "values": ["a", "b"]},
            {"key": "asn", "operator": "NotIn", "values": ["1", "2"]},
            {"key": "spot", "operator": "Exists"},
            {"key": "example.com/legacy", "operator": "DoesNotExist"},
        ]});
        let text = "tier!=free,zone in (a, b),asn notin (1,2),spot,!example.com/legacy";
        assert_eq!(parsed(text), expected);
    }

    #[test]
    fn what_does_not_parse_is_refused() {
        for text in [
            "",
            ",",
            "=eu",
            "geo=eu,",
            "zone in a",
            "zone in (a",
            "a b",
            "x within (a)",
            "geo=eu,geo=us",
            "geo>1",
            "geo=e'u",
        ] {
            assert!(parse_selector(text).is_err(), "{text:?}");
        }
    }
}
