//! Finds out which placement a member of a pool is in, and whether it gets a machine there. It also
//! names placements for messages.
//!
//! A *placement* is an entry of the pool's `placements`: a provider, zone and machine type, on spot
//! or on demand. It is identified by its index in that list. It is *exhausted* if it has recently
//! given a member no machine, or keeps losing spot instances. New members then avoid it for a
//! while. In this file, a *refusal* always comes from the cloud.

pub(crate) mod prices;

use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::{Placement, Proxy, ProxySpec};
use crawl_api::{conditions as c, names};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;

use self::prices::Price;

/// The time after which a member without an instance counts as refused, if its provider answers with an error or not at all.
const PROVIDER_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// A placement of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlacementState {
    pub placement: PoolPlacement,
    /// It has given a member no machine recently.
    pub exhausted: bool,
    /// It is exhausted because its new machines pass no probe, so a member there would cost money for nothing.
    pub has_failed_boots: bool,
    /// It has reached a quota recently, so its old members may have to make room for their successors.
    pub has_reached_quota: bool,
}

impl PlacementState {
    /// Whether new members may go there.
    pub(crate) fn is_usable(&self) -> bool {
        !self.placement.paused && !self.exhausted
    }

    pub(crate) fn price(&self) -> Price {
        prices::price_in(&self.placement).unwrap_or_default()
    }
}

/// The placements for new members, in order of preference: those that are usable. If all are exhausted, it is the
/// first that is not paused, and if possible one whose machines have not failed.
pub(crate) fn candidates(placements: &[PlacementState]) -> Vec<usize> {
    let usable: Vec<_> = (0..placements.len())
        .filter(|index| placements[*index].is_usable())
        .collect();
    if usable.is_empty() {
        let first = (0..placements.len())
            .filter(|index| !placements[*index].placement.paused)
            .min_by_key(|index| placements[*index].has_failed_boots);
        return first.into_iter().collect();
    }
    usable
}

/// The provider and the placement of a member that the template creates in one of the pool's
/// placements.
pub(crate) fn merge(template: &ProxySpec, chosen: &PoolPlacement) -> (Option<String>, Placement) {
    let PoolPlacement {
        provider,
        zone,
        machine_type,
        spot,
        paused: _,
        weight: _,
        price_per_hour: _,
    } = chosen;
    let provider = provider.clone().or_else(|| template.provider.clone());
    // The zones, machine types and images of one provider mean nothing at another.
    let inherited = if provider == template.provider {
        template.placement.clone().unwrap_or_default()
    } else {
        Placement::default()
    };
    let placement = Placement {
        zone: zone.clone().or(inherited.zone),
        machine_type: machine_type.clone().or(inherited.machine_type),
        spot: *spot,
        ..inherited
    };
    (provider, placement)
}

/// Which of the pool's placements a member is in.
pub(crate) fn index_of(pool: &ProxyPool, member: &Proxy) -> Option<usize> {
    let requested = member.spec.placement.as_ref();
    let zone = requested.and_then(|it| it.zone.as_deref());
    // A member that has asked for no zone runs in its provider's default zone, which a placement may name.
    index_in_zone(pool, member, zone)
        .or_else(|| index_in_zone(pool, member, zone.or_else(|| member.zone())))
}

/// The placement of a member, and any others that ask for the same machines.
pub(crate) fn indices_of(pool: &ProxyPool, member: &Proxy) -> Vec<usize> {
    let placements = &pool.spec.placements;
    let place = |index: usize| merge(&pool.spec.template.spec, &placements[index]);
    let Some(own) = index_of(pool, member).map(place) else {
        return Vec::new();
    };
    (0..placements.len())
        .filter(|it| place(*it) == own)
        .collect()
}

/// Among the placements with this zone, finds the first one whose machine type fits the member best.
fn index_in_zone(pool: &ProxyPool, member: &Proxy, zone: Option<&str>) -> Option<usize> {
    let is_spot = member.spec.placement.as_ref().is_some_and(|it| it.spot);
    let fitting = pool
        .spec
        .placements
        .iter()
        .enumerate()
        .filter_map(|(index, placement)| {
            let (provider, merged) = merge(&pool.spec.template.spec, placement);
            let is_same_place = provider == member.spec.provider
                && merged.zone.as_deref() == zone
                && merged.spot == is_spot;
            if !is_same_place {
                return None;
            }
            Some((TypeFit::of(member, placement, &merged)?, index))
        });
    fitting.min().map(|(_, index)| index)
}

/// Why the machine type of a placement fits a member. The best fit comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TypeFit {
    /// The member has asked for the same as a new member of the placement would.
    Requested,
    /// The placement names the type that the member has got as its provider's default.
    Running,
    /// The placement leaves the type to the template, and the member has that of an earlier template.
    EarlierTemplate,
    /// The member has an instance of an unknown type, for example because an earlier release has created it.
    Unknown,
}

impl TypeFit {
    /// `merged` is what a new member of the placement asks for. Returns `None` if the member has another type.
    fn of(member: &Proxy, placement: &PoolPlacement, merged: &Placement) -> Option<Self> {
        let wanted = merged.machine_type.as_deref();
        let requested = member.spec.placement.as_ref();
        let requested_type = requested.and_then(|it| it.machine_type.as_deref());
        let is_from_template = !member
            .annotations()
            .contains_key(names::ANNOTATION_PLACEMENT_MACHINE_TYPE);
        if wanted == requested_type {
            Some(Self::Requested)
        } else if wanted == member.machine_type() {
            Some(Self::Running)
        } else if placement.machine_type.is_none() && is_from_template {
            Some(Self::EarlierTemplate)
        } else if member.machine_type().is_none() && member.has_instance() {
            Some(Self::Unknown)
        } else {
            None
        }
    }
}

/// Says where a member runs, in the words of the flags of `kubectl px replace`.
pub(crate) fn describe_place(member: &Proxy) -> String {
    let place = PoolPlacement {
        provider: member.spec.provider.clone(),
        zone: member.zone().map(str::to_owned),
        machine_type: member.machine_type().map(str::to_owned),
        spot: member.spec.placement.as_ref().is_some_and(|it| it.spot),
        ..PoolPlacement::default()
    };
    describe_as("zone", &place)
}

/// Whether a member should leave its placement if that is exhausted: it gets no instance there, or its instance was preempted.
pub(crate) fn is_relocatable(member: &Proxy, now: Timestamp) -> bool {
    is_refused(member, now) || reason(member, c::PROVISIONED) == Some(c::REASON_PREEMPTED)
}

/// Whether a member gets no instance in its placement. Its provider has refused it, or still fails after [`PROVIDER_TIMEOUT`], or
/// its create is withheld with the reason `CreatesFailing`.
pub(crate) fn is_refused(member: &Proxy, now: Timestamp) -> bool {
    let is_create_withheld = reason(member, c::WITHHELD) == Some(c::REASON_CREATES_FAILING);
    (is_create_withheld && !member.has_instance()) || is_refused_by_provider(member, now)
}

/// Whether the provider has refused a member an instance, or still fails after [`PROVIDER_TIMEOUT`].
pub(crate) fn is_refused_by_provider(member: &Proxy, now: Timestamp) -> bool {
    let has_clear_refusal = matches!(
        reason(member, c::PROVISIONED),
        Some(
            c::REASON_QUOTA_EXCEEDED
                | c::REASON_OUT_OF_STOCK
                | c::REASON_FORBIDDEN
                | c::REASON_INVALID_SPEC
                | c::REASON_CREDENTIALS_REJECTED
        )
    );
    let has_waited = provider_deadline(member).is_some_and(|end| end <= now);
    !member.has_instance() && (has_clear_refusal || has_waited)
}

/// If the member's provider fails, returns the time from which the member counts as refused.
pub(crate) fn provider_deadline(member: &Proxy) -> Option<Timestamp> {
    let provisioned = member.condition(c::PROVISIONED);
    let failing = provisioned.filter(|it| it.reason == c::REASON_PROVIDER_ERROR)?;
    let since = failing.last_transition_time.0;
    since.checked_add(PROVIDER_TIMEOUT).ok()
}

/// The reason of a member's condition of this type.
fn reason<'a>(member: &'a Proxy, type_: &str) -> Option<&'a str> {
    Some(&member.condition(type_)?.reason)
}

/// Whether a member has no instance because the provider has no quota or stock for it.
pub(crate) fn lacks_capacity(member: &Proxy) -> bool {
    let is_short = matches!(
        reason(member, c::PROVISIONED),
        Some(c::REASON_QUOTA_EXCEEDED | c::REASON_OUT_OF_STOCK)
    );
    is_short && !member.has_instance()
}

/// The provider's refusal with its remedy, if the member's machine type is out of stock.
pub(crate) fn stock_message(member: &Proxy) -> Option<&str> {
    let refusal = member.condition(c::PROVISIONED)?;
    // Operators up to 0.8.0 have stored a lack of stock as `QuotaExceeded`. Until such a member is
    // tried again, its pool would delete a working machine to free that quota.
    let is_stored_as_quota = refusal.reason == c::REASON_QUOTA_EXCEEDED
        && refusal.message.contains("is out of stock in");
    (refusal.reason == c::REASON_OUT_OF_STOCK || is_stored_as_quota).then_some(&refusal.message)
}

/// Names a placement for a message, such as `placement b (spot)`.
pub(crate) fn describe(placement: &PoolPlacement) -> String {
    describe_as("placement", placement)
}

fn describe_as(noun: &str, place: &PoolPlacement) -> String {
    let market = if place.spot { "spot" } else { "on demand" };
    let kind = match &place.machine_type {
        Some(machine_type) => format!("{machine_type}, {market}"),
        None => market.to_owned(),
    };
    match (&place.provider, &place.zone) {
        (Some(provider), Some(zone)) => format!("{noun} {zone} of provider {provider} ({kind})"),
        (Some(provider), None) => format!("provider {provider} ({kind})"),
        (None, Some(zone)) => format!("{noun} {zone} ({kind})"),
        (None, None) => format!("the template's zone ({kind})"),
    }
}
