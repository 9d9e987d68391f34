//! Makes the dashboard's problem cards for sites whose crawl has a failure or a warning, according
//! to [`crate::summary`].

use super::causes::{Family, Link, Role};
use super::cluster::Snapshot;
use super::leases::Question;
use super::problems::{MAX_OF_ONE_KIND, Problem};
use crate::finding::{Level, Remedy, Scope};
use crate::summary::{Severity, SiteSummary, State};

/// Returns a card for each site in trouble. If many sites have the same level and state, they share
/// a card. `summaries` must be sorted by level and state.
pub(super) fn problems(summaries: &[SiteSummary], snapshot: &Snapshot) -> Vec<Problem> {
    let mut problems = Vec::new();
    for alike in summaries.chunk_by(|a, b| (a.state, a.level) == (b.state, b.level)) {
        let state = alike[0].state;
        let level = match (state, alike[0].level) {
            // The cards of the pool say better why crawlers get no proxy.
            (State::NoProxy | State::BudgetSpent, _) | (_, Severity::Ok | Severity::Idle) => {
                continue;
            },
            (_, Severity::Warn) => Level::Warn,
            (_, Severity::Fail) => Level::Fail,
        };
        let sites_per_card = if alike.len() > MAX_OF_ONE_KIND {
            alike.len()
        } else {
            1
        };
        for sites in alike.chunks(sites_per_card) {
            let mut problem = match sites {
                [site] => card_for_site(site, level),
                _ => card_for_many_sites(sites, level),
            };
            problem.state = Some(state);
            problem.link = link(sites, snapshot);
            problems.push(problem);
        }
    }
    problems
}

fn card_for_site(site: &SiteSummary, level: Level) -> Problem {
    // The question that the card's button "Why no proxy?" asks.
    let mut question = Question::about(&site.namespace, site.pool.as_deref(), Some(&site.site));
    if let Some(pool) = &mut question.spec.pool_ref {
        pool.namespace.clone_from(&site.pool_namespace);
    }
    let mut problem = Problem::new(
        level,
        format!("{}: {}", site.site, site.title),
        &site.verdict,
    );
    problem.remedy = site
        .command
        .as_ref()
        .map(|command| Remedy::run("Run", command));
    let filter = format!("{}/{}", site.namespace, site.site);
    // The card links to the view Sites, filtered for this site.
    problem.view("sites", filter).why(question)
}

fn card_for_many_sites(sites: &[SiteSummary], level: Level) -> Problem {
    let first = &sites[0];
    let title = format!("{} sites: {}", sites.len(), first.title);
    let problem = Problem::new(
        level,
        title,
        format!("This is one of them: {}", first.verdict),
    );
    problem.view("sites", format!("{:?}", first.state))
}

/// Says which other problems follow from the state of these sites, so that they are merged into its
/// card: the failed health checks of a pool, or the leases that wait for cooldowns.
fn link(sites: &[SiteSummary], snapshot: &Snapshot) -> Option<Link> {
    let mut pools: Vec<_> = sites
        .iter()
        .filter_map(|site| {
            let namespace = site.pool_namespace.as_ref()?;
            Some(Scope::group_of(namespace, site.pool.as_deref()))
        })
        .collect();
    pools.sort();
    pools.dedup();
    if sites[0].state == State::ProxiesFail {
        let proxies = snapshot.endpoints.objects.iter().map(Scope::of_endpoint);
        let members = proxies.filter(|proxy| pools.contains(&proxy.group()));
        let affected = members.chain(pools.iter().cloned()).collect();
        return Some(Link::new(Family::Proxies, Role::Cause, affected));
    }
    let has_cooldowns = matches!(sites[0].state, State::MostlyBanned | State::RefusesAll);
    has_cooldowns.then(|| Link::new(Family::Cooldowns, Role::Cause, pools))
}
