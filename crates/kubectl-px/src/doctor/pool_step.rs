//! Chooses the one next step that `kubectl px doctor POOL` recommends, among the remedies of the
//! pool's findings. This module sends no requests.

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::progress::STALLED;
use crawl_api::proxy::{Phase, Proxy};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::deletion::{check_pool_deletion, is_deleting};
use super::fleet::{awaited_member, check_fleet};
use super::next_step::NO_STATUS;
use crate::finding::remedies::{UNPAUSE, unpause_remedy, withheld_remedy};
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

const POOL_GROWS: &str = "the operator continues until all members are ready";
const POOL_IS_STALLED: &str =
    "the pool is stalled, so waiting will not help: remove the cause that is shown above";
const POOL_SHRINKS: &str = "the pool deletes its surplus members when their leases have ended";
const POOL_USES_PAID_TIME: &str = "the pool deletes its surplus members shortly before their paid hour ends, unless it needs them again";
const POOL_ROLLS: &str = "the pool continues its rolling update. It waits until new members are ready, and up to \
    drainTimeoutSeconds for the leases of old ones";
const POOL_WORKS: &str = "nothing";

/// Returns the problems of a pool and its members. It leaves out the findings that count ready
/// members, because their only remedy is to run the doctor for this pool or proxy.
pub(super) fn check_pool(pool: &ProxyPool, members: &[Proxy]) -> Vec<Finding> {
    let mut findings = check_fleet(members, std::slice::from_ref(pool));
    findings.retain(|finding| {
        finding.level > Level::Ok
            && !matches!(finding.topic, Topic::MissingMembers | Topic::Readiness)
    });
    findings
}

/// The remedy of the first problem with one of these topics, in the order of the topics.
fn remedy_for(topics: &[Topic], findings: &[Finding]) -> Option<Remedy> {
    topics
        .iter()
        .find_map(|topic| first_remedy(findings.iter().filter(|finding| finding.topic == *topic)))
}

fn first_remedy<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Option<Remedy> {
    let mut problems = findings
        .into_iter()
        .filter(|finding| finding.level >= Level::Warn);
    problems.find_map(|problem| problem.remedy.clone())
}

/// Returns the most urgent remedy. What keeps the operator from creating machines comes first, then
/// missing members, and then all other problems. `leases` are the findings that do not come from
/// [`check_pool`], such as that of the dry run.
pub(super) fn next_pool_step(pool: &ProxyPool, members: &[Proxy], leases: &[Finding]) -> Remedy {
    if is_deleting(pool) {
        return check_pool_deletion(pool, members)
            .remedy
            .unwrap_or_default();
    }
    let scope = Scope::of_pool(pool);
    let withheld = pool.condition(c::WITHHELD);
    let progressing = pool.condition(c::PROGRESSING);
    let is_halted = progressing.is_some_and(|condition| condition.status == "False");
    // If the machines of an update fail everywhere, its template is the likely cause.
    let comes_first = |condition: &&Condition| match condition.reason.as_str() {
        c::REASON_MEMBERS_PAUSED => false,
        c::REASON_BOOTS_FAILING => !is_halted,
        _ => true,
    };
    if let Some(limit) = withheld.filter(comes_first) {
        return withheld_remedy(&limit.reason, &scope);
    }
    if !pool.has_status() {
        return NO_STATUS.into();
    }
    let findings = check_pool(pool, members);
    let obstacle = remedy_for(&[Topic::Rollout, Topic::List], &findings)
        .or_else(|| provisioning_remedy(members));
    if let Some(remedy) = obstacle {
        return remedy;
    }
    // The operator can create machines, so missing members are next.
    let lacks_members = pool
        .condition(c::READY)
        .is_some_and(|ready| ready.status == "False");
    if pool.replicas() > 0 && lacks_members {
        return missing_members_remedy(pool, members, &findings);
    }
    if let Some(pause) = withheld {
        let member = awaited_member(&scope, &pause.message, members);
        return withheld_remedy(&pause.reason, &member.unwrap_or(scope));
    }
    // The pool has its members. A failed dry run comes first, and then the other problems.
    let topics = [
        Topic::PausedPool,
        Topic::BanReplacement,
        Topic::MissingFallback,
    ];
    let failures = leases.iter().filter(|finding| finding.level == Level::Fail);
    first_remedy(failures)
        .or_else(|| remedy_for(&topics, &findings))
        .or_else(|| first_remedy(&findings))
        .or_else(|| first_remedy(leases))
        .unwrap_or_else(|| describe_progress(pool).into())
}

/// The remedy for what keeps the operator from provisioning members that nobody has paused.
fn provisioning_remedy(members: &[Proxy]) -> Option<Remedy> {
    let unpaused: Vec<_> = members
        .iter()
        .filter(|member| !member.spec.paused)
        .cloned()
        .collect();
    // The condition Provisioned of such a member promises another instance, and only Withheld says why none comes.
    let has_ended_early = |member: &&Proxy| {
        let withheld = member.condition(c::WITHHELD);
        member.is_unproven() && withheld.is_some_and(|it| it.reason == c::REASON_CREATES_FAILING)
    };
    if let Some(member) = unpaused.iter().find(has_ended_early) {
        return Some(withheld_remedy(
            c::REASON_CREATES_FAILING,
            &Scope::of_proxy(member),
        ));
    }
    let topics = [
        Topic::RejectedCredentials,
        Topic::Provider,
        Topic::NotProvisioned,
        Topic::Withheld,
    ];
    remedy_for(&topics, &check_fleet(&unpaused, &[]))
}

/// The remedy for a pool that has too few ready members, although the operator can create machines.
fn missing_members_remedy(pool: &ProxyPool, members: &[Proxy], findings: &[Finding]) -> Remedy {
    let staying = || {
        members
            .iter()
            .filter(|member| member.is_managed() && !is_deleting(*member))
    };
    let drained = staying().find(|member| member.spec.drain);
    if let Some(command) = drained.and_then(|member| Scope::of_proxy(member).command("replace")) {
        let advice =
            "the pool starts no machine for a drained member, so uncordon it or replace it";
        return Remedy::run(advice, command);
    }
    if let Some(paused) =
        staying().find(|member| member.spec.paused && member.phase() != Phase::Ready)
    {
        return unpause_remedy(UNPAUSE, &Scope::of_proxy(paused));
    }
    let stalled = pool.condition(STALLED);
    let is_stalled = stalled.is_some_and(|condition| {
        condition.status == "True" && condition.reason != c::REASON_MEMBERS_PAUSED
    });
    let topics = [Topic::PausedPool, Topic::Correlated, Topic::Unhealthy];
    let progress = if is_stalled {
        POOL_IS_STALLED
    } else {
        POOL_GROWS
    };
    remedy_for(&topics, findings).unwrap_or_else(|| progress.into())
}

/// Says what a pool without problems is doing.
fn describe_progress(pool: &ProxyPool) -> &'static str {
    let progressing = pool.condition(c::PROGRESSING);
    if progressing.is_some_and(|condition| condition.reason != c::REASON_ROLLOUT_COMPLETE) {
        return POOL_ROLLS;
    }
    match pool
        .condition(c::SHRINKING)
        .map(|condition| condition.reason.as_str())
    {
        Some(c::REASON_USING_PAID_TIME) => POOL_USES_PAID_TIME,
        Some(_) => POOL_SHRINKS,
        None => POOL_WORKS,
    }
}
