//! Limits the calls to a cloud account. All providers of an account share its [`RateLimiter`].
//!
//! The calls of an account come out of a token bucket, of which a part is reserved for
//! [`Priority::High`]. A *burst* is the number of calls in a full bucket. Creates also come out of
//! a second bucket. Each Proxy has a smaller bucket of its own, so that a Proxy that fails all the
//! time leaves calls for the others.
//!
//! | before | call | it fails if |
//! |---|---|---|
//! | a read | [`RateLimiter::take`] | the account or the Proxy has no call left |
//! | preparing a create | [`RateLimiter::check_appointment`] | the Proxy has to queue; it takes nothing |
//! | sending a create | [`RateLimiter::take_create`] | the account has no create left |
//! | a delete | [`RateLimiter::take_delete`] | never for lack of calls |
//!
//! All four also fail during a pause (see [`pauses`]). No method waits: the error says when to try
//! again. Refused Proxies get different times, so that they do not all come back for the same call.
//! For a read that time is a *retry time*, and for a create it is an *appointment* (see [`appointments`]).

mod appointments;
mod pauses;
mod rates;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime_kit::{Clock, ErrorClass};

pub use self::rates::{CallRefused, Limits, Rate};
use super::Error;

/// The time limit of a call to a provider.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A single Proxy may use `1 / PROXY_SHARE` of an account's calls.
const PROXY_SHARE: u32 = 10;
/// `1 / HIGH_PRIORITY_SHARE` of a burst is reserved for [`Priority::High`].
const HIGH_PRIORITY_SHARE: u32 = 5;
/// When the usage of this many Proxies is recorded, those without recent calls are forgotten.
const MAX_PROXIES: usize = 1_024;

/// Which calls are made first when only few are left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Polls of instances that run.
    Low,
    /// Creates and deletes, and the reads that they depend on.
    High,
}

/// Counts the calls of an account. Clones share the counts.
#[derive(Clone)]
pub struct RateLimiter(Arc<Account>);

struct Account {
    name: String,
    limits: Limits,
    clock: Arc<dyn Clock>,
    usage: Mutex<Usage>,
}

/// What an account has used. Its times are monotonic.
#[derive(Debug, Default)]
struct Usage {
    calls: Bucket,
    creates: Bucket,
    /// What each Proxy has used, by its UID.
    proxies: HashMap<Arc<str>, ProxyUsage>,
    /// The latest [`ProxyUsage::retry_at`] of each priority.
    last_retry_low: Duration,
    last_retry_high: Duration,
    /// The latest [`ProxyUsage::appointment_at`].
    last_appointment: Duration,
    /// How many Proxies were left when those without recent calls were last removed.
    proxies_kept: usize,
    /// The end of the pause that the provider has asked for.
    paused_until: Duration,
    /// When the next call may be made while the provider does not answer, and `None` while it
    /// answers. Only one call tries at a time, because more would only wait for their timeouts, and
    /// keep the workers from the Proxies of other providers.
    next_attempt: Option<Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProxyUsage {
    calls: Bucket,
    /// When to try again after the account had no calls left. Each Proxy gets another time, so that
    /// they do not all wait for the same call. A Proxy that tries earlier keeps its time.
    retry_at: Duration,
    /// The Proxy's appointment to create its instance.
    appointment_at: Duration,
}

/// A token bucket that counts in time, and stores only when it is full again. If an account regains
/// a call every 2 s and has a burst of 10, a call costs 2 s and the bucket's capacity is 20 s.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    full_at: Duration,
}

impl Bucket {
    fn until_full(self, now: Duration) -> Duration {
        self.full_at.saturating_sub(now)
    }

    /// The time until a call is available. `cost` is the time in which the bucket gets one call
    /// back.
    fn wait(self, now: Duration, cost: Duration, capacity: Duration) -> Duration {
        (self.until_full(now) + cost).saturating_sub(capacity)
    }

    fn take(&mut self, now: Duration, cost: Duration) {
        self.full_at = self.full_at.max(now) + cost;
    }
}

impl RateLimiter {
    /// Makes a limiter. `account` is the type and name for messages, for example `gcp PROJECT`.
    pub fn new(account: impl Into<String>, limits: Limits, clock: Arc<dyn Clock>) -> Self {
        Self(Arc::new(Account {
            name: account.into(),
            limits,
            clock,
            usage: Mutex::default(),
        }))
    }

    /// Takes a call from the buckets, before a read is made. `proxy` is the UID of the Proxy for
    /// which it is made.
    ///
    /// # Errors
    /// [`ErrorClass::RateLimited`] with the time to wait: the account or the Proxy has no calls
    /// left.
    pub fn take(&self, priority: Priority, proxy: Option<&str>) -> Result<(), Error> {
        let mut usage = self.0.usage.lock();
        self.check_calls_left(&mut usage, priority, proxy)?;
        self.start_call(&mut usage, proxy);
        Ok(())
    }

    /// Takes a call that creates an instance.
    ///
    /// # Errors
    /// [`ErrorClass::RateLimited`]: the account has no creates left, or the provider asked for a pause.
    pub(super) fn take_create(&self, proxy: Option<&str>) -> Result<(), Error> {
        let now = self.0.clock.elapsed();
        let mut usage = self.0.usage.lock();
        // The create is taken last, so that a refusal takes nothing from any bucket.
        self.check_creates_left(&usage)?;
        self.charge_write(&mut usage, proxy)?;
        if let Some(rate) = self.0.limits.creates {
            usage.creates.take(now, rate.interval());
        }
        Ok(())
    }

    fn check_creates_left(&self, usage: &Usage) -> Result<(), Error> {
        let Some(rate) = self.0.limits.creates else {
            return Ok(());
        };
        let now = self.0.clock.elapsed();
        let wait = usage.creates.wait(now, rate.interval(), rate.capacity());
        if wait.is_zero() {
            return Ok(());
        }
        Err(self.refuse(wait, CallRefused::create_limit(rate)))
    }

    /// Takes a call that deletes an instance.
    ///
    /// # Errors
    /// [`ErrorClass::RateLimited`]: the provider asked for a pause.
    pub(super) fn take_delete(&self, proxy: &str) -> Result<(), Error> {
        self.charge_write(&mut self.0.usage.lock(), Some(proxy))
    }

    /// Counts a create or a delete, even if the account has no calls left. The Proxy has waited for
    /// that limit already, in the read or the appointment before this write. If writes had to wait too,
    /// reads would take each call that becomes available, and no Proxy would get to write.
    fn charge_write(&self, usage: &mut Usage, proxy: Option<&str>) -> Result<(), Error> {
        self.check_pause(usage)?;
        self.start_call(usage, proxy);
        Ok(())
    }

    /// Counts a call that has passed its checks, and begins now.
    fn start_call(&self, usage: &mut Usage, proxy: Option<&str>) {
        self.hold_back_others_if_unanswered(usage);
        self.charge(usage, proxy, 1);
    }

    /// Counts calls that were made without [`Self::take`]: the other pages and zones of a list,
    /// which must not be interrupted. Later calls wait longer instead.
    pub(super) fn add(&self, proxy: Option<&str>, calls: u32) {
        self.charge(&mut self.0.usage.lock(), proxy, calls);
    }

    /// Fails if the account or the Proxy has no call left, and then gives the Proxy a time to try
    /// again.
    fn check_calls_left(
        &self,
        usage: &mut Usage,
        priority: Priority,
        proxy: Option<&str>,
    ) -> Result<(), Error> {
        self.check_pause(usage)?;
        let now = self.0.clock.elapsed();
        let Some(rate) = self.0.limits.calls else {
            return Ok(());
        };
        let cost = rate.interval();
        let capacity = rate.capacity();
        let proxy_usage = proxy
            .and_then(|uid| usage.proxies.get(uid).copied())
            .unwrap_or_default();
        self.check_share(proxy_usage.calls, rate)?;
        let usable = match priority {
            Priority::High => capacity,
            Priority::Low => capacity.saturating_sub(capacity / HIGH_PRIORITY_SHARE),
        };
        let wait = usage.calls.wait(now, cost, usable);
        if wait.is_zero() {
            return Ok(());
        }
        let retry_at = usage.give_retry_time(priority, proxy_usage.retry_at, now + wait, cost);
        if let Some(proxy) = proxy {
            usage.proxy_entry(proxy, now).retry_at = retry_at;
        }
        let refused = CallRefused::account_limit(rate);
        Err(self.refuse(retry_at.saturating_sub(now), refused))
    }

    /// Fails if a Proxy has used up its share. Its bucket has the same capacity as that of the
    /// account, and a call costs [`PROXY_SHARE`] times as much.
    fn check_share(&self, calls: Bucket, rate: Rate) -> Result<(), Error> {
        let now = self.0.clock.elapsed();
        let wait = calls.wait(now, rate.interval() * PROXY_SHARE, rate.capacity());
        if wait.is_zero() {
            return Ok(());
        }
        Err(self.refuse(wait, CallRefused::proxy_limit(rate)))
    }

    /// Takes calls from the buckets of the account and of the Proxy, without checking what is left.
    fn charge(&self, usage: &mut Usage, proxy: Option<&str>, calls: u32) {
        let Some(rate) = self.0.limits.calls else {
            return;
        };
        let now = self.0.clock.elapsed();
        let cost = rate.interval().saturating_mul(calls);
        usage.calls.take(now, cost);
        if let Some(proxy) = proxy {
            let proxy_usage = usage.proxy_entry(proxy, now);
            proxy_usage
                .calls
                .take(now, cost.saturating_mul(PROXY_SHARE));
        }
    }

    /// Lowers the number of remaining calls to the one in a response, because other programs may
    /// use the account too.
    pub fn set_remaining(&self, remaining: u32) {
        let Some(rate) = self.0.limits.calls else {
            return;
        };
        let now = self.0.clock.elapsed();
        let available = rate.interval().saturating_mul(remaining);
        let full_at = now + rate.capacity().saturating_sub(available);
        let calls = &mut self.0.usage.lock().calls;
        calls.full_at = calls.full_at.max(full_at);
    }

    /// The account's type and name, as in messages.
    pub(super) fn account(&self) -> &str {
        &self.0.name
    }

    /// How many calls can be made now without waiting; `None`: there is no limit.
    pub(super) fn calls_left(&self) -> Option<u32> {
        let rate = self.0.limits.calls?;
        let until_full = self.0.usage.lock().calls.until_full(self.0.clock.elapsed());
        let available = rate.capacity().saturating_sub(until_full);
        let calls = available.as_nanos() / rate.interval().as_nanos().max(1);
        Some(u32::try_from(calls).unwrap_or(u32::MAX))
    }

    /// Whether more than half of a burst is used.
    pub(super) fn is_short_of_calls(&self) -> bool {
        self.is_short(&self.0.usage.lock())
    }

    /// [`Self::is_short_of_calls`] for a caller that holds the lock.
    fn is_short(&self, usage: &Usage) -> bool {
        let used = usage.calls.until_full(self.0.clock.elapsed());
        self.0
            .limits
            .calls
            .is_some_and(|rate| used > rate.capacity() / 2)
    }

    /// The time in which the account gets `calls` calls back.
    pub(super) fn time_to_regain(&self, calls: u32) -> Duration {
        let rate = self.0.limits.calls;
        rate.map_or(Duration::ZERO, |rate| rate.interval().saturating_mul(calls))
    }

    fn refuse(&self, wait: Duration, why: CallRefused) -> Error {
        let message = format!("calls to the account {} are paused", self.0.name);
        Error::new(ErrorClass::RateLimited, message)
            .with_retry_after(Some(wait))
            .caused_by(why)
    }
}

impl Usage {
    /// Chooses the retry time for a refused read. A Proxy that tries too early keeps its `previous`
    /// time. Any other comes `spacing` after the last one of its priority, and not before `soonest`.
    fn give_retry_time(
        &mut self,
        priority: Priority,
        previous: Duration,
        soonest: Duration,
        spacing: Duration,
    ) -> Duration {
        let last_retry = match priority {
            Priority::High => &mut self.last_retry_high,
            Priority::Low => &mut self.last_retry_low,
        };
        // A time after `last_retry` was given to a call of the other priority, and this call need
        // not wait for it.
        let keeps_previous = (soonest..=*last_retry).contains(&previous);
        let retry_at = if keeps_previous {
            previous
        } else {
            soonest.max(*last_retry + spacing)
        };
        *last_retry = retry_at.max(*last_retry);
        retry_at
    }

    /// The usage of a Proxy, which is added if it is new. This also forgets the Proxies without
    /// recent calls, if there are many.
    fn proxy_entry(&mut self, uid: &str, now: Duration) -> &mut ProxyUsage {
        // The limit doubles, so that the map is not searched for each new Proxy while thousands are waiting.
        let limit = MAX_PROXIES.max(self.proxies_kept * 2);
        if self.proxies.len() >= limit && !self.proxies.contains_key(uid) {
            self.proxies.retain(|_, proxy| {
                let has_called = !proxy.calls.until_full(now).is_zero();
                has_called || proxy.retry_at.max(proxy.appointment_at) > now
            });
            self.proxies_kept = self.proxies.len();
        }
        self.proxies.entry(uid.into()).or_default()
    }
}

#[cfg(test)]
#[path = "rate_limit_tests.rs"]
mod tests;
