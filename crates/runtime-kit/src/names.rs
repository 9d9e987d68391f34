//! The syntax of names, label keys and label values, after `k8s.io/apimachinery/pkg/api/validate/content`.
//!
//! *Upstream* means that Go package. Each function returns the reasons why a text is invalid, in upstream's words, and
//! nothing if it is valid.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// The regular expression for the name part of a label key, as upstream shows it in errors.
const LABEL_KEY: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
/// The regular expression for one part of a DNS-1123 subdomain, as upstream shows it in errors.
const DNS_LABEL: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";

/// Checks a name that is a segment of a URL path, as `IsPathSegmentName`.
pub fn path_segment_errors(name: &str) -> Vec<String> {
    if matches!(name, "." | "..") {
        return vec![format!("may not be '{name}'")];
    }
    ["/", "%"]
        .into_iter()
        .filter(|part| name.contains(part))
        .map(|part| format!("may not contain '{part}'"))
        .collect()
}

/// Checks a DNS-1123 subdomain.
pub fn subdomain_errors(name: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if name.len() > 253 {
        errors.push(too_long(253));
    }
    if !name.split('.').all(is_dns_label) {
        errors.push(format!("a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '{DNS_LABEL}(\\.{DNS_LABEL})*')"));
    }
    errors
}

/// Checks a DNS-1123 label, such as the name of a namespace.
pub fn dns_label_errors(name: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if name.len() > 63 {
        errors.push(too_long(63));
    }
    if !is_dns_label(name) {
        errors.push(format!("a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '{DNS_LABEL}')"));
    }
    errors
}

fn is_dns_label(text: &str) -> bool {
    let is_lower_or_digit = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(is_lower_or_digit)
        && text.ends_with(is_lower_or_digit)
        && text.chars().all(|c| is_lower_or_digit(c) || c == '-')
}

/// Checks the keys and values of a label selector. For each invalid one, it returns the path of its field within the
/// selector, the invalid text, and the first reason.
pub fn selector_errors(selector: &LabelSelector) -> impl Iterator<Item = (String, &str, String)> {
    fn first_error(path: String, text: &str, why: Vec<String>) -> Option<(String, &str, String)> {
        Some((path, text, why.into_iter().next()?))
    }
    let in_labels = selector
        .match_labels
        .iter()
        .flatten()
        .flat_map(|(key, value)| {
            [
                first_error("matchLabels".to_owned(), key, label_key_errors(key)),
                first_error("matchLabels".to_owned(), value, label_value_errors(value)),
            ]
        });
    let expressions = selector.match_expressions.iter().flatten().enumerate();
    let in_expressions = expressions.flat_map(|(index, expression)| {
        let path = move |field: &str| format!("matchExpressions[{index}].{field}");
        let key = &expression.key;
        let values = expression.values.iter().flatten();
        let key_error = first_error(path("key"), key, label_key_errors(key));
        let value_errors =
            values.map(move |value| first_error(path("values"), value, label_value_errors(value)));
        std::iter::once(key_error).chain(value_errors)
    });
    in_labels.chain(in_expressions).flatten()
}

/// Checks a key of the data of a Secret, as `IsConfigMapKey`.
pub fn secret_key_errors(key: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if key.len() > 253 {
        errors.push(too_long(253));
    }
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if key.is_empty() || !key.chars().all(is_allowed) {
        errors.push("a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')".to_owned());
    }
    if matches!(key, "." | "..") {
        errors.push(format!("must not be '{key}'"));
    } else if key.starts_with("..") {
        errors.push("must not start with '..'".to_owned());
    }
    errors
}

/// Checks the key of a label or annotation: `[prefix/]name`.
pub fn label_key_errors(key: &str) -> Vec<String> {
    let rule = format!(
        "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '{LABEL_KEY}')"
    );
    let mut errors = Vec::new();
    let name = match key.split_once('/') {
        Some((_, name)) if name.contains('/') => {
            return vec![format!(
                "a valid label key {rule} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        },
        Some(("", name)) => {
            errors.push("prefix part must be non-empty".to_owned());
            name
        },
        Some((prefix, name)) => {
            let prefix_errors = subdomain_errors(prefix);
            errors.extend(
                prefix_errors
                    .into_iter()
                    .map(|why| format!("prefix part {why}")),
            );
            name
        },
        None => key,
    };
    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    } else if name.len() > 63 {
        errors.push(format!("name part {}", too_long(63)));
    }
    if !is_label_name(name) {
        errors.push(format!("name part {rule}"));
    }
    errors
}

/// Checks the value of a label.
pub fn label_value_errors(value: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if value.len() > 63 {
        errors.push(too_long(63));
    }
    if !value.is_empty() && !is_label_name(value) {
        errors.push(format!("a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '({LABEL_KEY})?')"));
    }
    errors
}

fn is_label_name(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text
            .chars()
            .all(|c| is_alphanumeric(c) || "-_.".contains(c))
}

fn too_long(bytes: usize) -> String {
    format!("must be no more than {bytes} bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_dns_subdomains() {
        for good in ["a", "a-b.c1", "0"] {
            assert!(subdomain_errors(good).is_empty(), "{good}");
        }
        for bad in ["", "A", "a_b", "-a", "a-", "a..b", ".", "a/b"] {
            assert_eq!(subdomain_errors(bad).len(), 1, "{bad}");
        }
    }

    #[test]
    fn keys_of_secrets_are_names_of_files() {
        for good in ["proxies", "user-data", ".a_B.txt"] {
            assert!(secret_key_errors(good).is_empty(), "{good}");
        }
        for bad in [
            "",
            ".",
            "..",
            "..a",
            "a/b",
            "a b",
            "k;$(id)",
            &"a".repeat(254),
        ] {
            assert_eq!(secret_key_errors(bad).len(), 1, "{bad}");
        }
    }

    #[test]
    fn each_invalid_part_of_a_label_is_reported() {
        let long = "x".repeat(64);
        // Each row has a key, and the beginnings of its expected errors.
        for (key, expected) in [
            ("app", vec![]),
            ("example.com/App_1", vec![]),
            (
                "",
                vec!["name part must be non-empty", "name part must consist of"],
            ),
            ("/app", vec!["prefix part must be non-empty"]),
            ("Example.com/app", vec!["prefix part a lowercase RFC 1123"]),
            ("a/b/c", vec!["a valid label key must consist of"]),
            ("-a", vec!["name part must consist of"]),
            (
                long.as_str(),
                vec!["name part must be no more than 63 bytes"],
            ),
        ] {
            let errors = label_key_errors(key);
            assert_eq!(errors.len(), expected.len(), "{key}: {errors:?}");
            for (error, start) in errors.iter().zip(expected) {
                assert!(error.starts_with(start), "{key}: {error}");
            }
        }
        for (value, count) in [("", 0), ("a.b", 0), ("-b", 1), ("ü", 1), (&long, 1)] {
            assert_eq!(label_value_errors(value).len(), count, "{value}");
        }
    }
}
