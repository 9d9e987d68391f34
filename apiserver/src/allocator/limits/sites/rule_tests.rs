//! Tests what follows from refusals, by playing the reports of a few leases in virtual time.
//!
//! A refused exit pauses, and its pauses grow until they run out after two minutes. A refusal that waiting cures
//! teaches a rate. One that lasts is a ban if it has a *witness*: another exit that has worked for the same crawler
//! meanwhile. The pauses last 1, 2, 4, 8 and then always 16 seconds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::{Evidence, HostReport, MAX_HOSTS, OTHER_HOSTS, Pace, PaceReport};
use crawl_api::site::RateChange;

use super::{
    HeldRate, HostState, Learned, Refusal, RefusalState, SiteKey, SiteLease, SiteLimits, SiteState,
    Sites, Verdict,
};

const SITE: &str = "shop.example";

/// One site, the leases that crawl it, and the virtual time. A lease has the name of its exit, so `a` and `a/second`
/// share the exit `a`.
#[derive(Default)]
struct Crawl {
    sites: Sites,
    now: Duration,
    /// The pace of each lease, and when it has last reported.
    leases: HashMap<&'static str, (Option<Pace>, Duration)>,
}

fn key() -> SiteKey {
    SiteKey {
        namespace: "crawlers".into(),
        domain: SITE.into(),
    }
}

/// What a holder has seen of a refusal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Seen {
    /// The response says that it is a rate limit, as a 429 does.
    RateLimit,
    /// The response gives no reason, as with a 403.
    Unexplained,
    /// The response gives no reason, and another exit has worked meanwhile.
    Witnessed,
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "a report takes an optional refusal"
)]
fn observed(seen: Seen) -> Option<Refusal> {
    let evidence = Evidence {
        unexplained: seen != Seen::RateLimit,
        other_exit_worked: seen == Seen::Witnessed,
        ..Evidence::default()
    };
    Some(Refusal {
        evidence: Some(evidence),
        ..Refusal::default()
    })
}

/// A 429 with this `Retry-After`.
fn too_many_requests(seconds: u64) -> Option<Refusal> {
    let retry_after = Some(Duration::from_secs(seconds));
    observed(Seen::RateLimit).map(|refusal| Refusal {
        retry_after,
        ..refusal
    })
}

impl Crawl {
    fn of(exits: &[&'static str]) -> Self {
        let mut crawl = Self::default();
        crawl.sites.add(&SITE.into(), Vec::new());
        for exit in exits {
            crawl.join(exit, "crawlers");
        }
        crawl
    }

    /// A crawl with the one lease `a`, whose host `name` has a stored rate.
    fn restored(name: &str, rate: f64) -> Self {
        let mut crawl = Self::of(&["a"]);
        let learned = Learned {
            rate: Some(rate),
            burst: 1.0,
            pause_seconds: 15.0,
            ..Learned::default()
        };
        let hosts = vec![HostState {
            name: name.into(),
            learned,
            ..HostState::default()
        }];
        crawl.sites.restore(
            &key(),
            &SiteState {
                hosts,
                ..SiteState::default()
            },
            crawl.now,
        );
        crawl
    }

    fn join(&mut self, name: &'static str, namespace: &str) {
        let lease = SiteLease {
            namespace: namespace.into(),
            proxy_namespace: "fleet".into(),
            exit: name.split('/').next().map(Arc::from),
            name: name.into(),
            keeps_pace: true,
            rotates: false,
            host: SITE.into(),
            is_whole_domain: true,
        };
        self.sites
            .join(SITE, &name.into(), lease, HeldRate::Rate(0.0), self.now);
        self.leases
            .insert(name, (self.sites.pace(SITE, name, self.now), self.now));
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    /// The lease `name` reports `successes` pages since its last report, and then possibly a refusal.
    /// It always says that its rate has held it back, so that the learner tries higher ones.
    fn report(&mut self, name: &'static str, successes: u32, refusal: Option<Refusal>) -> Verdict {
        self.report_for(name, None, successes, refusal)
    }

    /// Like [`Self::report`], but the report may name the host that it is about.
    fn report_for(
        &mut self,
        name: &'static str,
        host: Option<&str>,
        successes: u32,
        refusal: Option<Refusal>,
    ) -> Verdict {
        let (pace, reported_at) = &self.leases[name];
        let mut report = PaceReport {
            serial: pace.as_ref().map(|pace| pace.serial),
            successes,
            held_back: true,
            milliseconds: (1000 * self.now.saturating_sub(*reported_at).as_secs()).max(1),
            ..PaceReport::default()
        };
        report.hosts.extend(host.map(|name| HostReport {
            name: name.to_owned(),
            refused: refusal.is_some(),
            successes,
            milliseconds: report.milliseconds,
            ..HostReport::default()
        }));
        let outcome = self
            .sites
            .report(SITE, &name.into(), &report, refusal, self.now);
        self.leases.insert(name, (outcome.pace, self.now));
        outcome.verdict
    }

    fn pace(&self, name: &str) -> Pace {
        let (pace, _) = &self.leases[name];
        pace.clone().unwrap_or_default()
    }

    fn rate(&self, name: &str) -> Option<f64> {
        Some(self.pace(name).requests_per_second?.0)
    }

    fn hosts(&mut self) -> Vec<HostState> {
        let mut states = self.sites.states(self.now).into_iter();
        let (_, state) = states.find(|(it, _)| *it == key()).unwrap();
        state.hosts
    }

    /// An exit gets 60 pages in ten seconds, is refused, and works again after 50.
    fn fill_window(&mut self, name: &'static str, host: Option<&str>, refusal: Option<Refusal>) {
        self.advance(10);
        let retry_after = Some(Duration::from_secs(50));
        self.report_for(
            name,
            host,
            60,
            refusal.map(|it| Refusal { retry_after, ..it }),
        );
        self.advance(50);
        self.report_for(name, host, 1, None);
    }

    /// For `seconds`, refuses the exits whenever their pauses end, while the exit `working` gets pages. Returns the
    /// exits that got a cooldown, each with the second at which it did.
    fn refuse(
        &mut self,
        exits: &[(&'static str, Seen)],
        working: Option<&'static str>,
        seconds: u64,
    ) -> Vec<(&str, u64)> {
        let mut cooldowns = Vec::new();
        let mut pause_ends = vec![0; exits.len()];
        for second in 0..seconds {
            for (&(name, seen), pause_end) in exits.iter().zip(&mut pause_ends) {
                if *pause_end != second {
                    continue;
                }
                let verdict = self.report(name, 0, observed(seen));
                if verdict == Verdict::Cooldown {
                    cooldowns.push((name, second));
                } else {
                    *pause_end += u64::from(self.pace(name).pause_milliseconds / 1000);
                }
            }
            self.advance(1);
            if let Some(name) = working {
                self.report(name, 5, None);
            }
        }
        cooldowns
    }
}

#[test]
fn an_exit_is_banned_when_its_pauses_run_out_while_another_works_for_the_same_crawler() {
    let mut crawl = Crawl::of(&["a", "b"]);
    // Second 127 is the first end of a pause after the two minutes.
    assert_eq!(
        crawl.refuse(&[("a", Seen::Witnessed)], Some("b"), 200),
        [("a", 127)]
    );
    assert_eq!(crawl.hosts()[0].learned.rate, None);
}

/// The site refuses one crawler on `a` and on `b`. The pages through `c` are those of another crawler, so no refusal
/// has a witness, and the exits are not to blame.
#[test]
fn a_banned_cookie_starts_no_cooldown_although_another_crawler_gets_pages() {
    let mut crawl = Crawl::of(&["a", "b", "c"]);
    assert_eq!(
        crawl.refuse(
            &[("a", Seen::Unexplained), ("b", Seen::Unexplained)],
            Some("c"),
            600
        ),
        []
    );
}

/// The site refuses both exits from second 2 on. When it is back, a late refusal of `a` has `b` as its witness, but a
/// new witness counts only at the next refusal. A single unexplained refusal that waiting cures teaches no rate.
#[test]
fn an_outage_is_shown_and_leaves_no_cooldown_and_no_rate() {
    for seconds in [20, 1200] {
        let mut crawl = Crawl::of(&["a", "b"]);
        crawl.advance(2);
        crawl.report("a", 20, observed(Seen::Unexplained));
        crawl.advance(1);
        assert_eq!(
            crawl.refuse(
                &[("a", Seen::Unexplained), ("b", Seen::Unexplained)],
                None,
                seconds
            ),
            []
        );
        assert_eq!(crawl.hosts()[0].closed_since, Some(2.0));
        crawl.advance(16);
        crawl.report("b", 1, None);
        assert_ne!(
            crawl.report("a", 0, observed(Seen::Witnessed)),
            Verdict::Cooldown,
            "it was on its way"
        );
        crawl.advance(16);
        crawl.report("a", 1, None);
        let host = &crawl.hosts()[0];
        assert_eq!(host.learned.rate, None);
        assert_eq!(host.closed_since, None);
    }
}

#[test]
fn a_site_that_bans_one_exit_after_another_gets_all_of_them_cooled_down() {
    let mut crawl = Crawl::of(&["a", "b", "c"]);
    let cooldowns = crawl.refuse(
        &[
            ("c", Seen::Unexplained),
            ("a", Seen::Witnessed),
            ("b", Seen::Unexplained),
        ],
        None,
        200,
    );
    // Only `a` has a witness. Its ban makes the others count as part of a wave. `c` reports just before `a`, so it gets
    // its cooldown one pause later.
    assert_eq!(cooldowns, [("a", 127), ("b", 127), ("c", 143)]);
}

/// The refusals have a witness and last for five minutes. But they are errors, and no exit works, so the site counts
/// as down.
#[test]
fn errors_of_a_failing_site_are_no_wave_of_bans_although_one_page_came_at_their_start() {
    let mut crawl = Crawl::of(&["a"]);
    let failing = observed(Seen::Witnessed).map(|refusal| Refusal {
        is_error: true,
        ..refusal
    });
    for _ in 0..20 {
        assert_ne!(crawl.report("a", 0, failing), Verdict::Cooldown);
        crawl.advance(16);
    }
}

/// Each of these exits in turn gets `pages` pages, is refused with a status, and works again after its pause.
fn refused_in_turn(exits: &[&'static str], pages: u32, status: u16, rounds: usize) -> Crawl {
    let mut crawl = Crawl::of(&["a", "b"]);
    let refusal = observed(Seen::Unexplained).map(|it| Refusal {
        is_error: true,
        status: Some(status),
        ..it
    });
    for exit in exits.repeat(rounds) {
        crawl.report(exit, pages, refusal);
        crawl.advance(2);
        for exit in ["a", "b"] {
            crawl.report(exit, 1, None);
        }
    }
    crawl
}

/// Errors this frequent teach a rate in each case. It is one for all exits only if the status is 502 or 504 and comes
/// through more than one exit. A 503 is what nginx answers to a single address that is too fast.
#[test]
fn an_overload_through_several_exits_teaches_a_rate_for_all_exits_together() {
    for (exits, status, is_total) in [
        (["a", "b"], 504, true),
        (["a", "b"], 502, true),
        (["a", "a"], 502, false),
        (["a", "b"], 503, false),
    ] {
        let mut crawl = refused_in_turn(&exits, 1, status, 6);
        let learned = crawl.hosts()[0].learned;
        assert!(learned.rate.is_some(), "{exits:?} {status}");
        assert_eq!(learned.is_total, is_total, "{exits:?} {status}");
        let is_at_limit = crawl
            .sites
            .is_at_limit(SITE, "crawlers", "fleet", crawl.now);
        assert_eq!(is_at_limit, is_total, "{exits:?} {status}");
    }
}

/// There is one error in about 20 pages. The learner tolerates one in ten as chance.
#[test]
fn a_few_server_errors_teach_no_rate_and_are_no_overload() {
    for status in [500, 502, 504] {
        let mut crawl = refused_in_turn(&["a", "b"], 20, status, 50);
        let host = crawl.hosts().remove(0);
        assert_eq!(host.learned.rate, None);
        assert_eq!(host.last_change, None);
        assert!(
            !crawl
                .sites
                .is_at_limit(SITE, "crawlers", "fleet", crawl.now)
        );
    }
}

#[test]
fn leases_stop_trying_new_exits_when_many_were_refused_and_none_works() {
    let mut crawl = Crawl::of(&[]);
    let mut moves = 0;
    for exit in 0..100 {
        let name = exit.to_string().leak();
        crawl.join(name, "crawlers");
        crawl.report(name, 0, observed(Seen::Unexplained));
        crawl.advance(1);
        if crawl.report(name, 0, observed(Seen::Unexplained)) != Verdict::Waits {
            break;
        }
        crawl.sites.leave(SITE, name, crawl.now);
        moves += 1;
    }
    // That is `MAX_LEFT_EXITS`.
    assert_eq!(moves, 16);
}

#[test]
fn successes_from_before_a_pause_do_not_end_it() {
    let mut crawl = Crawl::of(&["a", "a/second"]);
    crawl.advance(3);
    crawl.report("a", 5, observed(Seen::Unexplained));
    crawl.advance(1);
    crawl.report("a/second", 5, None);
    crawl.report("a", 0, observed(Seen::Unexplained));
    // The pause has doubled. If the successes had ended the first one, it would be one second again.
    assert_eq!(crawl.pace("a").pause_milliseconds, 2000);
}

/// The first lease leaves exit `a` after a refusal with a witness. The server remembers both, so one more refusal,
/// ten minutes later and from another lease, proves the ban.
#[test]
fn a_later_crawl_meets_the_pause_and_confirms_the_ban() {
    let mut crawl = Crawl::of(&["a", "b"]);
    crawl.report("a", 0, observed(Seen::Witnessed));
    crawl.report("b", 1, None);
    crawl.sites.leave(SITE, "a", crawl.now);
    crawl.join("a/next", "crawlers");
    assert_eq!(crawl.pace("a/next").pause_milliseconds, 1000);
    let refusal_states = [0, 5, 600].map(|seconds| {
        crawl.advance(seconds);
        crawl.sites.refusal_states("crawlers", SITE, crawl.now)("a")
    });
    assert_eq!(
        refusal_states,
        [
            RefusalState::Paused,
            RefusalState::Doubtful,
            RefusalState::Doubtful
        ]
    );
    assert_eq!(
        crawl.report("a/next", 0, observed(Seen::Unexplained)),
        Verdict::Cooldown
    );
}

/// A `Retry-After` of an hour is not believed at the first refusal, so the exit pauses for one second. At the next
/// refusal, the exit gets the longest pause, and the status shows the whole hour from second 1.
#[test]
fn a_page_that_asks_for_an_hour_costs_a_second_and_a_used_up_quota_is_shown() {
    let mut crawl = Crawl::of(&["a"]);
    assert_eq!(
        crawl.report("a", 5, too_many_requests(3600)),
        Verdict::Continues
    );
    crawl.advance(1);
    assert_eq!(
        crawl.report("a", 0, too_many_requests(3600)),
        Verdict::Waits
    );
    assert_eq!(crawl.pace("a").pause_milliseconds, 120_000);
    assert_eq!(crawl.hosts()[0].closed_until, Some(3601.0));
}

/// A 403 that waiting has cured may have been an outage. It counts as a rate limit only when it is repeated.
#[test]
fn a_429_teaches_the_rate_with_its_first_pause_and_a_403_with_its_second() {
    for (seen, windows) in [(Seen::RateLimit, 1), (Seen::Unexplained, 2)] {
        let mut crawl = Crawl::of(&["a"]);
        for _ in 0..windows {
            assert_eq!(crawl.rate("a"), None);
            crawl.fill_window("a", None, observed(seen));
        }
        // The site has accepted 60 pages in 60 seconds, and the rate stays a little below that.
        assert!((0.95..=1.0).contains(&crawl.rate("a").unwrap()));
        let (_, cause) = crawl.hosts()[0].last_change.unwrap();
        assert_eq!(cause, RateChange::Refused);
    }
}

/// The stored rate is one request in 16 seconds. The site refuses nothing, so trials raise the rate step by step.
#[test]
fn a_stored_rate_that_is_far_too_low_heals_within_minutes() {
    let mut crawl = Crawl::restored(SITE, 0.0635);
    // The holder saves up its rate second by second, and sends when that allows a whole request.
    let mut allowance = 1.0;
    for _ in 0..240 {
        let successes = u32::from(allowance >= 1.0);
        crawl.report("a", successes, None);
        allowance = (allowance + crawl.rate("a").unwrap() - f64::from(successes)).min(1.0);
        crawl.advance(1);
    }
    let host = &crawl.hosts()[0];
    assert!(host.learned.rate > Some(0.5), "{host:?}");
    let (_, cause) = host.last_change.unwrap();
    assert_eq!(cause, RateChange::Accepted);
}

/// The site refuses a request after every 25 pages, whatever the rate. After several lowerings in vain, the learner
/// gives the rate up, and takes that share for random.
#[test]
fn refusals_that_no_lower_rate_prevents_are_tolerated() {
    let mut crawl = Crawl::of(&["a"]);
    for _ in 0..30 {
        crawl.advance(3);
        crawl.report("a", 24, too_many_requests(1));
        crawl.advance(1);
        crawl.report("a", 1, None);
    }
    let host = &crawl.hosts()[0];
    assert_eq!(host.learned.rate, None);
    let (_, cause) = host.last_change.unwrap();
    assert_eq!(cause, RateChange::Random);
    // One of 26 requests is refused, which is about 4 %.
    assert!(
        (0.03..0.05).contains(&host.learned.random_share),
        "{host:?}"
    );
}

#[test]
fn the_leases_and_refusals_of_another_namespace_change_nothing() {
    let mut crawl = Crawl::of(&["a"]);
    crawl.fill_window("a", None, too_many_requests(50));
    let before = (crawl.rate("a"), crawl.hosts());
    for name in ["a/1", "a/2", "b"] {
        crawl.join(name, "others");
    }
    crawl.report("a/1", 0, too_many_requests(60));
    crawl.report("a", 1, None);
    assert_eq!((crawl.rate("a"), crawl.hosts()), before);
    assert_eq!(crawl.pace("a").pause_milliseconds, 0);
}

/// Only the host `api` refuses, so neither `www` nor the whole lease gets a rate or a pause. Of many more refusing
/// hosts, `MAX_HOSTS` in all get an entry, and the rest share one further entry.
#[test]
fn rates_and_pauses_belong_to_a_host_and_further_hosts_share_one() {
    let mut crawl = Crawl::of(&["a"]);
    crawl.fill_window("a", Some("api.shop.example"), too_many_requests(50));
    crawl.report_for("a", Some("api.shop.example"), 0, too_many_requests(9));
    crawl.report_for("a", Some("www.shop.example"), 100, None);
    let pace = crawl.pace("a");
    assert_eq!(pace.requests_per_second, None);
    assert_eq!(pace.pause_milliseconds, 0);
    let [api] = &pace.hosts[..] else {
        panic!("{pace:?}")
    };
    assert_eq!(api.name, "api.shop.example");
    assert_eq!(api.pause_milliseconds, 9000);
    assert!(api.requests_per_second.is_some());

    for number in 0..2 * MAX_HOSTS {
        crawl.report_for(
            "a",
            Some(&format!("{number}.shop.example")),
            0,
            too_many_requests(1),
        );
    }
    assert_eq!(crawl.hosts().len(), MAX_HOSTS + 1);
}

/// An earlier release stored one rate for the whole site, which is restored under `OTHER_HOSTS`. A host takes that
/// rate over with its first report.
#[test]
fn the_one_rate_of_an_earlier_release_is_where_each_host_starts() {
    let mut crawl = Crawl::restored(OTHER_HOSTS, 2.0);
    crawl.report_for("a", Some("www.shop.example"), 1, None);
    let hosts = crawl.hosts();
    let rates: Vec<_> = hosts
        .iter()
        .map(|it| (&*it.name, it.learned.rate))
        .collect();
    assert!(
        rates.contains(&("www.shop.example", Some(2.0))),
        "{rates:?}"
    );
}

#[test]
fn a_block_covers_the_domain_that_is_spelled_like_its_name() {
    let mut sites = Sites::default();
    // The name of a `ProxySite` has `u--u` for an underscore, so this name also stands for `men_k.example`.
    let name = "menu--uk.example";
    let key = SiteKey {
        domain: crawl_api::site::domain_of(name).into(),
        ..key()
    };
    sites.add(&key.domain, Vec::new());
    sites.set_limits(
        &key,
        SiteLimits {
            blocked: true,
            ..SiteLimits::default()
        },
    );
    for domain in [name, "men_k.example"] {
        assert!(
            sites
                .limits(domain, "crawlers", "crawlers")
                .any(|it| it.blocked),
            "{domain}"
        );
    }
}
