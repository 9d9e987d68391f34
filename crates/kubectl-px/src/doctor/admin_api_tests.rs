//! Tests of how the doctor shows what the operator's admin endpoint reports.

use crawl_api::admin_api::{ProviderError, QuotaError};
use k8s_openapi::jiff::Timestamp;

use super::*;

fn account() -> ProviderView {
    ProviderView {
        name: "gcp".into(),
        account: "gcp p-1".into(),
        checked_at: Timestamp::UNIX_EPOCH,
        error: None,
        shared_credentials: None,
        calls_left: Some(280),
        retry_after_seconds: 0,
        quota_errors: 0,
        last_quota_error: None,
    }
}

fn rejected() -> ProviderError {
    ProviderError {
        reason: "CredentialsRejected".into(),
        message: "no token".into(),
    }
}

#[test]
fn a_working_account_shows_its_limits_and_quota_errors() {
    let working = check_account(&account());
    assert_eq!(working.level, Level::Ok);
    assert_eq!(
        working.message,
        "gcp p-1 accepts the credentials; 280 requests are left for now"
    );
    let busy = check_account(&ProviderView {
        retry_after_seconds: 7,
        quota_errors: 3,
        last_quota_error: Some(QuotaError {
            at: Timestamp::UNIX_EPOCH,
            message: "CPUS".into(),
        }),
        ..account()
    });
    assert!(busy.message.contains("no requests for 7 s"), "{busy:?}");
    assert!(
        busy.message
            .contains("3 errors about quota or capacity, the last at 1970-01-01T00:00:00Z: CPUS"),
        "{busy:?}"
    );
}

#[test]
fn a_refused_account_is_a_failure_with_a_remedy() {
    let finding = check_account(&ProviderView {
        error: Some(rejected()),
        ..account()
    });
    assert_eq!(finding.level, Level::Fail);
    assert!(
        finding.message.contains("CredentialsRejected: no token"),
        "{finding:?}"
    );
    assert!(finding.remedy.is_some());
}

#[test]
fn an_account_that_gets_the_token_of_another_cloud_needs_its_own_file() {
    let error = ProviderError {
        message: "401: the providers a and b read the same file /etc/token".into(),
        ..rejected()
    };
    let finding = check_account(&ProviderView {
        error: Some(error),
        ..account()
    });
    let advice = finding.remedy.unwrap().advice;
    assert!(advice.starts_with("give each cloud its own"), "{advice}");
}

#[test]
fn a_shared_credentials_file_and_a_lack_of_stock_are_warnings() {
    let sharing = ProviderView {
        shared_credentials: Some("the providers a and b read the same file".into()),
        ..account()
    };
    let sold_out = ProviderView {
        error: Some(ProviderError {
            reason: "OutOfStock".into(),
            message: "cx23 is out of stock in fsn1".into(),
        }),
        ..sharing.clone()
    };
    let findings = check_providers(&[sharing, sold_out]);
    let levels: Vec<_> = findings.iter().map(|finding| finding.level).collect();
    // The shared file gets one warning, and then each account has a finding.
    assert_eq!(levels, [Level::Warn, Level::Ok, Level::Warn]);
    assert!(findings[0].message.contains("the same file"));
    assert!(
        findings[2]
            .message
            .ends_with("but cx23 is out of stock in fsn1")
    );
}

#[test]
fn the_live_state_of_a_proxy_shows_its_instance_and_probes() {
    let mut view = ProxyView {
        uid: "u".into(),
        at: Timestamp::UNIX_EPOCH,
        instance: Some(InstanceView {
            id: "mock://a/1".into(),
            name: "proxy-x".into(),
            state: "Running".into(),
            ip: Some("127.1.2.3".into()),
            zone: "a".into(),
            created: Timestamp::UNIX_EPOCH,
        }),
        error: None,
        probe: None,
    };
    assert_eq!(
        render(&view),
        "cloud, at 1970-01-01T00:00:00Z: Running, 127.1.2.3, zone a, mock://a/1 (proxy-x), \
         created 1970-01-01T00:00:00Z\nprobes: not by this replica\n"
    );
    view.instance = None;
    view.error = Some(rejected());
    assert!(render(&view).contains("CredentialsRejected: no token"));
    view.error = None;
    assert!(render(&view).contains("no instance"));
}

#[test]
fn only_a_complete_search_without_orphans_is_shown_as_none() {
    let levels = |view: &OrphansView| -> Vec<_> {
        describe_orphans(view)
            .iter()
            .map(|finding| finding.level)
            .collect()
    };
    let mut view = OrphansView::default();
    assert_eq!(levels(&view), [Level::Ok]);
    view.errors.push("zone b is down".into());
    assert_eq!(levels(&view), [Level::Warn]);
    view.orphans.insert("gcp".into(), Vec::new());
    assert_eq!(levels(&view), [Level::Warn, Level::Warn]);
}
