//! Limits the calls to a cloud account. All providers of an account share its [`RateLimiter`].
//!
//! Each account has a token bucket, and a part of it is reserved for [`Priority::High`]. A *burst*
//! is the number of calls in a full bucket. Each Proxy has a smaller bucket, so that a Proxy that
//! fails all the time leaves calls for the others.
//!
//! Proxies that wait to create an instance form a queue. Each gets a *turn*, which is a time of its
//! own at which it should try again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime_kit::{Clock, ErrorClass};

use super::Error;
use super::error::MAX_RETRY_AFTER;

/// The time limit of a call to a provider.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A single Proxy may use `1 / PROXY_SHARE` of an account's calls.
const PROXY_SHARE: u32 = 10;
/// `1 / HIGH_PRIORITY_SHARE` of a burst is reserved for [`Priority::High`].
const HIGH_PRIORITY_SHARE: u32 = 5;
/// When the usage of this many Proxies is recorded, those without recent calls are forgotten.
const MAX_PROXIES: usize = 1_024;
/// Creates leave `1 / NOT_FOR_CREATES_SHARE` of a burst to deletes and to the list of all
/// instances.
const NOT_FOR_CREATES_SHARE: u32 = 10;
/// The largest number of calls that a new Proxy costs.
const CALLS_PER_CREATE: u32 = 2;
/// The longest time until a Proxy asks again for its turn to create. Its turn may come early, if
/// the Proxies ahead of it have been deleted.
const MAX_WAIT_FOR_TURN: Duration = Duration::from_mins(5);

/// Which calls are made first when only few are left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Polls of instances that run.
    Low,
    /// Creates and deletes, and the reads that they depend on.
    High,
}

/// At most `count` calls within any period as long as `window`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    count: u32,
    window: Duration,
    burst: u32,
}

impl Rate {
    /// The minimum of `count`. With a lower one, the share of a Proxy would be too small.
    pub const MIN_COUNT: u32 = 20;

    /// Makes a rate. At most `burst` calls can be made without a pause, and at most a quarter of `count`. The
    /// others become available evenly during the window. Returns `None` if `count` is too low.
    pub fn new(count: u32, window: Duration, burst: u32) -> Option<Self> {
        let burst = burst.min(count / 4).max(PROXY_SHARE);
        (count >= Self::MIN_COUNT && !window.is_zero()).then_some(Self {
            count,
            window,
            burst,
        })
    }

    pub fn burst(self) -> u32 {
        self.burst
    }

    /// The lower of two rates.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        if other.interval() > self.interval() {
            other
        } else {
            self
        }
    }

    /// The time until one call is available again.
    fn interval(self) -> Duration {
        self.window / (self.count - self.burst)
    }

    /// The time until an empty bucket is full.
    fn capacity(self) -> Duration {
        self.interval() * self.burst
    }
}

/// The limits of an account; `None`: there is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Calls of any kind, creates included.
    pub calls: Option<Rate>,
    pub creates: Option<Rate>,
}

impl Limits {
    /// The lower limit of each kind.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        let min = |one: Option<Rate>, other: Option<Rate>| match (one, other) {
            (Some(one), Some(other)) => Some(one.min(other)),
            (rate, None) | (None, rate) => rate,
        };
        Self {
            calls: min(self.calls, other.calls),
            creates: min(self.creates, other.creates),
        }
    }

    /// The time between the turns of two Proxies, in which the account regains what a create costs.
    fn time_between_turns(self) -> Duration {
        let call_interval = self.calls.map_or(Duration::ZERO, Rate::interval);
        let create_interval = self.creates.map_or(Duration::ZERO, Rate::interval);
        create_interval.max(call_interval * CALLS_PER_CREATE)
    }
}

/// Why a call was not made. It is the source of an error of the class [`ErrorClass::RateLimited`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallRefused {
    #[error("its limit of {count} calls in {seconds} s is used up")]
    AccountLimit { count: u32, seconds: u64 },
    #[error("this Proxy has used its tenth of the account's {count} calls in {seconds} s")]
    ProxyLimit { count: u32, seconds: u64 },
    #[error("its limit of {count} creates in {seconds} s is used up")]
    CreateLimit { count: u32, seconds: u64 },
    #[error("the provider asked for a pause")]
    Paused,
    #[error("the provider does not answer; one call every {seconds} s tries again")]
    NoAnswer { seconds: u64 },
}

impl CallRefused {
    fn account_limit(rate: Rate) -> Self {
        Self::AccountLimit {
            count: rate.count,
            seconds: rate.window.as_secs(),
        }
    }

    fn proxy_limit(rate: Rate) -> Self {
        Self::ProxyLimit {
            count: rate.count,
            seconds: rate.window.as_secs(),
        }
    }

    fn create_limit(rate: Rate) -> Self {
        Self::CreateLimit {
            count: rate.count,
            seconds: rate.window.as_secs(),
        }
    }
}

/// A limit that is used up, and the time until it allows a create again.
struct Shortage {
    wait: Duration,
    why: CallRefused,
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
    /// The latest [`ProxyUsage::turn_at`].
    last_turn: Duration,
    /// How many Proxies were left when those without recent calls were last removed.
    proxies_kept: usize,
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
    /// The Proxy's turn to create its instance.
    turn_at: Duration,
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

    /// Takes a call from the buckets, before it is made. `proxy` is the UID of the Proxy for which
    /// it is made.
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
        self.check_creates_left(&usage)?;
        self.charge_write(&mut usage, proxy)?;
        if let Some(rate) = self.0.limits.creates {
            usage.creates.take(now, rate.interval());
        }
        Ok(())
    }

    /// Checks whether a Proxy may create its instance now, without counting a call. The account
    /// must have creates left. It must have calls left too, unless the Proxy `has_searched` for its
    /// instance just now, and so has waited for that limit already.
    ///
    /// # Errors
    /// [`ErrorClass::RateLimited`] with the time until the Proxy's turn. The turns differ, because
    /// each create would otherwise wake all waiting Proxies for a reconciliation.
    pub(super) fn check_turn(&self, proxy: &str, has_searched: bool) -> Result<(), Error> {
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
                // Nobody uses the turns that were given out, so the queue starts anew.
                usage.last_turn = now;
            }
            return Ok(());
        };
        // The Proxy keeps the turn that it has, or else joins the end of the queue.
        let soonest = now + wait;
        let has_pending_turn = now < proxy_usage.turn_at && proxy_usage.turn_at <= usage.last_turn;
        let turn_at = if has_pending_turn {
            proxy_usage.turn_at.max(soonest)
        } else {
            soonest.max(usage.last_turn + limits_to_wait_for.time_between_turns())
        };
        usage.last_turn = usage.last_turn.max(turn_at);
        usage.proxy_entry(proxy, now).turn_at = turn_at;
        Err(self.refuse(turn_at.saturating_sub(now).min(MAX_WAIT_FOR_TURN), why))
    }

    /// Whether the account is used so little that no Proxy can still be waiting for a turn. A Proxy
    /// that `has_searched` skips the limit on calls, so it cannot show that nobody waits for it.
    fn is_idle(&self, usage: &Usage, has_searched: bool, now: Duration) -> bool {
        let has_spare_calls = !has_searched && !self.is_short(usage);
        let has_all_creates = usage.creates.until_full(now).is_zero();
        match (self.0.limits.calls, self.0.limits.creates) {
            (Some(_), Some(_)) => has_spare_calls && has_all_creates,
            (Some(_), None) => has_spare_calls,
            (None, Some(_)) => has_all_creates,
            // Without limits, no turns are given out.
            (None, None) => false,
        }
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
    /// that limit already, in the read or the turn before this write. If writes had to wait too,
    /// reads would take each call that becomes available, and no Proxy would get to write.
    fn charge_write(&self, usage: &mut Usage, proxy: Option<&str>) -> Result<(), Error> {
        self.check_pause(usage)?;
        self.start_call(usage, proxy);
        Ok(())
    }

    /// Counts a call that begins. While the provider does not answer, it is the only one until it
    /// times out.
    fn start_call(&self, usage: &mut Usage, proxy: Option<&str>) {
        if let Some(next) = &mut usage.next_attempt {
            *next = self.0.clock.elapsed() + CALL_TIMEOUT;
        }
        self.charge(usage, proxy, 1);
    }

    /// Fails while the provider has asked for a pause, or does not answer.
    fn check_pause(&self, usage: &Usage) -> Result<(), Error> {
        let now = self.0.clock.elapsed();
        let pause = usage.paused_until.saturating_sub(now);
        if !pause.is_zero() {
            return Err(self.refuse(pause, CallRefused::Paused));
        }
        let wait = usage.next_attempt.map(|next| next.saturating_sub(now));
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            let seconds = CALL_TIMEOUT.as_secs();
            return Err(self.refuse(wait, CallRefused::NoAnswer { seconds }));
        }
        Ok(())
    }

    /// Records whether the provider answered a call.
    pub(super) fn record_answer(&self, is_answered: bool) {
        let now = self.0.clock.elapsed();
        let next_attempt = &mut self.0.usage.lock().next_attempt;
        if is_answered {
            *next_attempt = None;
        } else {
            next_attempt.get_or_insert(now);
        }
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
        let soonest = now + wait;
        let last_retry = match priority {
            Priority::High => &mut usage.last_retry_high,
            Priority::Low => &mut usage.last_retry_low,
        };
        // A Proxy that tries too early keeps its time. The exception is a time after `last_retry`:
        // that was given to a call of low priority, and a call of high priority need not wait for
        // it.
        let keeps_retry_time = (soonest..=*last_retry).contains(&proxy_usage.retry_at);
        let retry_at = if keeps_retry_time {
            proxy_usage.retry_at
        } else {
            soonest.max(*last_retry + cost)
        };
        *last_retry = retry_at.max(*last_retry);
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

    /// Refuses all calls during the pause, which lasts at most [`MAX_RETRY_AFTER`]. A shorter pause
    /// does not end a longer one.
    pub(super) fn pause(&self, pause: Duration) {
        let until = self.0.clock.elapsed() + pause.min(MAX_RETRY_AFTER);
        let mut usage = self.0.usage.lock();
        usage.paused_until = usage.paused_until.max(until);
    }

    pub(super) fn paused_for(&self) -> Duration {
        let now = self.0.clock.elapsed();
        self.0.usage.lock().paused_until.saturating_sub(now)
    }

    /// The account's type and name, as in messages.
    pub(super) fn account(&self) -> &str {
        &self.0.name
    }

    /// How many calls can be made now without a pause; `None`: there is no limit.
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

    /// The usage of a Proxy, which is added if it is new. This also forgets the Proxies without
    /// recent calls, if there are many.
    fn proxy_entry(&mut self, uid: &str, now: Duration) -> &mut ProxyUsage {
        // The limit doubles, so that the map is not searched for each new Proxy while thousands are waiting.
        let limit = MAX_PROXIES.max(self.proxies_kept * 2);
        if self.proxies.len() >= limit && !self.proxies.contains_key(uid) {
            self.proxies.retain(|_, proxy| {
                let has_called = !proxy.calls.until_full(now).is_zero();
                has_called || proxy.retry_at.max(proxy.turn_at) > now
            });
            self.proxies_kept = self.proxies.len();
        }
        self.proxies.entry(uid.into()).or_default()
    }
}

#[cfg(test)]
#[path = "rate_limit_tests.rs"]
mod tests;
