//! A member of a pool, as the pool sees it. Pure.

use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Phase, Proxy};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use sha2::{Digest, Sha256};

use super::placement;
use super::template::{Difference, MemberPatch, Template};
use crate::proxy::recent_failures;

/// How often a pool checks a failed member again. The failure of an instance no longer counts after an hour, and no event
/// reports that.
const FAILURE_RECHECK: Duration = Duration::from_mins(10);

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
    /// The same, and its replacement has begun. But it may be needed again, so it must not be deleted now.
    BannedButKept,
}

impl Outdated {
    /// Whether the pool's owner has caused this. The other reasons arise by themselves, and in a large pool they rarely stop.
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
    pub readiness: Readiness,
    /// It has been Ready for `minReadySeconds`.
    pub available: bool,
    /// Why it is unlikely to become Ready.
    pub failure: Option<String>,
    /// Why it has to be replaced.
    pub outdated: Option<Outdated>,
    /// The indices of the pool's `replaceRequests` that came after it.
    pub later_requests: Vec<usize>,
    /// Somebody has set `spec.drain`, so it will not become available.
    pub is_drained: bool,
    pub is_paused: bool,
    /// What the template changes without another instance.
    pub patch: Option<MemberPatch>,
    /// Its status describes an earlier spec, so it may turn out not to be ready.
    pub has_outdated_status: bool,
    /// Which of the pool's placements it is in.
    pub placement: Option<usize>,
    /// Where it runs, if the pool has placements and it is in none of them.
    pub outside: Option<String>,
    /// It has no instance, because the provider has no capacity.
    pub lacks_capacity: bool,
    /// Another placement may be better: it lacks capacity, or its instance was preempted.
    pub relocatable: bool,
    /// The time until this state changes without an event.
    pub next_change: Option<Duration>,
}

impl Member {
    pub(super) fn new(
        pool: &ProxyPool,
        template: &Template,
        proxy: &Proxy,
        now: Timestamp,
    ) -> Self {
        let readiness = readiness(proxy);
        let uid = proxy.uid().unwrap_or_default();
        let created = proxy.creation_timestamp();
        let created = created.map(|time| time.0).unwrap_or_default();
        let Difference { replace, patch } = template.compare(proxy);
        let until_available = until_available(pool, proxy, now);
        let until_expired = until_expired(pool, &uid, created, now);
        let requests = &pool.spec.replace_requests;
        let drifted = proxy.condition(c::DRIFTED);
        let is_rotation_due = drifted.is_some_and(|it| it.reason == c::REASON_ROTATION_DUE);
        // Requests skip a paused member, because its deletion would hang until somebody unpauses it.
        let request = requests
            .iter()
            .position(|it| !proxy.spec.paused && it.applies_to(proxy));
        let outdated = if replace {
            Some(Outdated::Template)
        } else if let Some(since) = proxy.drifted_since().filter(|_| !is_rotation_due) {
            Some(Outdated::Drifted(since))
        } else if let Some(index) = request {
            Some(Outdated::Requested(index))
        } else {
            (is_rotation_due || until_expired == Some(Duration::ZERO)).then_some(Outdated::Age)
        };
        let failure = match readiness {
            Readiness::Ready => None,
            Readiness::NeverProvisioned | Readiness::Failed | Readiness::NotReady => {
                failure(proxy, now)
            },
        };
        let until_recheck = failure.as_ref().map(|_| FAILURE_RECHECK);
        let waits = [until_available, until_expired, until_recheck];
        let waits = waits.into_iter().flatten();
        let placement = placement::index_of(pool, proxy);
        let is_outside = placement.is_none() && !pool.spec.placements.is_empty();
        Self {
            name: proxy.name_any(),
            version: proxy.resource_version(),
            created,
            readiness,
            available: until_available == Some(Duration::ZERO),
            failure,
            outdated,
            later_requests: (0..requests.len())
                .filter(|index| !requests[*index].precedes(proxy))
                .collect(),
            is_drained: proxy.spec.drain,
            is_paused: proxy.spec.paused,
            patch,
            has_outdated_status: proxy
                .status
                .as_ref()
                .and_then(|status| status.observed_generation)
                != proxy.metadata.generation,
            placement,
            outside: (is_outside && proxy.is_managed()).then(|| placement::describe_place(proxy)),
            lacks_capacity: placement::lacks_capacity(proxy),
            relocatable: placement::is_relocatable(proxy),
            next_change: waits.filter(|wait| !wait.is_zero()).min(),
            uid,
        }
    }
}

/// The name of a new member: that of the pool, and five characters that follow from the seed. Without vowels
/// they spell no words.
pub(super) fn build_name(pool: &ProxyPool, seed: &[u8]) -> String {
    let characters = seed.iter().take(SUFFIX_LENGTH);
    let suffix: String = characters
        .map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()]))
        .collect();
    format!("{}-{suffix}", pool.name_any())
}

/// The characters of the suffix of a member's name.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LENGTH: usize = 5;

/// The name of the pool, if this has the form of a member's name.
pub(crate) fn pool_in_name(member: &str) -> Option<&str> {
    let (pool, suffix) = member.rsplit_once('-')?;
    let fits = suffix.len() == SUFFIX_LENGTH && suffix.bytes().all(|byte| ALPHABET.contains(&byte));
    fits.then_some(pool)
}

fn readiness(proxy: &Proxy) -> Readiness {
    let status = proxy.status.as_ref();
    let provisioned =
        status.is_some_and(|status| status.provider_id.is_some() || status.endpoint.is_some());
    if status.is_some_and(|status| c::is_true(&status.conditions, c::READY)) {
        Readiness::Ready
    } else if !provisioned {
        Readiness::NeverProvisioned
    } else if proxy.phase() == Phase::Failed {
        Readiness::Failed
    } else {
        Readiness::NotReady
    }
}

/// How long until the member has been Ready for `minReadySeconds`; `None` if it is not Ready.
fn until_available(pool: &ProxyPool, proxy: &Proxy, now: Timestamp) -> Option<Duration> {
    let ready = proxy.condition(c::READY)?;
    let min_ready = Duration::from_secs(u64::from(pool.spec.strategy.min_ready_seconds));
    let since = now.duration_since(ready.last_transition_time.0);
    (ready.status == "True")
        .then(|| min_ready.saturating_sub(since.try_into().unwrap_or(Duration::ZERO)))
}

/// How long until the member is too old; `None` without `maxAgeSeconds`.
fn until_expired(
    pool: &ProxyPool,
    uid: &str,
    created: Timestamp,
    now: Timestamp,
) -> Option<Duration> {
    let age = now.duration_since(created);
    let max_age = max_age(pool.spec.max_age_seconds?, uid);
    Some((max_age - age).try_into().unwrap_or(Duration::ZERO))
}

/// `maxAgeSeconds`, reduced by up to a tenth, so that members of the same age are not replaced
/// together. The reduction depends only on the UID, so it is the same in each pass.
fn max_age(seconds: u32, uid: &str) -> SignedDuration {
    let digest = Sha256::digest(uid.as_bytes());
    let share = u32::from(digest.first().copied().unwrap_or_default());
    let early = u64::from(seconds) * u64::from(share) / (10 * 256);
    let early = i64::try_from(early).unwrap_or_default();
    SignedDuration::from_secs(i64::from(seconds) - early)
}

/// Why a member that is not Ready is unlikely to become Ready: the reason of a False condition,
/// unless it is temporary.
fn failure(proxy: &Proxy, now: Timestamp) -> Option<String> {
    const TEMPORARY: [&str; 11] = [
        c::REASON_PENDING,
        c::REASON_PROVISIONING,
        c::REASON_REPLACING,
        c::REASON_PREEMPTED,
        c::REASON_INSTANCE_LOST,
        c::REASON_DELETING,
        c::REASON_PAUSED,
        c::REASON_QUOTA_EXCEEDED,
        c::REASON_RATE_LIMITED,
        c::REASON_PROVIDER_ERROR,
        c::REASON_SECRET_UNREADABLE,
    ];
    let failed = |type_| {
        proxy
            .condition(type_)
            .filter(|condition| condition.status == "False")
            .filter(|condition| !TEMPORARY.contains(&condition.reason.as_str()))
            .map(|condition| format!("{}: {}", condition.reason, condition.message))
    };
    // While the next instance boots, no condition shows why the last one was replaced.
    let last_instance = || {
        let failures = &proxy.status.as_ref()?.instance_failures;
        let failures = recent_failures(failures, now);
        let last = failures
            .filter(|failure| failure.reason != c::REASON_PREEMPTED)
            .last()?;
        Some(format!("{}: its instance was replaced", last.reason))
    };
    failed(c::PROVISIONED)
        .or_else(|| failed(c::HEALTHY))
        .or_else(last_instance)
}
