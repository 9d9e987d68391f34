//! Divides a rate limit among leases. Rates are requests a second.
//!
//! Each lease has a [`Claim`]: the rate that it *holds*, because it may be sending at that rate now, and the rate
//! that it *wants*. A lease is told a higher rate only when others have given that up, so the shares of a ceiling
//! never add up to more than the ceiling.

use crawl_api::pace::Rate;

use super::exit::Stretch;

/// The rate that a lease holds: the highest one at which its holder may be sending now.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum HeldRate {
    /// It has confirmed this rate, or was told it and may have adopted it.
    Rate(f64),
    /// It has had no rate, because the site had no limit.
    Unlimited,
    /// An earlier process has granted the lease, and its holder has not reported since. This is the share that was stored
    /// with the lease, or infinity.
    AtMost(f64),
}

impl HeldRate {
    pub(crate) fn restored(stored: Option<Rate>) -> Self {
        Self::AtMost(stored.map_or(f64::INFINITY, |rate| rate.0))
    }

    pub(super) fn most(self) -> f64 {
        match self {
            Self::Rate(rate) | Self::AtMost(rate) => rate,
            Self::Unlimited => f64::INFINITY,
        }
    }
}

/// What one lease has of a ceiling, and what it could use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) held: HeldRate,
    pub(super) wanted: f64,
}

/// The part of its rate that a throttled holder must use to count as wanting a higher one.
const BUSY_PART: f64 = 0.75;
/// Any other holder wants `HEADROOM` times the rate that it uses, plus `IDLE_RATE`. So it can speed up before its next report.
const HEADROOM: f64 = 1.25;
const IDLE_RATE: f64 = 0.01;

/// How fast the holder of a lease has sent, as of its last reports.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// Requests a second.
    pub(super) used: f64,
    /// Whether it would send more if it had a higher rate.
    pub(super) wants_more: bool,
}

impl Default for Demand {
    /// A holder that has not reported yet has taken its lease in order to use it.
    fn default() -> Self {
        Self {
            used: 0.0,
            wants_more: true,
        }
    }
}

impl Demand {
    /// Counts a report. `held_back` says whether requests had to wait for the rate, and `kept` is the rate that the
    /// holder had while it sent them.
    pub(super) fn update(&mut self, sent: Stretch, held_back: bool, kept: Option<f64>) {
        let allowed = kept.unwrap_or_default() * sent.seconds;
        self.wants_more = held_back && sent.successes + 1.0 >= BUSY_PART * allowed;
        // The mean covers about ten requests at the permitted rate, so that slow rates are smoothed for longer.
        let kept = kept.unwrap_or(f64::INFINITY);
        let weight = (sent.seconds * (kept / 10.0).clamp(0.05, 1.0)).min(1.0);
        self.used = (self.used + weight * (sent.rate() - self.used)).min(kept);
    }

    pub(super) fn is_idle(self) -> bool {
        !self.wants_more && self.used < IDLE_RATE
    }

    pub(super) fn claim(self, held: HeldRate) -> Claim {
        let wanted = if self.wants_more {
            f64::INFINITY
        } else {
            self.used * HEADROOM + IDLE_RATE
        };
        Claim { held, wanted }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ClaimChange {
    Add,
    Remove,
}

/// Shares may add up to this part more or less than a limit before they are computed again.
const TOLERANCE: f64 = 0.01;

/// A limit, divided among leases. Each lease gets what it wants, up to an equal level. What nobody wants is divided equally.
///
/// Computing it sorts all claims. After that, [`Self::count`] follows the changes of single leases. It keeps what they hold
/// exact, so a ceiling is never exceeded, and it notices when the level no longer fits.
#[derive(Debug)]
pub(super) struct Division {
    limit: f64,
    /// It is infinite if all leases get what they want.
    level: f64,
    /// What each lease gets beyond what it wants.
    spare: f64,
    /// The sum of the shares.
    shared: f64,
    /// The sum of the rates that are held.
    held: f64,
    /// The number of all leases.
    leases: f64,
    /// The number of leases that are [`HeldRate::Unlimited`].
    unlimited: f64,
}

impl Division {
    pub(super) fn new(limit: f64, claims: &[Claim]) -> Self {
        let (level, spare) = level_and_spare(limit, claims);
        let mut division = Self {
            limit,
            level,
            spare,
            shared: 0.0,
            held: 0.0,
            leases: 0.0,
            unlimited: 0.0,
        };
        for claim in claims {
            division.count(*claim, ClaimChange::Add);
        }
        division
    }

    /// Adds or removes a claim.
    pub(super) fn count(&mut self, claim: Claim, change: ClaimChange) {
        let sign = match change {
            ClaimChange::Add => 1.0,
            ClaimChange::Remove => -1.0,
        };
        self.leases += sign;
        self.shared += sign * self.fair_share(claim);
        match claim.held {
            HeldRate::Rate(rate) => self.held += sign * rate,
            HeldRate::Unlimited => self.unlimited += sign,
            HeldRate::AtMost(rate) => self.held += sign * rate.min(self.limit),
        }
    }

    /// Whether it divides this limit, and its shares still add up to it.
    pub(super) fn fits(&self, limit: f64) -> bool {
        self.limit.total_cmp(&limit).is_eq() && (self.shared - limit).abs() <= TOLERANCE * limit
    }

    /// The rate that a lease should get.
    pub(super) fn fair_share(&self, claim: Claim) -> f64 {
        claim.wanted.min(self.level) + self.spare
    }

    /// The highest rate that a lease may be told: what it holds, and what nobody holds.
    pub(super) fn available(&self, claim: Claim) -> f64 {
        // A holder without a rate learns of the ceiling with its next renewal. An equal part is kept for it.
        let equal_part = self.limit / self.leases.max(1.0);
        let taken = self.held + self.unlimited * equal_part;
        match claim.held {
            HeldRate::Rate(rate) => rate + (self.limit - taken).max(0.0),
            HeldRate::Unlimited => (self.limit - taken + equal_part).max(0.0),
            HeldRate::AtMost(_) => 0.0,
        }
    }
}

/// Computes [`Division::level`] and [`Division::spare`].
fn level_and_spare(limit: f64, claims: &[Claim]) -> (f64, f64) {
    let mut wanted: Vec<_> = claims.iter().map(|claim| claim.wanted).collect();
    wanted.sort_unstable_by(f64::total_cmp);
    // The most modest leases get what they want, until one wants more than an equal part of what remains.
    let mut remaining = limit;
    let mut leases = number(claims.len());
    for rate in wanted {
        if rate >= remaining / leases {
            return (remaining / leases, 0.0);
        }
        remaining -= rate;
        leases -= 1.0;
    }
    (f64::INFINITY, remaining / number(claims.len()))
}

/// Converts a count into a divisor, which is at least 1.
pub(super) fn number(count: usize) -> f64 {
    f64::from(u32::try_from(count.max(1)).unwrap_or(u32::MAX))
}
