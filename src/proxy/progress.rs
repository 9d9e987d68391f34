//! Sums up the conditions of a Proxy as its [`Progress`], which GitOps tools read. The Proxy is *done* if it has reached
//! its spec, *reconciling* if the operator is still working on that, and *stalled* if somebody has to act.

use crawl_api::conditions as c;
use crawl_api::progress::Progress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// The reasons that make a Proxy stalled, because they last until somebody acts. A missing Secret, or a missing permission
/// to read it, is not among them, because the GitOps tool may be about to apply it from the same commit.
const NEEDS_ACTION: [&str; 14] = [
    c::REASON_INSTANCE_NOT_FOUND,
    c::REASON_UNKNOWN_PROVIDER,
    c::REASON_INVALID_SPEC,
    c::REASON_INVALID_REFERENCE,
    c::REASON_NAME_TAKEN,
    c::REASON_CLOUD_INIT_INVALID,
    c::REASON_SECRET_REF_NOT_PERMITTED,
    c::REASON_CREDENTIALS_REJECTED,
    c::REASON_FORBIDDEN,
    c::REASON_BOOTSTRAP_FAILING,
    c::REASON_BOOTS_FAILING,
    c::REASON_MASS_EXTERNAL_DELETION,
    c::REASON_INVALID_HEALTH_CHECK,
    c::REASON_ADDRESS_NOT_ALLOWED,
];

/// The reasons of `Provisioned` that show that nothing has failed. With any other one, an instance
/// that runs may have an earlier spec.
const AS_SPECIFIED: [&str; 3] = [
    c::REASON_CREATED,
    c::REASON_EXTERNAL_ENDPOINT,
    c::REASON_ADDRESS_REISSUED,
];

/// Computes the progress of a Proxy from its other conditions. `wants_drain` is `spec.drain`.
pub(super) fn compute_progress(conditions: &[Condition], wants_drain: bool) -> Progress {
    let find = |type_| c::find(conditions, type_);
    let withheld = find(c::WITHHELD);
    let is_by_owner =
        |it: &Condition| it.reason == c::REASON_PAUSED || it.reason == c::REASON_DRAINED;
    if withheld.is_some_and(is_by_owner) {
        return Progress::Done;
    }
    let mut causes = [withheld, find(c::PROVISIONED), find(c::HEALTHY)]
        .into_iter()
        .flatten();
    if let Some(cause) = causes.find(|cause| NEEDS_ACTION.contains(&cause.reason.as_str())) {
        return Progress::stalled(cause);
    }

    // The first of these conditions that applies says what the operator is still working on.
    if let Some(withheld) = withheld {
        return Progress::reconciling(withheld);
    }
    if let Some(provisioned) = find(c::PROVISIONED)
        && !AS_SPECIFIED.contains(&provisioned.reason.as_str())
    {
        return Progress::reconciling(provisioned);
    }
    let is_drained_on_request = wants_drain && c::is_true(conditions, c::DRAINED);
    if !is_drained_on_request
        && let Some(ready) = find(c::READY)
        && ready.status != "True"
    {
        return Progress::reconciling(ready);
    }
    if let Some(drifted) = find(c::DRIFTED) {
        return Progress::reconciling(drifted);
    }
    Progress::Done
}

#[cfg(test)]
mod tests {
    use crawl_api::conditions::ConditionUpdate;
    use jiff::Timestamp;

    use super::*;

    /// Values for `wants_drain`.
    const DRAIN: bool = true;
    const NO_DRAIN: bool = false;

    /// The progress of a ready proxy with these further conditions, each a type, a status and a reason.
    fn progress(changes: &[(&'static str, bool, &str)], wants_drain: bool) -> Progress {
        let ready = [
            (c::PROVISIONED, true, c::REASON_CREATED),
            (c::READY, true, c::REASON_READY),
        ];
        let mut conditions = Vec::new();
        for (type_, status, reason) in ready.iter().chain(changes) {
            let update = ConditionUpdate::new(type_, *status, reason, "");
            c::set(&mut conditions, update, None, Timestamp::UNIX_EPOCH);
        }
        compute_progress(&conditions, wants_drain)
    }

    #[test]
    fn a_ready_proxy_is_not_done_while_its_instance_may_have_an_earlier_spec() {
        assert_eq!(progress(&[], NO_DRAIN), Progress::Done);
        for (type_, reason) in [
            (c::WITHHELD, c::REASON_DISRUPTION_BUDGET),
            (c::PROVISIONED, c::REASON_SECRET_NOT_FOUND),
            (c::DRIFTED, c::REASON_SECRET_CHANGED),
        ] {
            let expected = Progress::Reconciling(reason.into(), String::new());
            assert_eq!(progress(&[(type_, true, reason)], NO_DRAIN), expected);
        }
        let reason = c::REASON_UNKNOWN_PROVIDER;
        let expected = Progress::Stalled(reason.into(), String::new());
        assert_eq!(
            progress(&[(c::PROVISIONED, true, reason)], NO_DRAIN),
            expected
        );
    }

    #[test]
    fn a_drained_proxy_is_done_only_if_its_spec_asks_for_that() {
        let drained = [
            (c::DRAINED, true, c::REASON_NO_LEASES),
            (c::READY, false, c::REASON_NO_LEASES),
        ];
        assert_eq!(progress(&drained, DRAIN), Progress::Done);
        assert!(matches!(
            progress(&drained, NO_DRAIN),
            Progress::Reconciling(..)
        ));
    }
}
