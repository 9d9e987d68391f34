//! Remembers when a proxy first visited each site, and whether the site has ever accepted it.
//!
//! This tells a site that refuses new addresses at once from one that bans them after some use. The creation time of the
//! proxy would not do, because it may wait for hours for its first lease. Successes alone would not do either, because the
//! forwarder cannot see them in a tunnel.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The time after the first lease within which a ban means that the site refused the proxy at once.
const AT_ONCE: Duration = Duration::from_mins(5);
/// The most sites that a proxy remembers. Beyond it, the site that was visited first is forgotten.
const MAX_SITES: usize = 128;

/// The visits of one proxy, by target. They are only in memory.
#[derive(Debug, Default)]
pub(crate) struct Visits(HashMap<Arc<str>, Visit>);

#[derive(Clone, Copy, Debug)]
struct Visit {
    /// Monotonic time of the first lease.
    since: Duration,
    reception: Reception,
}

/// How a site has received a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reception {
    Unknown,
    Accepted,
    RefusedAtOnce,
}

impl Visits {
    pub(crate) fn add_lease(&mut self, target: &Arc<str>, now: Duration) {
        self.get_or_insert(target, now);
    }

    pub(crate) fn add_success(&mut self, target: &Arc<str>, now: Duration) {
        self.get_or_insert(target, now).reception = Reception::Accepted;
    }

    /// Returns whether the site has refused the proxy at once, now or with an earlier ban, and has never accepted it.
    pub(crate) fn add_ban(&mut self, target: &Arc<str>, now: Duration) -> bool {
        // A lease may visit other sites than its target, so any lease can have been the first.
        let Some(first_lease) = self.0.values().map(|visit| visit.since).min() else {
            return false;
        };
        let visit = self.get_or_insert(target, first_lease);
        if visit.reception == Reception::Unknown && now < visit.since + AT_ONCE {
            visit.reception = Reception::RefusedAtOnce;
        }
        visit.reception == Reception::RefusedAtOnce
    }

    fn get_or_insert(&mut self, target: &Arc<str>, since: Duration) -> &mut Visit {
        if self.0.len() >= MAX_SITES && !self.0.contains_key(target) {
            let oldest = self.0.iter().min_by_key(|(_, visit)| visit.since);
            if let Some(oldest) = oldest.map(|(target, _)| Arc::clone(target)) {
                self.0.remove(&oldest);
            }
        }
        self.0.entry(Arc::clone(target)).or_insert(Visit {
            since,
            reception: Reception::Unknown,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    #[test]
    fn the_time_counts_from_the_first_lease_for_the_site() {
        let shop = "shop.example".into();
        let news = "news.example".into();
        let mut visits = Visits::default();
        assert!(!visits.add_ban(&shop, HOUR), "nothing is known");
        visits.add_lease(&news, HOUR);
        visits.add_lease(&news, HOUR * 2);
        visits.add_lease(&shop, HOUR * 2);
        assert!(!visits.add_ban(&news, HOUR * 2));
        assert!(visits.add_ban(&shop, HOUR * 2 + AT_ONCE / 2));
        assert!(visits.add_ban(&shop, HOUR * 3), "it has never worked");
        visits.add_success(&shop, HOUR * 4);
        assert!(!visits.add_ban(&shop, HOUR * 4));
    }

    #[test]
    fn a_site_that_has_served_a_page_did_not_refuse_the_proxy_at_once() {
        let shop = "shop.example".into();
        let mut visits = Visits::default();
        visits.add_lease(&shop, HOUR);
        visits.add_success(&shop, HOUR);
        assert!(!visits.add_ban(&shop, HOUR));
    }

    #[test]
    fn a_site_without_a_lease_of_its_own_counts_from_the_first_lease() {
        let mut visits = Visits::default();
        // A lease without a target counts under the empty name.
        visits.add_lease(&"".into(), HOUR);
        assert!(visits.add_ban(&"shop.example".into(), HOUR));
        assert!(!visits.add_ban(&"news.example".into(), HOUR * 2));
    }

    #[test]
    fn a_broad_crawl_needs_bounded_memory() {
        let mut visits = Visits::default();
        for number in 0..1000 {
            visits.add_lease(&number.to_string().into(), HOUR * number);
        }
        assert_eq!(visits.0.len(), MAX_SITES);
        assert!(visits.0.contains_key("999"));
    }
}
