//! How a ceiling is divided among leases, so that their rates never add up to more than it.

/// The highest rate that the holder of a lease may be keeping.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Held {
    /// It has confirmed this rate, or was told it and may have adopted it.
    Rate(f64),
    /// It has had no rate, because the site had no limit.
    Unlimited,
    /// An earlier process has granted the lease, and its holder has not reported since.
    Unknown,
}

/// What one lease has of a ceiling, and what it could use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) held: Held,
    pub(super) wanted: f64,
}

/// Shares may add up to this part more or less than a learned limit before they are computed again.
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
    /// The numbers of all leases, of those that are [`Held::Unlimited`], and of those that are [`Held::Unknown`].
    leases: f64,
    unlimited: f64,
    unknown: f64,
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
            unknown: 0.0,
        };
        for claim in claims {
            division.count(*claim, 1.0);
        }
        division
    }

    /// Adds a claim if `sign` is 1, and removes it if `sign` is -1.
    pub(super) fn count(&mut self, claim: Claim, sign: f64) {
        self.leases += sign;
        self.shared += sign * self.fair_share(claim);
        match claim.held {
            Held::Rate(rate) => self.held += sign * rate,
            Held::Unlimited => self.unlimited += sign,
            Held::Unknown => self.unknown += sign,
        }
    }

    /// Whether it divides this limit, and its shares still add up to it.
    pub(super) fn fits(&self, limit: f64) -> bool {
        self.limit.total_cmp(&limit).is_eq() && (self.shared - limit).abs() <= TOLERANCE * limit
    }

    /// The rate that a lease should get.
    pub(super) fn fair_share(&self, own: Claim) -> f64 {
        own.wanted.min(self.level) + self.spare
    }

    /// The highest rate that a lease may be told: what it holds, and what nobody holds.
    pub(super) fn available(&self, own: Claim) -> f64 {
        // A holder without a rate learns of the ceiling with its next renewal. An equal part is kept for it.
        let equal_part = self.limit / self.leases.max(1.0);
        let taken = self.held + self.unlimited * equal_part + self.unknown * self.limit;
        match own.held {
            Held::Rate(rate) => rate + (self.limit - taken).max(0.0),
            Held::Unlimited => (self.limit - taken + equal_part).max(0.0),
            Held::Unknown => 0.0,
        }
    }
}

/// Computes [`Division::level`] and [`Division::spare`].
fn level_and_spare(limit: f64, claims: &[Claim]) -> (f64, f64) {
    let mut wanted: Vec<_> = claims.iter().map(|claim| claim.wanted).collect();
    wanted.sort_unstable_by(f64::total_cmp);
    let (mut left, mut leases) = (limit, number(claims.len()));
    for rate in wanted {
        if rate >= left / leases {
            return (left / leases, 0.0);
        }
        left -= rate;
        leases -= 1.0;
    }
    (f64::INFINITY, left / number(claims.len()))
}

/// A count to divide by, so at least one.
pub(super) fn number(count: usize) -> f64 {
    f64::from(u32::try_from(count.max(1)).unwrap_or(u32::MAX))
}
