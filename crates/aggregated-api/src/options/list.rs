//! Reads and checks the query parameters of `list`, `watch` and `deletecollection`, by the rules of `k8s.io/apimachinery`.
//!
//! In this file, `rv` is the parameter `resourceVersion`, and `rv_match` is `resourceVersionMatch`.

use std::time::Duration;

use super::number::parse_uint;
use super::{ContinueToken, FieldSelector, LabelSelector, META_GROUP, Query};
use crate::error::{ApiError, FieldError};

const RV_MATCH: &str = "resourceVersionMatch";
const EXACT: &str = "Exact";
const NOT_OLDER_THAN: &str = "NotOlderThan";

/// Which state to read, from `resourceVersion` and `resourceVersionMatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadAt {
    /// The latest state, which includes every acknowledged write.
    Latest,
    /// Whatever state the cache has, even if it is slightly behind.
    Any,
    /// The state at this revision or a later one.
    NotOlderThan(u64),
    /// The state at this revision.
    Exact(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct ListOptions {
    pub(crate) labels: LabelSelector,
    pub(crate) fields: FieldSelector,
    pub(crate) read_at: ReadAt,
    pub(crate) limit: Option<usize>,
    /// Where this page starts; `None` for the first one.
    pub(crate) continue_from: Option<ContinueToken>,
    /// Whether a watch sends BOOKMARK events.
    pub(crate) bookmarks: bool,
    /// Whether a watch begins with ADDED events for all existing objects.
    pub(crate) initial_events: bool,
    /// How long a watch may last.
    pub(crate) watch_timeout: Option<Duration>,
}

impl ListOptions {
    /// Checks each option alone, but not their combination.
    ///
    /// # Errors
    /// 400 for the first invalid option.
    pub(crate) fn check_syntax(query: &Query) -> Result<(), ApiError> {
        query.positive_number("timeoutSeconds")?;
        query.positive_number("limit")?;
        LabelSelector::parse(query.get("labelSelector").unwrap_or_default())?;
        FieldSelector::parse(query.get("fieldSelector").unwrap_or_default())?;
        Ok(())
    }

    /// Parses and checks the options of a list or watch. `selectable` are the fields that the kind declares for selectors.
    ///
    /// # Errors
    /// 400 or 422, with the messages of `k8s.io/apimachinery`.
    pub(crate) fn parse(
        query: &Query,
        watch: bool,
        selectable: &[String],
    ) -> Result<Self, ApiError> {
        let timeout = query.positive_number("timeoutSeconds")?;
        let limit = query.positive_number("limit")?;
        let labels = LabelSelector::parse(query.get("labelSelector").unwrap_or_default())?;
        let fields = FieldSelector::parse(query.get("fieldSelector").unwrap_or_default())?;
        fields.check_fields(selectable)?;
        let rv = query.get("resourceVersion").unwrap_or_default();
        let mut rv_match = query.get("resourceVersionMatch").unwrap_or_default();
        let mut initial_events = query.optional_flag("sendInitialEvents");
        let token = query.non_empty("continue");
        // As `SetListOptionsDefaults` of apimachinery: a watch without resourceVersion gets initial events.
        let names_revision = !matches!(rv, "" | "0");
        let uses_defaults = initial_events.is_none() && rv_match.is_empty();
        if watch && uses_defaults && !names_revision {
            initial_events = Some(true);
            rv_match = NOT_OLDER_THAN;
        }
        let errors = if watch {
            check_watch(initial_events, rv_match, token.is_some())
        } else {
            check_list(initial_events, rv, rv_match, token.is_some())
        };
        if !errors.is_empty() {
            return Err(ApiError::invalid(META_GROUP, "ListOptions", "", &errors));
        }
        let continue_from = match token {
            // A watch ignores the continue token.
            Some(token) if !watch => Some(ContinueToken::decode(token)?),
            _ => None,
        };
        if continue_from.is_some() && names_revision {
            return Err(ApiError::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        let read_at = match (parse_revision(rv)?, rv_match) {
            (None, _) => ReadAt::Latest,
            (Some(0), _) => ReadAt::Any,
            (Some(n), EXACT) => ReadAt::Exact(n),
            // Without `resourceVersionMatch`, a paged list reads exactly this revision, as in kube-apiserver's `ListPredicate`.
            (Some(n), "") if limit.is_some() && !watch => ReadAt::Exact(n),
            (Some(n), _) => ReadAt::NotOlderThan(n),
        };
        Ok(Self {
            labels,
            fields,
            read_at,
            limit: limit.and_then(|n| usize::try_from(n).ok()),
            continue_from,
            bookmarks: query.flag("allowWatchBookmarks"),
            initial_events: initial_events == Some(true),
            watch_timeout: timeout.map(Duration::from_secs),
        })
    }

    /// Whether the selectors select every object.
    pub(crate) fn selects_all(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }
}

/// Finds the options of a list that contradict each other, in the order of apimachinery's `ValidateListOptions`.
/// `continuing` says whether the request has a continue token.
fn check_list(
    initial_events: Option<bool>,
    rv: &str,
    rv_match: &str,
    continuing: bool,
) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if !rv_match.is_empty() {
        if rv.is_empty() {
            errors.push(FieldError::forbidden(
                RV_MATCH,
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            ));
        }
        if continuing {
            errors.push(match_with_continue());
        }
        if !matches!(rv_match, EXACT | NOT_OLDER_THAN) {
            let supported = [EXACT, NOT_OLDER_THAN, ""].map(str::to_owned);
            errors.push(FieldError::not_supported(RV_MATCH, &rv_match, &supported));
        }
        if rv_match == EXACT && rv == "0" {
            errors.push(FieldError::forbidden(
                RV_MATCH,
                "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
            ));
        }
    }
    if initial_events.is_some() {
        errors.push(FieldError::forbidden(
            "sendInitialEvents",
            "sendInitialEvents is forbidden for list",
        ));
    }
    errors
}

/// Like [`check_list`], for a watch.
fn check_watch(initial_events: Option<bool>, rv_match: &str, continuing: bool) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if initial_events.is_some() && rv_match != NOT_OLDER_THAN {
        errors.push(FieldError::forbidden(
            RV_MATCH,
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ));
    }
    if rv_match.is_empty() {
        return errors;
    }
    if initial_events.is_none() {
        errors.push(FieldError::forbidden(
            RV_MATCH,
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
        ));
    }
    if rv_match != NOT_OLDER_THAN {
        let supported = [NOT_OLDER_THAN.to_owned()];
        errors.push(FieldError::not_supported(RV_MATCH, &rv_match, &supported));
    }
    if continuing {
        errors.push(match_with_continue());
    }
    errors
}

fn match_with_continue() -> FieldError {
    FieldError::forbidden(
        RV_MATCH,
        "resourceVersionMatch is forbidden when continue is provided",
    )
}

/// Parses a `resourceVersion` parameter. Returns `None` if it is empty.
///
/// # Errors
/// 400 when it is not a decimal number.
pub(crate) fn parse_revision(text: &str) -> Result<Option<u64>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    parse_uint(text).map(Some).map_err(|why| {
        ApiError::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: {why}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // The values of the argument `watch`.
    const LIST: bool = false;
    const WATCH: bool = true;

    fn parse(text: &str, watch: bool) -> Result<ListOptions, ApiError> {
        ListOptions::parse(&Query::parse(text), watch, &[])
    }

    #[test]
    fn resource_version_and_match_select_the_state() {
        for (text, expected) in [
            ("", ReadAt::Latest),
            ("resourceVersion=", ReadAt::Latest),
            ("resourceVersion=0", ReadAt::Any),
            ("resourceVersion=7", ReadAt::NotOlderThan(7)),
            ("resourceVersion=7&limit=5", ReadAt::Exact(7)),
            (
                "resourceVersion=7&resourceVersionMatch=NotOlderThan&limit=5",
                ReadAt::NotOlderThan(7),
            ),
            (
                "resourceVersion=7&resourceVersionMatch=Exact",
                ReadAt::Exact(7),
            ),
        ] {
            assert_eq!(parse(text, LIST).unwrap().read_at, expected, "{text}");
        }
        assert_eq!(parse("resourceVersion=abc", LIST).unwrap_err().code(), 400);
    }

    // Rows of `ValidateListOptions` of apimachinery.
    #[test]
    fn contradicting_list_options_are_invalid() {
        const REQUIRES: &str =
            "Forbidden: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
        const CONTINUE: &str =
            "Forbidden: resourceVersionMatch is forbidden when continue is provided";
        for (text, watch, causes) in [
            (
                "resourceVersionMatch=Exact",
                LIST,
                vec![
                    "Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided",
                ],
            ),
            (
                "resourceVersionMatch=Foo&resourceVersion=1&continue=abc",
                LIST,
                vec![
                    CONTINUE,
                    r#"Unsupported value: "Foo": supported values: "Exact", "NotOlderThan", """#,
                ],
            ),
            (
                "resourceVersionMatch=Exact&resourceVersion=0",
                LIST,
                vec![
                    r#"Forbidden: resourceVersionMatch "exact" is forbidden for resourceVersion "0""#,
                ],
            ),
            (
                "sendInitialEvents=true",
                LIST,
                vec!["Forbidden: sendInitialEvents is forbidden for list"],
            ),
            ("sendInitialEvents=true", WATCH, vec![REQUIRES]),
            ("sendInitialEvents=", WATCH, vec![REQUIRES]),
            (
                "sendInitialEvents=true&resourceVersionMatch=Exact&resourceVersion=5",
                WATCH,
                vec![
                    REQUIRES,
                    r#"Unsupported value: "Exact": supported values: "NotOlderThan""#,
                ],
            ),
            (
                "resourceVersionMatch=NotOlderThan",
                WATCH,
                vec![
                    "Forbidden: resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
                ],
            ),
            // Without a resourceVersion, a watch sends initial events, and then `continue` is forbidden.
            ("continue=abc", WATCH, vec![CONTINUE]),
        ] {
            let error = parse(text, watch).expect_err(text);
            assert_eq!(error.code(), 422, "{text}");
            assert_eq!(error.reason(), "Invalid", "{text}");
            let status: serde_json::Value = serde_json::from_slice(&error.to_json()).unwrap();
            let messages: Vec<_> = status["details"]["causes"]
                .as_array()
                .unwrap()
                .iter()
                .map(|cause| cause["message"].as_str().unwrap())
                .collect();
            assert_eq!(messages, causes, "{text}");
        }
    }

    #[test]
    fn a_watch_without_resource_version_sends_initial_events() {
        for (text, read_at, initial_events) in [
            ("", ReadAt::Latest, true),
            ("resourceVersion=0", ReadAt::Any, true),
            ("resourceVersion=7", ReadAt::NotOlderThan(7), false),
            (
                "resourceVersion=7&continue=abc&limit=1",
                ReadAt::NotOlderThan(7),
                false,
            ),
            (
                "sendInitialEvents=1&resourceVersionMatch=NotOlderThan&resourceVersion=7",
                ReadAt::NotOlderThan(7),
                true,
            ),
            (
                "sendInitialEvents=False&resourceVersionMatch=NotOlderThan",
                ReadAt::Latest,
                false,
            ),
        ] {
            let options = parse(text, WATCH).expect(text);
            assert_eq!(options.read_at, read_at, "{text}");
            assert_eq!(options.initial_events, initial_events, "{text}");
        }
    }

    #[test]
    fn numbers_must_be_valid_and_those_below_one_are_ignored() {
        for (text, why) in [
            (
                "limit=many",
                r#"strconv.ParseInt: parsing "many": invalid syntax"#,
            ),
            (
                "timeoutSeconds=",
                r#"strconv.ParseInt: parsing "": invalid syntax"#,
            ),
        ] {
            let error = parse(text, WATCH).unwrap_err();
            assert_eq!(error.code(), 400);
            assert_eq!(error.to_string(), why);
        }
        let options = parse("limit=-1&timeoutSeconds=0", LIST).unwrap();
        assert_eq!(options.limit, None);
        assert_eq!(options.watch_timeout, None);
    }

    #[test]
    fn continue_and_resource_version_exclude_each_other() {
        let token = ContinueToken::new(9, "ns/x".to_owned());
        let both = format!("continue={}&resourceVersion=9", token.encode());
        assert_eq!(parse(&both, LIST).unwrap_err().code(), 400);
    }
}
