//! The `labelSelector` and `fieldSelector` of a list or watch. Each has a grammar and a module of its own, and the tests of
//! both are here.

mod field;
mod label;

pub(crate) use self::field::FieldSelector;
pub(crate) use self::label::LabelSelector;

#[cfg(test)]
mod tests {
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
        // Each row has a selector, the labels of an object, and whether they match. `!=` and `notin` match a missing label.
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
            // The values are sorted, so `-c` has the index 0.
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
        // For these two fields the object is never read, so the closure that would return it is unreachable.
        let matches = |namespace, name| selector.matches(namespace, name, |_| unreachable!());
        assert!(matches("m", "x"));
        assert!(!matches("n", "x"));
        assert!(!matches("m", "y"));
        assert_eq!(selector.exact_name(), Some("x"));
        let escaped = FieldSelector::parse(r"metadata.name==a\,b\=c\\,").unwrap();
        assert_eq!(escaped.exact_name(), Some(r"a,b=c\"));
    }

    #[test]
    fn field_selectors_support_the_fields_that_a_kind_declares() {
        let json_at = |path: &str| match path {
            "status.healthy" => "true".as_bytes(),
            "status.active" => b"3",
            "status.zone" => br#""a""#,
            "status.holder" => br#""a\\\"b""#,
            "status.none" => b"null",
            "status.list" => b"[1]",
            _ => b"",
        };
        for (text, expected) in [
            ("status.healthy=true,status.active=3,status.zone=a", true),
            ("status.healthy!=true", false),
            ("status.missing=,status.none=,status.list=", true),
            ("status.none=null", false),
            (r#"status.holder=a\\"b"#, true),
        ] {
            let selector = FieldSelector::parse(text).unwrap();
            let matches = selector.matches("n", "x", json_at);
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
            // 61 is the code of `=`.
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
