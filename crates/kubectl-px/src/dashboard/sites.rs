//! Builds the dashboard's row for each pair of pool and site, by adding up what the pool's proxies
//! report. It also makes a problem card if most exits of a pool are in cooldown for a site.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crawl_api::cooldown::CooldownReason;
use jiff::Timestamp;
use serde::Serialize;

use super::causes::{Family, Link, Role};
use super::count;
use super::leases::Question;
use super::problems::{Problem, first_few};
use super::proxies::{ALL_SITES, ProxyRow, time_left};
use crate::finding::{Level, Remedy, Scope};
use crate::summary::{SiteSummary, State};
use crate::top::OTHER_SITES;

#[derive(Debug, Default, Serialize)]
pub(super) struct SiteRow {
    pub(super) site: String,
    pub(super) namespace: String,
    /// `None` for the proxies of the namespace that belong to no pool.
    pub(super) pool: Option<String>,
    #[serde(skip)]
    requests: i64,
    /// All exits of the pool.
    #[serde(skip)]
    pub(super) exits: i32,
    #[serde(skip)]
    pub(super) in_cooldown: i32,
    /// The number of exits whose cooldown follows a ban.
    #[serde(skip)]
    banned_exits: i32,
    /// The number of exits whose cooldown follows a rate limit.
    #[serde(skip)]
    rate_limited_exits: i32,
    /// When the first of the cooldowns ends.
    #[serde(skip)]
    first_return: Option<Timestamp>,
    /// The other namespaces to which some of the cooldowns are limited.
    #[serde(skip)]
    only_for: BTreeSet<String>,
    /// What the button "Why no proxy?" asks for this row.
    why: Option<Question>,
}

/// Returns a row for each pair of pool and site. Those with most exits in cooldown come first, then
/// the busiest.
pub(super) fn rows(proxies: &[ProxyRow]) -> Vec<SiteRow> {
    let mut exits: BTreeMap<_, i32> = BTreeMap::new();
    let mut rows: BTreeMap<_, SiteRow> = BTreeMap::new();
    for proxy in proxies {
        let pool = (&proxy.namespace, &proxy.pool);
        *exits.entry(pool).or_default() += 1;
        for (site, cell) in &proxy.sites {
            let row = rows.entry((pool, site)).or_default();
            row.requests = row.requests.saturating_add(cell.totals.requests());
            let Some(cooldown) = &cell.cooldown else {
                continue;
            };
            row.in_cooldown += 1;
            row.banned_exits += i32::from(cooldown.reason == CooldownReason::Banned);
            row.rate_limited_exits += i32::from(cooldown.reason == CooldownReason::RateLimited);
            row.first_return = row.first_return.into_iter().chain([cooldown.until]).min();
            row.only_for.extend(cooldown.only_for.clone());
        }
    }
    let mut rows: Vec<_> = rows
        .into_iter()
        .map(|((pool, site), mut row)| {
            row.exits = exits.get(&pool).copied().unwrap_or_default();
            row.site.clone_from(site);
            let (namespace, pool_name) = pool;
            row.namespace.clone_from(namespace);
            row.pool.clone_from(pool_name);
            row.why = Some(row.question());
            row
        })
        .collect();
    rows.sort_by_key(|row| Reverse((row.in_cooldown, row.requests)));
    rows
}

/// Returns the cards for sites for which more than half of a pool is in cooldown, unless the site's
/// summary already reports the bans. A summary may not if the crawl has ended, has a worse problem
/// or belongs to another namespace. `rows` has the worst first.
pub(super) fn problems(
    rows: &[SiteRow],
    summaries: &[SiteSummary],
    now: Timestamp,
) -> Vec<Problem> {
    let is_about_bans = |summary: &&SiteSummary| {
        matches!(
            summary.state,
            State::MostlyBanned | State::RefusesAll | State::BlockPages
        )
    };
    let already_reported: BTreeSet<_> = summaries
        .iter()
        .filter(is_about_bans)
        .map(|summary| {
            (
                summary.pool_namespace.as_ref(),
                &summary.pool,
                &summary.site,
            )
        })
        .collect();
    let blocked = rows.iter().filter(|row| {
        row.in_cooldown > row.exits / 2
            && !already_reported.contains(&(Some(&row.namespace), &row.pool, &row.site))
    });
    first_few(
        blocked,
        |row| row.problem(now),
        |more| {
            let title = format!(
                "Most exits of a pool are in cooldown for {}",
                count(more, "more site")
            );
            Problem::new(Level::Warn, title, "Many sites seem to ban at once.")
                .remedy("Check what your crawlers take for a ban")
                .view("sites", "")
        },
    )
}

impl SiteRow {
    /// The site's name, or `None` if the row stands for many sites.
    fn host(&self) -> Option<&str> {
        Some(self.site.as_str()).filter(|site| ![ALL_SITES, OTHER_SITES].contains(site))
    }

    /// The question for "Why no proxy?". If some cooldowns apply only to another namespace, it is
    /// asked from that namespace.
    pub(super) fn question(&self) -> Question {
        let mut question = Question::about(&self.namespace, self.pool.as_deref(), self.host());
        if let (Some(crawlers), Some(pool)) = (self.only_for.first(), &mut question.spec.pool_ref) {
            pool.namespace = Some(self.namespace.clone());
            question.namespace.clone_from(crawlers);
        }
        question
    }

    fn problem(&self, now: Timestamp) -> Problem {
        let Self {
            namespace,
            exits,
            in_cooldown,
            ..
        } = self;
        let (owner, filter) = match &self.pool {
            Some(pool) => (
                format!("pool {namespace}/{pool}"),
                format!("{namespace}/{pool}"),
            ),
            None => (format!("namespace {namespace}"), format!("{namespace}/")),
        };
        let share = format!("{in_cooldown} of {} of {owner}", count(*exits, "exit"));
        // Whether all cooldowns come from crawlers' reports, and none was created by hand.
        let is_reported = self.banned_exits + self.rate_limited_exits == *in_cooldown;
        let title = match self.host() {
            Some(site) if is_reported && self.banned_exits > 0 => format!("{site} bans {share}"),
            Some(site) if is_reported => format!("{site} rate-limits {share}"),
            Some(site) => format!("Cooldowns for {site} block {share}"),
            None => format!("Cooldowns for all sites block {share}"),
        };
        let group = Scope::group_of(namespace, self.pool.as_deref());
        let forgive = group.forgive_command(self.host());
        let (level, remedy) = if self.banned_exits + self.rate_limited_exits > 0 {
            let advice = "Crawl the site more gently, or use other proxies";
            let remedy = Remedy::run(
                format!("{advice}. If the reports were wrong, end the cooldowns"),
                forgive,
            );
            (Level::Fail, remedy)
        } else {
            let remedy = Remedy::run("Wait, or end the cooldowns", forgive);
            (Level::Warn, remedy)
        };
        Problem::new(level, title, self.cause(now))
            .remedy(remedy)
            .link(Link::new(Family::Cooldowns, Role::Cause, vec![group]))
            .view("sites", filter)
            .why(self.question())
    }

    fn cause(&self, now: Timestamp) -> String {
        let mut sentences = Vec::new();
        let requested = self.in_cooldown - self.banned_exits - self.rate_limited_exits;
        if requested > 0 {
            sentences.push(format!(
                "Somebody created {} by hand.",
                count(requested, "cooldown")
            ));
        }
        sentences.push(format!(
            "These exits are in cooldown, and the first returns in {}.",
            time_left(self.first_return.unwrap_or(now), now)
        ));
        if !self.only_for.is_empty() {
            let names: Vec<_> = self.only_for.iter().map(String::as_str).collect();
            sentences.push(format!(
                "Some cooldowns apply only to crawlers in {}.",
                names.join(", ")
            ));
        }
        sentences.join(" ")
    }
}
