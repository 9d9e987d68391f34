//! Prints the results of the simulated crawls. It compares our policy for choosing exits with the others, which are its
//! *peers*.

use std::collections::BTreeMap;
use std::time::Duration;

use bench_support::table::{Goal, Row, number};

use crate::rate_limits::{self, CrawlResult};
use crate::simulation::Counts;
use crate::sites::SITES;

/// Name of the policy that uses lease-apiserver.
pub(crate) const OURS: &str = "leases";

/// The results of each policy: one for each seed, with the counts of each site.
#[derive(Default)]
pub(crate) struct Report(BTreeMap<&'static str, Vec<[Counts; SITES.len()]>>);

/// A figure by which the policies are compared.
#[derive(Clone, Copy)]
struct Figure {
    name: &'static str,
    unit: &'static str,
    /// The goal for the ratio of our figure to that of each peer.
    goal: Goal,
    /// Computes the figure from the counts and the length of a crawl.
    compute: fn(Counts, Duration) -> f64,
}

const FIGURES: [Figure; 3] = [
    Figure {
        name: "successful requests",
        unit: "/min",
        goal: Goal::AtLeast(1.0),
        compute: Counts::served_per_minute,
    },
    Figure {
        name: "bans of 1,000 requests",
        unit: "",
        goal: Goal::AtMost(1.0),
        compute: |counts, _| counts.ban_rate(),
    },
    Figure {
        name: "requests that were refused",
        unit: "%",
        goal: Goal::AtMost(1.0),
        compute: |counts, _| counts.refused_percent(),
    },
];

impl Report {
    pub(crate) fn add(&mut self, policy: &'static str, counts: [Counts; SITES.len()]) {
        self.0.entry(policy).or_default().push(counts);
    }

    /// Returns a figure of a policy for each seed, in ascending order. It is that of one site, or of all together if
    /// `site` is `None`.
    fn results(
        &self,
        policy: &str,
        site: Option<usize>,
        figure: impl Fn(Counts) -> f64,
    ) -> Vec<f64> {
        let runs = self.0.get(policy).into_iter().flatten();
        let mut results: Vec<_> = runs
            .map(|sites| match site {
                Some(site) => sites[site],
                None => sites.iter().copied().fold(Counts::default(), Counts::sum),
            })
            .map(figure)
            .collect();
        results.sort_by(f64::total_cmp);
        results
    }

    /// Returns a row for each figure and each peer, with our median over all sites beside the peer's.
    pub(crate) fn rows(&self, length: Duration) -> Vec<Row> {
        let median = |policy, figure: fn(Counts, Duration) -> f64| {
            let results = self.results(policy, None, |counts| figure(counts, length));
            results.get(results.len() / 2).copied()
        };
        let peers = self.0.keys().filter(|policy| **policy != OURS);
        let rows = peers.flat_map(|peer| {
            FIGURES.map(|figure| {
                let row = Row::new(
                    figure.name.to_owned(),
                    figure.unit,
                    median(OURS, figure.compute),
                );
                row.beside(median(peer, figure.compute), peer, Some(figure.goal))
            })
        });
        rows.collect()
    }

    /// Prints the median and the range of every policy for each site.
    #[expect(clippy::print_stdout, reason = "tables are what the benchmark is for")]
    pub(crate) fn print(&self, length: Duration) {
        let sites = SITES
            .iter()
            .enumerate()
            .map(|(index, site)| (site.name, Some(index)));
        for (name, site) in sites.chain([("all sites", None)]) {
            println!(
                "\n{name:<24}{:>26}{:>26}{:>26}",
                "successful /min", "bans of 1,000", "refused %"
            );
            for policy in self.0.keys() {
                let cells = FIGURES.map(|Figure { compute, .. }| {
                    let results = self.results(policy, site, |counts| compute(counts, length));
                    let [min, median, max] = [0, results.len() / 2, results.len() - 1]
                        .map(|index| number(results.get(index).copied()));
                    format!("{median} ({min} - {max})")
                });
                let [served, bans, refused] = cells;
                println!("  {policy:<22}{served:>26}{bans:>26}{refused:>26}");
            }
        }
    }
}

fn median_of(crawls: &[CrawlResult], figure: fn(&CrawlResult) -> f64) -> f64 {
    let mut figures: Vec<_> = crawls.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Prints the medians for each site with a rate limit: of a crawl of 15 minutes with ten exits, and of a second one of two
/// minutes after a restart of the server.
#[expect(clippy::print_stdout, reason = "tables are what the benchmark is for")]
pub(crate) fn print_rate_limits(seeds: u64) {
    println!(
        "\n| site | pages | refused | cooldowns | second crawl: pages | refused |\n|---|---|---|---|---|---|"
    );
    for rules in &rate_limits::sites::SITES {
        let crawls = (0..seeds).map(|seed| {
            let exits = 10;
            let first_seconds = 900.0;
            let second_seconds = 120.0;
            let first = rate_limits::crawl(rules, exits, first_seconds, seed, None);
            let later = rules.at_later_rate();
            let second = rate_limits::crawl(&later, exits, second_seconds, seed, first.learned);
            (first, second)
        });
        let (first, second): (Vec<_>, Vec<_>) = crawls.unzip();
        let pages = median_of(&first, |crawl| crawl.pages);
        let refused = median_of(&first, |crawl| crawl.refused);
        let cooldowns = median_of(&first, |crawl| f64::from(crawl.cooldowns));
        let second_pages = median_of(&second, |crawl| crawl.pages);
        let second_refused = median_of(&second, |crawl| crawl.refused);
        println!(
            "| {}{} | {:.0} % | {:.1} % | {cooldowns} | {:.0} % | {:.1} % |",
            if rules.is_hard { "hard: " } else { "" },
            rules.name,
            pages * 100.0,
            refused * 100.0,
            second_pages * 100.0,
            second_refused * 100.0,
        );
    }
}
