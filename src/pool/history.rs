//! A pool's part in the history of machines. It says why it deletes a member, and copies the
//! machines that have ended from its members into its own status. It does no I/O.

use std::sync::Arc;

use crawl_api::history::{EndCause, History, KEPT_BY_POOL};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;

use super::member::{Member, Outdated};
use super::plan::{Action, DeletionReason};
use super::state::PoolState;

/// The pool's history after it has copied what its members have recorded.
pub(super) fn with_ends_of_members(pool: &ProxyPool, members: &[Arc<Proxy>]) -> Option<History> {
    let mut history = pool.history().cloned().unwrap_or_default();
    let ended = members.iter().flat_map(|member| member.ended_machines());
    history.add(ended, KEPT_BY_POOL);
    (!history.machines.is_empty()).then_some(history)
}

/// Why the machine of a member ends that the pool deletes. The first cause counts.
pub(super) fn cause_of(reason: DeletionReason, member: &Member) -> Option<EndCause> {
    member.machine_cause.or_else(|| own_cause(reason, member))
}

/// The cause that the pool has for deleting a member. A member of a list has no machine.
fn own_cause(reason: DeletionReason, member: &Member) -> Option<EndCause> {
    Some(match reason {
        DeletionReason::Unlisted => return None,
        DeletionReason::TooMany | DeletionReason::Idle | DeletionReason::Overdue => {
            EndCause::ScaledDown
        },
        DeletionReason::NoCapacity => EndCause::NoCapacity,
        DeletionReason::FailedBoot => EndCause::FailedBoot,
        DeletionReason::Outdated => match member.outdated? {
            Outdated::Template => EndCause::SpecChanged,
            Outdated::Drifted(_) => EndCause::SecretChanged,
            Outdated::Requested(_) => EndCause::Requested,
            Outdated::Age if member.has_old_password => EndCause::PasswordRotated,
            Outdated::Age => EndCause::MaxAge,
            Outdated::Banned | Outdated::BannedButKept => EndCause::Banned,
        },
    })
}

/// The cause that has to be written into a member before it is deleted. A surplus member needs
/// none, because its mark says enough, so a pool that shrinks has no further writes.
pub(super) fn cause_to_write(reason: DeletionReason, member: &Member) -> Option<EndCause> {
    let is_surplus = matches!(reason, DeletionReason::Idle | DeletionReason::Overdue);
    let implied = is_surplus.then_some(EndCause::ScaledDown);
    let known = member.end_cause.or(implied);
    own_cause(reason, member).filter(|cause| Some(*cause) != known)
}

/// Plans to remove the cause from members whose deletion has failed, and that the pool now keeps.
pub(super) fn withdraw_causes(state: &PoolState) -> Action {
    let kept = state.live_members().filter(|it| it.end_cause.is_some());
    let kept: Vec<_> = kept.take(state.batch_size()).cloned().collect();
    if kept.is_empty() {
        return Action::Nothing;
    }
    Action::WithdrawCauses(kept)
}

#[cfg(test)]
mod tests {
    use crawl_api::names;
    use jiff::Timestamp;
    use kube::ResourceExt;

    use super::*;
    use crate::pool::template::Template;
    use crate::pool::tests::{member, pool};

    fn member_with(written: Option<&str>) -> Member {
        let pool = pool(1);
        let mut proxy = member("a", 0);
        let annotation = written.map(|it| (names::ANNOTATION_END_CAUSE.into(), it.into()));
        proxy.annotations_mut().extend(annotation);
        let now = Timestamp::UNIX_EPOCH;
        Member::new(&pool, &Template::of(&pool), &proxy, now, now)
    }

    #[test]
    fn each_reason_to_be_outdated_has_a_cause_of_its_own() {
        let drifted = Outdated::Drifted(Timestamp::UNIX_EPOCH);
        for (outdated, has_old_password, cause) in [
            (Outdated::Template, true, EndCause::SpecChanged),
            (drifted, true, EndCause::SecretChanged),
            (Outdated::Requested(0), false, EndCause::Requested),
            (Outdated::Age, false, EndCause::MaxAge),
            (Outdated::Age, true, EndCause::PasswordRotated),
            (Outdated::Banned, false, EndCause::Banned),
        ] {
            let member = Member {
                outdated: Some(outdated),
                has_old_password,
                ..member_with(None)
            };
            let written = cause_to_write(DeletionReason::Outdated, &member);
            assert_eq!(written, Some(cause));
        }
    }

    #[test]
    fn a_cause_is_written_only_if_the_member_would_have_another() {
        for (reason, written, cause) in [
            (DeletionReason::Idle, None, None),
            (
                DeletionReason::Idle,
                Some("MaxAge"),
                Some(EndCause::ScaledDown),
            ),
            (DeletionReason::TooMany, None, Some(EndCause::ScaledDown)),
            (DeletionReason::FailedBoot, Some("FailedBoot"), None),
            (DeletionReason::Unlisted, None, None),
        ] {
            assert_eq!(cause_to_write(reason, &member_with(written)), cause);
        }
    }
}
