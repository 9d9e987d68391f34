use serde_json::json;

use super::*;

fn read(code: u16, reason: &str, message: &str, causes: &[&str]) -> Option<LeaseDenial> {
    let causes: Vec<_> = causes.iter().map(|name| json!({"reason": name})).collect();
    let details = json!({"causes": causes, "retryAfterSeconds": 60});
    let status = json!({"code": code, "reason": reason, "message": message, "details": details});
    LeaseDenial::from_status(&serde_json::from_value(status).unwrap())
}

#[test]
fn a_quota_is_recognised_by_its_cause_and_for_old_servers_by_their_words() {
    let is_quota = |message, causes| {
        read(403, "Forbidden", message, causes).map(|denial| denial.has(Reason::QuotaExceeded))
    };
    assert_eq!(is_quota("any words", &["QuotaExceeded"]), Some(true));
    let old = "proxyleases.leases.crawl.example.com \"a\" is forbidden: exceeded quota: leases, requested: …";
    assert_eq!(is_quota(old, &[]), Some(true));
    assert_eq!(is_quota(old, &["NamespaceTerminating"]), None);
    assert_eq!(is_quota("the user cannot create proxyleases", &[]), None);
}

#[test]
fn waiting_is_useless_only_if_no_candidate_can_become_free_in_time() {
    // The columns are: is it permanent, may it end within 20 s, and may it end within 90 s?
    let cases: [(&[&str], _); 9] = [
        (&[], (false, true, true)),
        (&["AtCapacity"], (false, true, true)),
        (&["Cordoned", "InCooldown"], (false, true, true)),
        (&["InCooldown", "SchemeMismatch"], (false, false, true)),
        (&["InCooldown", "Paced"], (false, true, true)),
        (&["OtherExit", "AtCapacity"], (false, true, true)),
        (&["SessionExitGone"], (true, false, false)),
        (&["TargetNotAllowed", "RotatingExit"], (true, false, false)),
        (&["TargetNotAllowed", "FromTheFuture"], (false, true, true)),
    ];
    for (causes, expected) in cases {
        let denial = read(409, "NoProxyAvailable", "", causes).unwrap();
        let within = |seconds| denial.may_end_within(Duration::from_secs(seconds));
        let found = (denial.is_permanent(), within(20), within(90));
        assert_eq!(found, expected, "{causes:?}");
    }
    assert_eq!(read(409, "AlreadyExists", "", &[]), None);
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
