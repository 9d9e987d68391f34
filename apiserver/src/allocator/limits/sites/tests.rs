//! Tests how a ceiling is divided among thousands of leases, and how a large pool learns a rate. A holder is *busy*
//! if it would send faster than its share allows.

use std::sync::Arc;

use crawl_api::pace::{Pace, PaceReport};

use super::exit::{Cycle, Stretch};
use super::holder::SiteLease;
use super::learner::Learner;
use super::shares::{HeldRate, number};
use super::site::Site;

const LEASES: usize = 2000;
/// The ceiling of the site, in requests a second.
const CEILING: f64 = 1000.0;
/// The time of all events.
const NOW: f64 = 0.0;
/// The seconds after which the pauses of a refused exit run out.
const PATIENCE: f64 = 120.0;

/// A site with a ceiling, and the last pace of each of its holders. The time stands still, so that no division is computed
/// again merely because of its age.
struct Crawl {
    site: Site,
    paces: Vec<Pace>,
    serial: i64,
}

fn rate(pace: &Pace) -> f64 {
    pace.requests_per_second.unwrap().0
}

impl Crawl {
    fn start() -> Self {
        let namespace: Arc<str> = "crawlers".into();
        let mut crawl = Self {
            site: Site::default(),
            paces: Vec::new(),
            serial: 0,
        };
        crawl.site.scope(&namespace).limits.ceiling = Some(CEILING);
        for holder in 0..LEASES {
            let uid: Arc<str> = holder.to_string().into();
            let lease = SiteLease {
                namespace: Arc::clone(&namespace),
                proxy_namespace: Arc::clone(&namespace),
                exit: Some(Arc::clone(&uid)),
                name: Arc::clone(&uid),
                keeps_pace: true,
                rotates: false,
                host: "shop.example".into(),
                is_whole_domain: true,
            };
            crawl.site.join(&uid, lease, HeldRate::Rate(0.0));
            let pace = crawl.tell(holder);
            crawl.paces.push(pace);
        }
        crawl
    }

    /// Gives the holder with this index its next pace.
    fn tell(&mut self, holder: usize) -> Pace {
        self.serial += 1;
        self.site
            .tell(&holder.to_string(), self.serial, NOW)
            .unwrap()
    }

    /// Each holder reports three times, so that shares can be given up, confirmed and taken by others.
    /// The first `busy` ones use their rate, and the others send nothing.
    fn report(&mut self, busy: usize) {
        let mut sum: f64 = self.paces.iter().map(rate).sum();
        for holder in (0..self.paces.len()).cycle().take(3 * self.paces.len()) {
            let report = PaceReport {
                serial: Some(self.paces[holder].serial),
                requests_per_second: self.paces[holder].requests_per_second,
                milliseconds: 20_000,
                held_back: holder < busy,
                successes: if holder < busy { 20_000 } else { 0 },
                ..PaceReport::default()
            };
            self.site
                .observe(&holder.to_string().into(), &report, None, NOW, PATIENCE);
            let pace = self.tell(holder);
            sum += rate(&pace) - rate(&self.paces[holder]);
            assert!(sum <= CEILING + 1e-6, "the rates add up to {sum}");
            self.paces[holder] = pace;
        }
    }

    /// The busy holders divide equally what the idle ones leave, which is all but 0.01 requests a second for each.
    fn assert_fair(&self, busy: usize) {
        let idle = number(self.paces.len()) - number(busy);
        let fair = (CEILING - 0.01 * idle) / number(busy);
        let rates = || self.paces[..busy].iter().map(rate);
        let sum: f64 = rates().sum();
        assert!(sum >= 0.98 * fair * number(busy), "only {sum} is used");
        assert!(rates().all(|rate| rate <= 1.02 * fair));
    }
}

#[test]
fn thousands_of_leases_share_a_ceiling_fairly_and_never_exceed_it() {
    let mut crawl = Crawl::start();
    for busy in [LEASES, LEASES / 4, LEASES] {
        crawl.report(busy);
        crawl.assert_fair(busy);
    }
    for holder in LEASES / 2..LEASES {
        crawl.site.leave(&holder.to_string(), NOW);
    }
    crawl.paces.truncate(LEASES / 2);
    crawl.report(LEASES);
    crawl.assert_fair(LEASES / 2);
}

#[test]
fn a_pace_does_not_sort_all_leases_of_its_site() {
    let mut crawl = Crawl::start();
    // The claims are sorted again whenever their number has grown by a hundredth.
    let for_each_grant = crawl.site.sorted_claims / LEASES;
    assert!(for_each_grant <= 110, "{for_each_grant}");
    crawl.site.sorted_claims = 0;
    crawl.report(LEASES);
    // All 6,000 reports together may sort the claims once.
    assert!(crawl.site.sorted_claims <= LEASES);
}

/// In a large pool, a lease may return to a refused exit long after its pause, so the learner hears late that waiting
/// has cured the refusal. If that refusal came right after the rate was lowered, the learner must keep searching for
/// the limit.
#[test]
fn the_search_goes_on_after_an_early_refusal_that_is_cured_late() {
    let cycle = |refused_at| Cycle {
        run: Stretch::default().plus(1.0, 1.0),
        refused_at,
        wait: 5.0,
        follows_refusal: false,
    };
    let exits = 28.0;
    let never_told = f64::MIN;
    let lowered_at = 7.0;
    let told_at = lowered_at + 0.5;
    let cured_at = 40.0;
    for (refused_at, is_searching) in [(lowered_at + 1.0, true), (30.0, false)] {
        // The first cycle teaches a rate of about one request in six seconds, and two more lower it again. A refusal
        // is early if it comes within the time of two requests after `lowered_at`, as that at second 8 does. The rate
        // is then held for only three seconds, which counts as searching.
        let mut learner = Learner::default();
        learner.count_cycle(cycle(1.0), never_told, exits, lowered_at);
        for _ in 0..2 {
            learner.count_cycle(cycle(refused_at), told_at, exits, cured_at);
        }
        assert_eq!(
            learner.is_searching(cured_at + 1.0),
            is_searching,
            "{refused_at}"
        );
    }
}
