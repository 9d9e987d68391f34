//! Tests of how a client reads a denied lease from the server's response, and decides whether
//! waiting can help.

use serde_json::json;

use super::*;

/// Reads a response with these causes, which asks the client to retry after 60 seconds.
fn read(code: u16, reason: &str, causes: &[&str]) -> Option<LeaseDenial> {
    let causes: Vec<_> = causes.iter().map(|name| json!({"reason": name})).collect();
    let details = json!({"causes": causes, "retryAfterSeconds": 60});
    let status = json!({"code": code, "reason": reason, "details": details});
    LeaseDenial::from_status(&serde_json::from_value(status).unwrap())
}

#[test]
fn a_quota_is_recognised_by_its_cause() {
    let is_quota =
        |causes| read(403, "Forbidden", causes).map(|denial| denial.has(Reason::QuotaExceeded));
    assert_eq!(is_quota(&["QuotaExceeded"]), Some(true));
    assert_eq!(is_quota(&["NamespaceTerminating"]), None);
    assert_eq!(is_quota(&[]), None);
}

#[test]
fn waiting_is_useless_only_if_no_candidate_can_become_free_in_time() {
    /// How long a lease would have to wait.
    #[derive(Clone, Copy, PartialEq)]
    enum Wait {
        PerhapsBriefly,
        UntilRetryAfter,
        Forever,
    }
    // Each row has the causes of a denial. `FromTheFuture` is a reason that only a newer server knows.
    let cases: [(&[&str], _); 9] = [
        (&[], Wait::PerhapsBriefly),
        (&["AtCapacity"], Wait::PerhapsBriefly),
        (&["Cordoned", "InCooldown"], Wait::PerhapsBriefly),
        (&["InCooldown", "SchemeMismatch"], Wait::UntilRetryAfter),
        (&["InCooldown", "Paced"], Wait::PerhapsBriefly),
        (&["OtherExit", "AtCapacity"], Wait::PerhapsBriefly),
        (&["SessionExitGone"], Wait::Forever),
        (&["TargetNotAllowed", "RotatingExit"], Wait::Forever),
        (&["TargetNotAllowed", "FromTheFuture"], Wait::PerhapsBriefly),
    ];
    for (causes, wait) in cases {
        let denial = read(409, "NoProxyAvailable", causes).unwrap();
        let within = |seconds| denial.may_end_within(Duration::from_secs(seconds));
        assert_eq!(denial.is_permanent(), wait == Wait::Forever, "{causes:?}");
        // 20 seconds are less than the `retryAfterSeconds` of 60, and 90 are more.
        assert_eq!(within(20), wait == Wait::PerhapsBriefly, "{causes:?}");
        assert_eq!(within(90), wait != Wait::Forever, "{causes:?}");
    }
    assert_eq!(read(409, "AlreadyExists", &[]), None);
}

#[test]
fn the_docs_explain_each_reason() {
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/errors.md"
    );
    let page = std::fs::read_to_string(page).unwrap();
    for reason in Reason::ALL {
        let row = format!("| `{}` |", reason.name());
        assert!(
            page.contains(&row),
            "docs/reference/errors.md has no row {row}"
        );
    }
}
