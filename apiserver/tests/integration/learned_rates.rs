//! Tests the rule that learns the rate of a site, on the simulated sites of the benchmark `crawl`. The bounds are wider
//! than the goals of the benchmark, so that they hold for any seed.
//!
//! `crawl` takes a site, the number of exits, the length in seconds, a seed, and what an earlier
//! crawl has learned. In its result, `pages` is a share of the pages that the site allows, and
//! `refused` is a share of all requests.

#[path = "../../benches/crawl/rate_limits/mod.rs"]
mod rate_limits;

use self::rate_limits::crawl;
use self::rate_limits::sites::SITES;

#[test]
#[ignore = "group: slow"]
fn every_kind_of_site_is_crawled_near_its_limit_without_a_cooldown() {
    for rules in &SITES {
        let outcome = crawl(rules, 10, 600.0, 1, None);
        let min_share_of_pages = if rules.is_hard { 0.6 } else { 0.8 };
        let name = rules.name;
        assert!(outcome.pages >= min_share_of_pages, "{name}: {outcome:?}");
        assert!(outcome.refused <= 0.05, "{name}: {outcome:?}");
        assert_eq!(outcome.cooldowns, 0, "{name}");
        // The server must also find out whether the limit is for each address, or for all together.
        let is_total = outcome.learned.is_some_and(|learned| learned.is_total);
        assert_eq!(is_total, rules.counts_all_addresses, "{name}: {outcome:?}");
    }
}

#[test]
fn a_second_crawl_begins_at_the_learned_rate() {
    // The first site has a token bucket. The second crawl lasts only five seconds, too short to
    // learn the rate again.
    let first = crawl(&SITES[0], 10, 60.0, 1, None);
    let second = crawl(&SITES[0].at_later_rate(), 10, 5.0, 2, first.learned);
    assert!(second.pages >= 0.9, "{second:?}");
    assert!(second.refused == 0.0, "{second:?}");
}

#[test]
fn rare_random_refusals_do_not_slow_a_short_crawl_down() {
    let site = SITES.iter().find(|site| site.name == "429 at random, 1 %");
    let crawls = (0..10).map(|seed| crawl(site.unwrap(), 10, 30.0, seed, None));
    let pages = crawls.map(|outcome| outcome.pages).sum::<f64>() / 10.0;
    // The pauses after the refusals already cost a tenth of the pages, whatever the rate is.
    assert!(pages >= 0.8, "{pages}");
}
