//! The queue of Proxies that wait to create an instance. Each gets an *appointment*, which is a time of its
//! own at which it should ask again.
//!
//! There is no list of them. Each Proxy has its `appointment_at`, and `Usage::last_appointment` is the end of the
//! queue. An appointment only spreads the retries: whoever asks while the limits have room may create.

use std::time::Duration;

use super::{CallRefused, Limits, Rate, RateLimiter, Usage};
use crate::Error;

/// Creates leave `1 / NOT_FOR_CREATES_SHARE` of a burst to deletes and to the list of all
/// instances.
const NOT_FOR_CREATES_SHARE: u32 = 10;
/// The largest number of calls that a new Proxy costs.
const CALLS_PER_CREATE: u32 = 2;
/// The longest time until a Proxy asks again for its appointment to create. Its appointment may come early, if
/// the Proxies ahead of it have been deleted.
pub(super) const MAX_WAIT_FOR_APPOINTMENT: Duration = Duration::from_mins(5);

/// A limit that is used up, and the time until it allows a create again.
struct Shortage {
    wait: Duration,
    why: CallRefused,
}

impl RateLimiter {
    /// Checks whether a Proxy may create its instance now, without counting a call. The account
    /// must have creates left. It must have calls left too, unless the Proxy `has_searched` for its
    /// instance just now, and so has waited for that limit already.
    ///
    /// # Errors
    /// `RateLimited` with the time until the Proxy's appointment. The appointments differ, because
    /// each create would otherwise wake all waiting Proxies for a reconciliation.
    pub(crate) fn check_appointment(&self, proxy: &str, has_searched: bool) -> Result<(), Error> {
        let mut usage = self.0.usage.lock();
        self.check_pause(&usage)?;
        let now = self.0.clock.elapsed();
        let proxy_usage = usage.proxies.get(proxy).copied().unwrap_or_default();
        let mut limits_to_wait_for = self.0.limits;
        if has_searched {
            limits_to_wait_for.calls = None;
        }
        if let Some(rate) = limits_to_wait_for.calls {
            self.check_share(proxy_usage.calls, rate)?;
        }
        let Some(Shortage { wait, why }) = usage.shortage_for_create(limits_to_wait_for, now)
        else {
            if self.is_idle(&usage, has_searched, now) {
                // Nobody uses the appointments that were given out, so the queue starts anew.
                usage.last_appointment = now;
            }
            return Ok(());
        };
        let appointment_at = usage.give_appointment(
            proxy_usage.appointment_at,
            now + wait,
            limits_to_wait_for,
            now,
        );
        usage.proxy_entry(proxy, now).appointment_at = appointment_at;
        Err(self.refuse(
            appointment_at
                .saturating_sub(now)
                .min(MAX_WAIT_FOR_APPOINTMENT),
            why,
        ))
    }

    /// Whether the account is used so little that no Proxy can still be waiting for an appointment. A Proxy
    /// that `has_searched` skips the limit on calls, so it cannot show that nobody waits for it.
    fn is_idle(&self, usage: &Usage, has_searched: bool, now: Duration) -> bool {
        let has_spare_calls = !has_searched && !self.is_short(usage);
        let has_all_creates = usage.creates.until_full(now).is_zero();
        match (self.0.limits.calls, self.0.limits.creates) {
            (Some(_), Some(_)) => has_spare_calls && has_all_creates,
            (Some(_), None) => has_spare_calls,
            (None, Some(_)) => has_all_creates,
            // Without limits, no appointments are given out.
            (None, None) => false,
        }
    }
}

impl Usage {
    /// The first of these limits that allows no create now.
    fn shortage_for_create(&self, limits: Limits, now: Duration) -> Option<Shortage> {
        if let Some(rate) = limits.calls {
            let reserve = rate.capacity() / NOT_FOR_CREATES_SHARE;
            let usable = rate.capacity().saturating_sub(reserve);
            let wait = self.calls.wait(now, rate.interval(), usable);
            if !wait.is_zero() {
                let why = CallRefused::account_limit(rate);
                return Some(Shortage { wait, why });
            }
        }
        if let Some(rate) = limits.creates {
            let wait = self.creates.wait(now, rate.interval(), rate.capacity());
            if !wait.is_zero() {
                let why = CallRefused::create_limit(rate);
                return Some(Shortage { wait, why });
            }
        }
        None
    }

    /// Chooses the appointment of a Proxy, which is not before `soonest`. The Proxy keeps its `previous`
    /// appointment if that is still to come, or else joins the end of the queue.
    fn give_appointment(
        &mut self,
        previous: Duration,
        soonest: Duration,
        limits: Limits,
        now: Duration,
    ) -> Duration {
        // An appointment after `last_appointment` is from before the queue started anew.
        let is_still_queued = now < previous && previous <= self.last_appointment;
        let appointment_at = if is_still_queued {
            previous.max(soonest)
        } else {
            soonest.max(self.last_appointment + time_between_appointments(limits))
        };
        self.last_appointment = self.last_appointment.max(appointment_at);
        appointment_at
    }
}

/// The time between the appointments of two Proxies, in which the account regains what a create costs.
fn time_between_appointments(limits: Limits) -> Duration {
    let call_interval = limits.calls.map_or(Duration::ZERO, Rate::interval);
    let create_interval = limits.creates.map_or(Duration::ZERO, Rate::interval);
    create_interval.max(call_interval * CALLS_PER_CREATE)
}
