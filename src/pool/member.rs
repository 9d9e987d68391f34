//! Summarises a Proxy as a [`Member`], which has the facts that its pool needs for its decisions:
//! whether it works, whether it has to be replaced and why, and where it runs. It does no I/O.
//!
//! A *placement* is an entry of the pool's `placements`, such as a zone. A member is *outdated* if
//! it has to be replaced for any reason, and not only after a change of the template.
//!
//! This file has the reasons to replace a member. [`health`] finds out whether it works, and
//! [`naming`] builds and parses its name.

mod health;
mod naming;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::history::{EndCause, Machine};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use sha2::{Digest, Sha256};

use self::health::{age, failure, is_booting, obstacle, readiness, until_available, until_late};
pub(super) use self::naming::build_name;
pub(crate) use self::naming::pool_in_name;
use super::template::{Difference, MemberPatch, Template};
use super::{paid_time, requests};
use crate::brakes::failed_boots;
use crate::instance_facts::{keeps_served_machine, may_have_served};
use crate::placement;
use crate::placement::prices::{self, Price};
use crate::proxy::has_lost_finalizer;

/// How often a pool looks again at a member that fails or has an old password. After an hour, the
/// failure of an instance is forgotten and a password becomes overdue, and no event reports that.
const RECHECK: Duration = Duration::from_mins(10);

/// How useful a member is. The least useful are deleted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readiness {
    /// It never had an instance or an address.
    NeverProvisioned,
    Failed,
    /// It cannot be leased now.
    NotReady,
    /// It can be leased.
    Ready,
}

/// Why a member has to be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outdated {
    /// The template asks for another instance.
    Template,
    /// A Secret that its instance was built from has changed. The member found that out at this time.
    Drifted(Timestamp),
    /// The entry of the pool's `replaceRequests` with this index applies to it.
    Requested(usize),
    /// It is older than `maxAgeSeconds`, or its password is older than `auth.rotateSeconds`.
    Age,
    /// A site has banned its address.
    Banned,
    /// A site has banned its address, and its replacement has begun. But a session or a lease needs
    /// it again, or the bans are unknown, so it must not be deleted now.
    BannedButKept,
}

impl Outdated {
    /// Whether the pool's owner has caused the replacement. Age and bans need no action of the
    /// owner, and a large pool nearly always has some member that is outdated for these reasons.
    pub(super) fn is_by_owner(self) -> bool {
        match self {
            Self::Template | Self::Drifted(_) | Self::Requested(_) => true,
            Self::Age | Self::Banned | Self::BannedButKept => false,
        }
    }
}

/// A member that is not being deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent facts about the member"
)]
pub(super) struct Member {
    pub name: String,
    pub uid: String,
    /// The resourceVersion of this state.
    pub version: Option<String>,
    pub created: Timestamp,
    /// When it got its latest machine, and so its address. If that is unknown, this is `created`.
    pub machine_created: Timestamp,
    pub readiness: Readiness,
    /// It has been Ready for `minReadySeconds`.
    pub available: bool,
    /// Why it is unlikely to become Ready. Failures can halt a rolling update.
    pub failure: Option<String>,
    /// Why it has to be replaced. [`Member::new`] knows no bans, which [`super::banned`] adds later.
    pub outdated: Option<Outdated>,
    /// When the first reason to replace it arose. A banned member has no such time, and goes first.
    pub due_since: Option<Timestamp>,
    /// Its password is older than `auth.rotateSeconds`.
    pub has_old_password: bool,
    /// What keeps it from becoming Ready, unless it is simply starting. Unlike `failure`, this
    /// includes temporary causes, such as a quota.
    pub obstacle: Option<String>,
    pub price: Price,
    /// The end of the hour that is paid for its machine, if the pool uses paid time.
    pub paid_until: Option<Timestamp>,
    /// A PUT has removed its finalizer. Until that is back, a deletion would leave its instance behind.
    pub has_lost_finalizer: bool,
    /// The indices of the pool's `replaceRequests` that were made after it was created.
    pub later_requests: Vec<usize>,
    /// Somebody has set `spec.drain`, so it will not become available.
    pub is_drained: bool,
    pub is_paused: bool,
    /// The patch that it needs to match the template, for changes that need no new instance.
    pub patch: Option<MemberPatch>,
    /// Its status describes an earlier spec, so it may turn out not to be ready.
    pub has_outdated_status: bool,
    /// The name of the provider that runs its instance.
    pub provider: Option<String>,
    /// The index of its placement in the pool's `placements`.
    pub placement: Option<usize>,
    /// Where it runs, if the pool has placements and it is in none of them.
    pub outside: Option<String>,
    /// It has no instance, because the provider lacks quota or stock.
    pub lacks_capacity: bool,
    /// The provider's refusal with its remedy, if its machine type is out of stock.
    pub stock_remedy: Option<String>,
    /// Another placement may be better: it gets no instance in this one, or its instance was preempted.
    pub relocatable: bool,
    /// It waits for a machine, or for the first passed probe of one.
    pub is_booting: bool,
    /// Its latest machine has passed a probe, even if that machine is gone.
    pub has_served: bool,
    /// That machine still exists, so only evidence against it may cost its address.
    pub keeps_served_machine: bool,
    /// When its machine was created, if that has passed no probe in time and the member may move.
    pub failed_boot: Option<Timestamp>,
    /// The cause that the pool has written into it in order to delete it.
    pub end_cause: Option<EndCause>,
    /// The cause for which its machine has been given up already.
    pub machine_cause: Option<EndCause>,
    /// The time until this state changes without an event.
    pub next_change: Option<Duration>,
}

impl Member {
    /// Summarises a Proxy. `template_changed` comes from [`template_changes`], and counts only if
    /// the member has an old template.
    pub(super) fn new(
        pool: &ProxyPool,
        template: &Template<'_>,
        proxy: &Proxy,
        template_changed: Timestamp,
        now: Timestamp,
    ) -> Self {
        let readiness = readiness(proxy);
        let uid = proxy.uid().unwrap_or_default();
        let created = proxy
            .creation_timestamp()
            .map(|time| time.0)
            .unwrap_or_default();
        let placement = placement::index_of(pool, proxy);
        let Difference { replace, patch } =
            template.compare(proxy, placement.map(|index| &pool.spec.placements[index]));
        let until_available = until_available(pool, proxy, now);
        let expires = pool
            .spec
            .max_age_seconds
            .and_then(|seconds| created.checked_add(max_age(seconds, &uid)).ok());
        let reasons = ReasonsToReplace {
            template_changed: replace.then_some(template_changed),
            drifted_since: proxy.drifted_since(),
            is_rotation_due: is_rotation_due(proxy),
            first_request: first_request(pool, proxy),
            requested_since: requested_since(pool, proxy, now),
            expired_since: expires.filter(|at| *at <= now),
        };
        let failure = match readiness {
            Readiness::Ready => None,
            Readiness::NeverProvisioned | Readiness::Failed | Readiness::NotReady => {
                failure(proxy, now)
            },
        };
        // Each `until_…` is `None` if it does not apply, and zero once its time has come.
        let until_rotation = until_rotation(proxy, now);
        let has_old_password = reasons.is_rotation_due || until_rotation == Some(Duration::ZERO);
        let needs_recheck = failure.is_some() || has_old_password;
        let until = |at: Timestamp| at.duration_since(now).try_into().unwrap_or(Duration::ZERO);
        let next_change = shortest_wait(&[
            until_available,
            expires.map(until),
            until_rotation,
            needs_recheck.then_some(RECHECK),
            until_late(proxy, now),
            placement::provider_deadline(proxy).map(until),
        ]);
        let is_outside =
            placement.is_none() && !pool.spec.placements.is_empty() && proxy.is_managed();
        let observed_generation = proxy.status.as_ref().and_then(|it| it.observed_generation);
        let end_cause = proxy.annotations().get(names::ANNOTATION_END_CAUSE);
        Self {
            name: proxy.name_any(),
            version: proxy.resource_version(),
            created,
            machine_created: proxy.boot().map_or(created, |boot| boot.since.0),
            readiness,
            available: until_available == Some(Duration::ZERO),
            obstacle: obstacle(proxy, failure.is_some(), now),
            failure,
            outdated: reasons.main_reason(),
            due_since: reasons.earliest(),
            has_old_password,
            price: prices::price_of(pool, proxy).unwrap_or_default(),
            paid_until: paid_time::paid_until(pool, proxy, now),
            has_lost_finalizer: has_lost_finalizer(proxy),
            later_requests: later_requests(pool, proxy),
            provider: proxy.spec.provider.clone(),
            is_drained: proxy.spec.drain,
            is_paused: proxy.spec.paused,
            patch,
            has_outdated_status: observed_generation != proxy.metadata.generation,
            placement,
            outside: is_outside.then(|| placement::describe_place(proxy)),
            lacks_capacity: placement::lacks_capacity(proxy),
            stock_remedy: placement::stock_message(proxy).map(str::to_owned),
            relocatable: placement::is_relocatable(proxy, now),
            is_booting: is_booting(proxy),
            has_served: may_have_served(proxy),
            keeps_served_machine: keeps_served_machine(proxy),
            failed_boot: failed_boots::failed_since(proxy),
            end_cause: end_cause.and_then(|name| EndCause::parse(name)),
            machine_cause: proxy.machine().and_then(Machine::end_cause),
            next_change,
            uid,
        }
    }

    /// Whether a rolling update replaces it. A paused member stays, however outdated it is.
    pub(super) fn is_leaving(&self) -> bool {
        self.outdated.is_some() && !self.is_paused
    }

    /// Whether it fails, and has no address to lose.
    pub(super) fn is_expendable(&self) -> bool {
        self.failure.is_some() && !self.keeps_served_machine
    }

    /// Whether it could take the place of a new member: it is up to date, and the owner has not drained it.
    pub(super) fn is_reusable(&self) -> bool {
        self.outdated.is_none() && !self.is_drained
    }
}

/// All reasons to replace a member. Each `Option` is `None` if its reason does not apply.
struct ReasonsToReplace {
    template_changed: Option<Timestamp>,
    /// Since when the condition `Drifted` reports a changed Secret or an old password.
    drifted_since: Option<Timestamp>,
    /// The drift is an old password.
    is_rotation_due: bool,
    /// The index of the first entry of `replaceRequests` that applies.
    first_request: Option<usize>,
    requested_since: Option<Timestamp>,
    /// When the member reached its maximum age.
    expired_since: Option<Timestamp>,
}

impl ReasonsToReplace {
    /// The reason that counts if there are several. Those that the owner has caused come first.
    fn main_reason(&self) -> Option<Outdated> {
        if self.template_changed.is_some() {
            Some(Outdated::Template)
        } else if let Some(since) = self.drifted_since
            && !self.is_rotation_due
        {
            Some(Outdated::Drifted(since))
        } else if let Some(index) = self.first_request {
            Some(Outdated::Requested(index))
        } else if self.is_rotation_due || self.expired_since.is_some() {
            Some(Outdated::Age)
        } else {
            None
        }
    }

    /// When the first of the reasons arose.
    fn earliest(&self) -> Option<Timestamp> {
        let times = [
            self.template_changed,
            self.drifted_since,
            self.requested_since,
            self.expired_since,
        ];
        times.into_iter().flatten().min()
    }
}

/// Whether the member itself reports that its password is too old.
fn is_rotation_due(proxy: &Proxy) -> bool {
    let drifted = proxy.condition(c::DRIFTED);
    drifted.is_some_and(|it| it.reason == c::REASON_ROTATION_DUE)
}

/// The index of the first entry of `replaceRequests` that applies to the member.
fn first_request(pool: &ProxyPool, proxy: &Proxy) -> Option<usize> {
    let requests = &pool.spec.replace_requests;
    requests.iter().position(|it| it.applies_to(proxy))
}

/// When the operator first saw a request that applies to the member.
fn requested_since(pool: &ProxyPool, proxy: &Proxy, now: Timestamp) -> Option<Timestamp> {
    pool.spec
        .replace_requests
        .iter()
        .filter(|it| it.applies_to(proxy))
        .map(|it| requests::since(pool, it).unwrap_or(now))
        .min()
}

/// The indices of the requests that were made after the member was created.
fn later_requests(pool: &ProxyPool, proxy: &Proxy) -> Vec<usize> {
    let requests = &pool.spec.replace_requests;
    (0..requests.len())
        .filter(|index| !requests[*index].precedes(proxy))
        .collect()
}

/// The shortest of the waits that have not ended yet.
fn shortest_wait(waits: &[Option<Duration>]) -> Option<Duration> {
    let known = waits.iter().flatten().copied();
    known.filter(|wait| !wait.is_zero()).min()
}

/// Estimates for each member when the pool's template changed away from the one that the member
/// has. Nothing records that time, so this takes the creation of the first younger member with
/// another template, or else now. The result is in the order of `members`.
///
/// That is exact enough to order the members, because a change outdates all existing members at once.
pub(super) fn template_changes(members: &[Arc<Proxy>], now: Timestamp) -> Vec<Timestamp> {
    let created = |index: usize| {
        members[index]
            .metadata
            .creation_timestamp
            .as_ref()
            .map_or(now, |it| it.0)
    };
    let template = |index: usize| {
        members[index]
            .annotations()
            .get(names::ANNOTATION_TEMPLATE_HASH)
    };
    let mut youngest_first: Vec<_> = (0..members.len()).collect();
    youngest_first.sort_by_key(|index| Reverse(created(*index)));
    let mut changes = vec![now; members.len()];
    for &[younger, older] in youngest_first.array_windows() {
        let is_same = template(younger) == template(older);
        changes[older] = if is_same {
            changes[younger]
        } else {
            created(younger)
        };
    }
    changes
}

/// `maxAgeSeconds`, reduced by up to a tenth, so that members of the same age are not replaced
/// together. The reduction depends only on the UID, so it is the same in each pass.
fn max_age(seconds: u32, uid: &str) -> SignedDuration {
    let digest = Sha256::digest(uid.as_bytes());
    // The first byte is below 256, and chooses how much of that tenth is taken off.
    let share = u32::from(digest.first().copied().unwrap_or_default());
    let early = u64::from(seconds) * u64::from(share) / (10 * 256);
    let early = i64::try_from(early).unwrap_or_default();
    SignedDuration::from_secs(i64::from(seconds) - early)
}

/// How long until the machine, and so its password, is older than `auth.rotateSeconds`. The condition Drifted says that too, but
/// not while it reports a changed Secret.
fn until_rotation(proxy: &Proxy, now: Timestamp) -> Option<Duration> {
    let rotation = Duration::from_secs(proxy.spec.auth.as_ref()?.rotate_seconds?.into());
    // A Proxy without the condition Drifted has no rotation time.
    let reports_drift = proxy.condition(c::DRIFTED).is_some();
    if !reports_drift {
        return None;
    }
    let running = proxy
        .condition(c::PROVISIONED)
        .filter(|it| it.status == "True")?;
    Some(rotation.saturating_sub(age(running, now)))
}
