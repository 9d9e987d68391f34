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

/// The rate that `own` gets if each lease gets what it wants, up to an equal level. What nobody wants is divided equally.
/// `claims` includes `own`.
pub(super) fn fair_share(ceiling: f64, own: Claim, claims: &[Claim]) -> f64 {
    let mut wanted: Vec<_> = claims.iter().map(|claim| claim.wanted).collect();
    wanted.sort_unstable_by(f64::total_cmp);
    let (mut left, mut leases) = (ceiling, number(claims.len()));
    for rate in wanted {
        if rate >= left / leases {
            return own.wanted.min(left / leases);
        }
        left -= rate;
        leases -= 1.0;
    }
    own.wanted + left / number(claims.len())
}

/// The highest rate that `own` may be told: what it holds, and what nobody holds. `claims` includes `own`.
pub(super) fn available(ceiling: f64, own: Claim, claims: &[Claim]) -> f64 {
    let part = |claim: &Claim| match claim.held {
        Held::Rate(rate) => rate,
        // Such a holder learns of the ceiling with its next renewal. An equal part is kept for it.
        Held::Unlimited => ceiling / number(claims.len()),
        Held::Unknown => ceiling,
    };
    let taken: f64 = claims.iter().map(part).sum();
    match own.held {
        Held::Rate(rate) => rate + (ceiling - taken).max(0.0),
        Held::Unlimited => (ceiling - taken + part(&own)).max(0.0),
        Held::Unknown => 0.0,
    }
}

/// A count to divide by, so at least one.
pub(super) fn number(count: usize) -> f64 {
    f64::from(u32::try_from(count.max(1)).unwrap_or(u32::MAX))
}
