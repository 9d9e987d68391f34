//! What one namespace has set or learned for a site. This is the content of one `ProxySite`.

use std::time::Duration;

use crawl_api::pace::RateLimit;

use super::learning::{Learned, Learner};

/// The share of refusals is that of about the last so many seconds of crawling.
const RECENT_SECONDS: f64 = 30.0;

/// What the spec of a `ProxySite` says.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SiteLimits {
    pub ceiling: Option<f64>,
    pub ceiling_per_exit: Option<f64>,
    pub blocked: bool,
}

/// What the status of a `ProxySite` says.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SiteState {
    /// It is `None` if the site has not refused the leases of this namespace.
    pub learned: Option<Learned>,
    /// The time since the last refusal.
    pub last_refusal: Option<Duration>,
    pub present_rate: f64,
    pub refused_share: f64,
    pub limited_by: Option<RateLimit>,
    pub leases: usize,
    pub unpaced_leases: usize,
    pub successes: u64,
    pub refusals: u64,
}

/// What one `ProxySite` stands for.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub(super) limits: SiteLimits,
    pub(super) learner: Option<Learner>,
    pub(super) last_refusal: f64,
    pub(super) successes: u64,
    pub(super) refusals: u64,
    /// Successes and refusals that count less as they age, and when they were last counted.
    pub(super) recent: (f64, f64, f64),
}

impl Scope {
    /// Goes on from what an earlier process or another namespace has learned.
    pub(super) fn restore(&mut self, state: &SiteState, now: f64) {
        self.learner = state.learned.map(|learned| Learner::restored(learned, now));
        self.last_refusal = now - state.last_refusal.unwrap_or_default().as_secs_f64();
        (self.successes, self.refusals) = (state.successes, state.refusals);
        self.recent = (1.0 - state.refused_share, state.refused_share, now);
    }

    pub(super) fn start_learning(&mut self) {
        self.learner.get_or_insert_default();
    }

    pub(super) fn count(&mut self, successes: u32, is_refusal: bool, now: f64) {
        self.successes += u64::from(successes);
        self.refusals += u64::from(is_refusal);
        let (earlier_successes, earlier_refusals, time) = self.recent;
        let weight = (-(now - time) / RECENT_SECONDS).exp().max(0.001);
        self.recent = (
            earlier_successes * weight + f64::from(successes),
            earlier_refusals * weight + f64::from(is_refusal),
            now,
        );
    }

    /// The time since the last refusal.
    pub(super) fn silence(&self, now: f64) -> Duration {
        Duration::try_from_secs_f64(now - self.last_refusal).unwrap_or_default()
    }

    /// A site that has a learned rate is remembered for a week after its last refusal, any other for ten minutes.
    pub(super) fn forget_old(&mut self, now: f64) {
        let silence = self.silence(now);
        self.learner.take_if(|learner| {
            learner.forget_old(now);
            let has_rate = learner.learned().rate.is_some();
            silence > Duration::from_mins(if has_rate { 7 * 24 * 60 } else { 10 })
        });
    }
}
