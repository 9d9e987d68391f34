//! Counts the creates of a pool for `limits.createsPerHour`. All times are monotonic.
//!
//! | event | method | effect |
//! |---|---|---|
//! | the operator starts | `inherit` | a young instance enters `created`, and a member without one `unknown` |
//! | a member needs an instance | `record_none_found` | leaves `unknown` |
//! | a create is about to be sent | `reserve` | enters `creating` |
//! | its instance is known | `record_created` | moves to `created` |
//! | it has certainly made no instance | `release`, `forget_last_created` | leaves `creating`, or else `created` |

use std::collections::BTreeMap;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::ResourceExt;
use runtime_kit::Clock;

use crate::brakes::allowance::CREATES_WINDOW;
use crate::instance_facts::has_finalizer;

/// How long a member counts as a create while it is unknown whether an earlier process has sent one for it. Its
/// first pass normally finds that out much sooner.
const TIME_TO_SEARCH: Duration = Duration::from_mins(1);

/// The creates that count, by the UID of their Proxy.
#[derive(Debug, Default)]
pub(super) struct RecentCreates {
    /// The members that had no instance in their status when this process took over, each with that time.
    unknown: BTreeMap<String, Duration>,
    /// When each create was reserved whose instance is not known yet.
    creating: BTreeMap<String, Duration>,
    created: Vec<SuccessfulCreate>,
}

#[derive(Debug)]
struct SuccessfulCreate {
    counts_until: Duration,
    proxy_uid: String,
}

impl RecentCreates {
    /// Counts what an earlier process may have created for this member.
    pub(super) fn inherit(&mut self, member: &Proxy, clock: &dyn Clock) {
        let proxy_uid = member.uid().unwrap_or_default();
        if !member.has_instance() && has_finalizer(member) {
            self.unknown.insert(proxy_uid.clone(), clock.elapsed());
        }
        let Some(created) = creation_time(member) else {
            return;
        };
        let age = clock.now().duration_since(created).try_into();
        if let Some(left) = CREATES_WINDOW.checked_sub(age.unwrap_or_default()) {
            self.created.push(SuccessfulCreate {
                counts_until: clock.elapsed() + left,
                proxy_uid,
            });
        }
    }

    pub(super) fn record_none_found(&mut self, uid: &str) {
        self.unknown.remove(uid);
    }

    pub(super) fn reserve(&mut self, uid: String, elapsed: Duration) {
        self.creating.insert(uid, elapsed);
    }

    pub(super) fn record_created(&mut self, proxy_uid: String) {
        let reserved = self.creating.remove(&proxy_uid);
        if let Some(at) = reserved.or_else(|| self.unknown.remove(&proxy_uid)) {
            self.created.push(SuccessfulCreate {
                counts_until: at + CREATES_WINDOW,
                proxy_uid,
            });
        }
    }

    /// Ends the reservation of a Proxy, and returns whether it had one.
    pub(super) fn release(&mut self, uid: &str) -> bool {
        self.creating.remove(uid).is_some()
    }

    pub(super) fn forget_last_created(&mut self, uid: &str) {
        if let Some(last) = self.created.iter().rposition(|it| it.proxy_uid == uid) {
            self.created.remove(last);
        }
    }

    pub(super) fn remove_expired(&mut self, elapsed: Duration) {
        self.creating.retain(|_, at| elapsed < *at + CREATES_WINDOW);
        // Checking all entries of `created` each time would take too long. They are roughly in the
        // order of their times, so the list is cleaned only when its first entry has expired.
        let is_recent = |create: &SuccessfulCreate| elapsed < create.counts_until;
        if self.created.first().is_some_and(|first| !is_recent(first)) {
            self.created.retain(is_recent);
        }
    }

    /// The ages of the creates that count against the limit when this Proxy asks for one.
    pub(super) fn ages(&self, uid: &str, elapsed: Duration) -> Vec<Duration> {
        let created = self.created.iter().map(|create| create.counts_until);
        let unknown = self.unknown.values().map(|at| *at + TIME_TO_SEARCH);
        // A repeated create has the same instance name, so it makes no second instance.
        let reserved = self
            .creating
            .iter()
            .filter(|(by, _)| *by != uid)
            .map(|(_, at)| *at + CREATES_WINDOW);
        created
            .chain(unknown)
            .chain(reserved)
            .filter(|end| elapsed < *end)
            .map(|end| (elapsed + CREATES_WINDOW).saturating_sub(end))
            .collect()
    }
}

/// When the instance of a member was created. For one of 0.7.0 or earlier, the status only says when it got its address.
fn creation_time(member: &Proxy) -> Option<Timestamp> {
    if !member.has_instance() {
        return None;
    }
    match member.boot() {
        Some(boot) => Some(boot.since.0),
        None => Some(member.condition(c::PROVISIONED)?.last_transition_time.0),
    }
}
