//! Divides the ceilings of a site among its leases. A namespace can set one ceiling for all exits together and one
//! for each exit.
//!
//! A [`Claim`] is the rate that one lease holds and the rate that it could use. A [`Division`] turns the claims on
//! one ceiling into shares. Only leases that *keep pace*, which means that they follow the rate they are told, take
//! part.
//!
//! The division for one exit is computed for each pace. That for all exits together is cached in [`Site::divisions`],
//! because a site may have thousands of leases.

use std::sync::Arc;

use crawl_api::pace::RateLimit;

use super::holder::Holder;
use super::shares::{Claim, ClaimChange, Division};
use super::site::{FEW_HOLDERS, Site};

/// The most seconds for which a computed [`Division`] is reused. A division does not notice when the ceiling of an exit
/// changes, so it must be computed again from time to time.
const DIVISION_SECONDS: f64 = 1.0;

impl Site {
    /// The lowest ceiling of the exit of a lease, for all its leases together.
    pub(super) fn ceiling_of_exit(&self, holder: &Holder) -> Option<f64> {
        let is_gateway = holder.lease.exit.is_none();
        if is_gateway {
            return None;
        }
        self.scopes_of(&holder.lease.namespace, &holder.lease.proxy_namespace)
            .filter_map(|(_, scope)| scope.limits.ceiling_per_exit)
            .min_by(f64::total_cmp)
    }

    /// The highest rate that a lease may be using, if a ceiling applies to it.
    pub(super) fn share_of_ceiling(&self, uid: &str) -> Option<f64> {
        let Holder { lease, held, .. } = self.holders.get(uid)?;
        let mut scopes = self.scopes_of(&lease.namespace, &lease.proxy_namespace);
        let has_ceiling = lease.keeps_pace && scopes.any(|(_, scope)| scope.limits.has_ceiling());
        let rate = held.most();
        (has_ceiling && rate.is_finite()).then_some(rate)
    }

    /// The name of the lease that holds most of a ceiling, if it is in the same namespace as this one.
    pub(super) fn largest_holder(&self, holder: &Holder) -> Option<String> {
        let largest = self
            .holders
            .values()
            .filter(|other| !std::ptr::eq(*other, holder))
            .filter(|other| other.shares_ceiling_of(&holder.lease.proxy_namespace))
            .max_by(|a, b| a.held.most().total_cmp(&b.held.most()))?;
        (largest.lease.namespace == holder.lease.namespace).then(|| largest.lease.name.to_string())
    }

    /// A holder's claim on the ceiling that `namespace` has set for all exits together. The holder wants no more than
    /// the ceiling and the learned rate of its exit allow.
    fn claim_of_total(&self, holder: &Holder, namespace: &str) -> Claim {
        let scope = self.scopes.get(namespace);
        let claim = holder.claim(scope.and_then(|scope| scope.limits.share_timeout));
        let limits = [self.ceiling_of_exit(holder), holder.most_of_exit];
        let wanted = limits.into_iter().flatten().fold(claim.wanted, f64::min);
        Claim { wanted, ..claim }
    }

    /// Removes the claim of a holder from the cached divisions. This must come before each change of the holder.
    pub(super) fn remove_claim(&mut self, uid: &str) {
        self.count_claim(uid, ClaimChange::Remove);
    }

    /// Adds the claim of a holder to the cached divisions. This must follow each change of the holder.
    pub(super) fn add_claim(&mut self, uid: &str) {
        self.count_claim(uid, ClaimChange::Add);
    }

    /// Adds the claim of a holder to each division that concerns it, or removes it.
    fn count_claim(&mut self, uid: &str, change: ClaimChange) {
        if self.divisions.is_empty() {
            return;
        }
        let Some(holder) = self.holders.get(uid) else {
            return;
        };
        // The divisions are taken out meanwhile, because `claim_of_total` borrows the whole site.
        let mut divisions = std::mem::take(&mut self.divisions);
        for (namespace, division) in &mut divisions {
            if holder.shares_ceiling_of(namespace) {
                division.count(self.claim_of_total(holder, namespace), change);
            }
        }
        self.divisions = divisions;
    }

    /// Computes the divisions that the pace of a lease needs, unless they are up to date.
    pub(super) fn divide_ceilings(&mut self, uid: &str, now: f64) {
        if self.holders.len() <= FEW_HOLDERS || now >= self.divided_at + DIVISION_SECONDS {
            self.divisions.clear();
            self.divided_at = now;
        }
        let Some(holder) = self.holders.get(uid).filter(|it| it.lease.keeps_pace) else {
            return;
        };
        let scopes = self.scopes_of(&holder.lease.namespace, &holder.lease.proxy_namespace);
        let ceilings = scopes.filter_map(|(name, it)| Some((Arc::clone(name), it.limits.ceiling?)));
        for (namespace, rate) in ceilings.collect::<Vec<_>>() {
            let division = self.divisions.get(&namespace);
            let is_up_to_date = division.is_some_and(|it| it.fits(rate));
            if !is_up_to_date {
                self.divide_ceiling(namespace, rate);
            }
        }
    }

    /// Computes and caches the division of the ceiling that `namespace` has set for all exits together.
    fn divide_ceiling(&mut self, namespace: Arc<str>, ceiling: f64) {
        let claims: Vec<_> = self
            .holders
            .values()
            .filter(|it| it.shares_ceiling_of(&namespace))
            .map(|it| self.claim_of_total(it, &namespace))
            .collect();
        #[cfg(test)]
        {
            self.sorted_claims += claims.len();
        }
        self.divisions
            .insert(namespace, Division::new(ceiling, &claims));
    }

    /// The rate that each ceiling leaves to a lease. [`Self::divide_ceilings`] must be called first.
    pub(super) fn shares_of_ceilings(&self, holder: &Holder) -> Vec<(f64, RateLimit)> {
        let share =
            |division: &Division, claim| division.fair_share(claim).min(division.available(claim));
        let mut rates = Vec::new();
        for (name, scope) in self.scopes_of(&holder.lease.namespace, &holder.lease.proxy_namespace)
        {
            if let Some(ceiling) = scope.limits.ceiling_per_exit
                && holder.lease.exit.is_some()
            {
                let holders = self.sharing_exit(holder).filter(|it| it.lease.is_in(name));
                let claim = |it: &Holder| it.claim(scope.limits.share_timeout);
                let claims: Vec<_> = holders.map(claim).collect();
                let rate = share(&Division::new(ceiling, &claims), claim(holder));
                rates.push((rate, RateLimit::CeilingPerExit));
            }
            if scope.limits.ceiling.is_some()
                && let Some(division) = self.divisions.get(name)
            {
                rates.push((
                    share(division, self.claim_of_total(holder, name)),
                    RateLimit::Ceiling,
                ));
            }
        }
        rates
    }
}
