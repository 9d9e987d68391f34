//! Writes the answer of `kubectl px why`. This module sends no requests.
//!
//! [`render`] writes the summary of the crawl, and then how many proxies a lease could get, with a
//! remedy for each reason against the others. [`render_proxies`] writes the table below that. Its
//! column VERDICT has each proxy's *availability*, which is `Free` or the reason against it.

use std::collections::HashMap;

use crawl_api::lease::denial::{EndedBy, Reason};
use crawl_api::lease_review::LeaseReviewStatus;
use crawl_api::text::single_line;
use runtime_kit::shell;

use crate::finding::Scope;
use crate::finding::remedies::denial_remedy;
use crate::numbers::{decimal_number, short};
use crate::site_limits::{JUST_REPLACED_REMEDY, SiteLimits, lasting_reasons};
use crate::summary::{Exits, SiteSummary};
use crate::table::render_table;

/// The availability of a proxy that a lease has left in the last ten seconds.
const JUST_REPLACED: &str = "JustReplaced";
/// The most rows that a table on a terminal shows in full.
const MAX_ROWS: usize = 10;
/// The number of rows that a longer table shows for each availability.
const ROWS_PER_AVAILABILITY: usize = 3;

/// What the user has asked about.
pub(super) struct Question<'a> {
    /// The namespace of the lease.
    pub(super) namespace: &'a str,
    /// The pool whose proxies were reviewed: the one that the user has named, or its fallback.
    pub(super) pool: Option<Scope>,
    /// The selector as the user wrote it. It is valid, so it has no quote that would end its
    /// quoting in a command.
    pub(super) selector: Option<&'a str>,
    pub(super) site: Option<&'a str>,
}

/// The remedy for a reason, as a sentence. If it has a command, it ends with that, so that it can
/// be copied.
fn remedy_in_pool(reason: Reason, pool: &Scope, site: Option<&str>) -> String {
    if reason == Reason::Unhealthy || reason.ended_by() == EndedBy::Repair {
        let doctor = pool.doctor_command();
        return format!("To find the cause and its remedy: {doctor}");
    }
    let mut remedy = denial_remedy(reason, pool, site);
    if let Some(first) = remedy.advice.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    if remedy.command.is_none() {
        remedy.advice.push('.');
    }
    remedy.to_string()
}

/// The remedy if the user has named no pool. The proxies may belong to several pools or to none, so
/// a command must change only the selected ones.
fn remedy_without_pool(reason: Reason, question: &Question<'_>) -> String {
    let scope = Scope::group_of(question.namespace, None);
    match question.selector {
        Some(selector) if reason == Reason::InCooldown => {
            let remedy = remedy_in_pool(reason, &scope, question.site);
            // Outside pools the command is `forgive --all`, which has to be narrowed to the selector.
            remedy.replacen(" --all ", &format!(" -l {} ", shell::quoted(selector)), 1)
        },
        // The usual advice would name the pool whose budget is spent, which is unknown here.
        _ if reason == Reason::BudgetSpent => format!("{}.", reason.remedy()),
        _ => remedy_in_pool(reason, &scope, question.site),
    }
}

/// The verdict and the figures of a crawl.
fn render_summary(summary: &SiteSummary, with_namespace: bool) -> String {
    let exits = summary.exits.map(|exits| {
        let Exits {
            total,
            working,
            banned,
        } = exits;
        let pool = summary
            .pool
            .as_ref()
            .map(|pool| format!(" in pool {pool}"))
            .unwrap_or_default();
        format!("{working} of {total} working{pool}, {banned} banned")
    });
    let reach = if summary.limited_by.is_some() {
        "reached"
    } else {
        "not reached"
    };
    let speed = summary
        .pages_per_second
        .map(|pages| format!("{} pages/s", short(pages)));
    let limit = summary
        .limit
        .as_ref()
        .map(|limit| format!("{limit}, {reach}"));
    let cost = summary
        .cost_today
        .map(|cost| format!("{} today", decimal_number(cost)));
    let figures = [
        (
            "Crawler",
            with_namespace.then(|| format!("namespace {}", summary.namespace)),
        ),
        ("State", Some(format!("{:?}", summary.state))),
        ("Speed", speed),
        ("Refused", summary.describe_refusals()),
        ("4xx", summary.describe_error_pages()),
        ("Limit", limit),
        ("Proxies", exits),
        ("Cost", cost),
        ("Next", summary.command.clone()),
    ];
    let mut text = format!("{}\n\n", summary.verdict);
    for (name, value) in figures {
        let name = format!("{name}:");
        text.extend(value.map(|value| format!("{name:<9} {}\n", single_line(&value))));
    }
    text.extend(summary.facts.iter().map(|fact| format!("{fact}\n")));
    text
}

/// How many proxies a lease could get, and a remedy for each reason against the others.
pub(super) fn render_reasons(
    status: &LeaseReviewStatus,
    limits: &SiteLimits,
    question: &Question<'_>,
) -> String {
    let excluded: i32 = status.reasons.iter().map(|reason| reason.proxies).sum();
    let free = status.free;
    let total = free + excluded;
    let whose = if status.needs_verb { " of yours" } else { "" };
    let mut text = format!("A lease{whose} can get {free} of {total} proxies");
    // Each namespace has its own share and cooldowns, so the answer says which one has asked.
    if question
        .pool
        .as_ref()
        .is_some_and(|pool| pool.namespace != question.namespace)
    {
        text.extend([format!(
            " when namespace {} asks for it",
            question.namespace
        )]);
    }
    text.push_str(".\n");
    if let Some(fallback) = status.fallback_pool.as_deref().map(single_line) {
        text.extend([format!("They belong to the fallback pool {fallback}, because the site refuses the pool that you named.\n")]);
    }
    if total == 0 {
        text.push_str(&explain_absence(question));
    }
    for (name, proxies) in lasting_reasons(status) {
        let reviewed = status.reasons.iter().find(|counted| counted.reason == name);
        let message = reviewed
            .map(|counted| single_line(&counted.message))
            .unwrap_or_default();
        text.extend([format!("{proxies} {name}: {message}\n")]);
        if let Some(reason) = Reason::named(name) {
            let remedy = match (limits.remedy(reason), &question.pool) {
                (Some(remedy), _) => format!("{remedy}."),
                (None, Some(pool)) => remedy_in_pool(reason, pool, question.site),
                (None, None) => remedy_without_pool(reason, question),
            };
            text.extend([format!("  {remedy}\n")]);
        }
    }
    // The server counts these proxies as InCooldown, but `lasting_reasons` has left them out.
    let replaced = status
        .proxies
        .iter()
        .filter(|proxy| proxy.just_replaced)
        .count();
    if replaced > 0 {
        text.extend([format!("{replaced} {JUST_REPLACED}: a lease has just asked for another exit\n  {JUST_REPLACED_REMEDY}.\n")]);
    }
    text
}

/// The line for a question that selects no proxy at all.
fn explain_absence(question: &Question<'_>) -> String {
    let namespace = question.namespace;
    match (&question.pool, question.selector) {
        (Some(_), Some(_)) => format!(
            "No proxy of the pool matches the selector. To see their labels: kubectl px pool list -n {}\n",
            shell::word(namespace)
        ),
        (Some(pool), None) => format!(
            "To find out why the pool has no members: {}\n",
            pool.doctor_command()
        ),
        (None, Some(_)) => format!(
            "No proxy matches the selector. To see their labels: kubectl get proxies --show-labels -n {}\n",
            shell::word(namespace)
        ),
        (None, None) => format!(
            "Namespace {namespace} has no proxies. Name one of the pools that you may use with --pool: kubectl px pool list -n {}\n",
            shell::word(namespace)
        ),
    }
}

/// Explains why the summary counts more banned proxies than the table shows in cooldown.
fn explain_bans_without_cooldown(
    status: &LeaseReviewStatus,
    summary: &SiteSummary,
    question: &Question<'_>,
) -> Option<String> {
    let in_cooldown = lasting_reasons(status)
        .find(|(name, _)| *name == Reason::InCooldown.name())
        .map_or(0, |(_, proxies)| proxies);
    // The review has only the cooldowns of the namespace that asks.
    if summary.exits?.banned <= in_cooldown || summary.namespace != question.namespace {
        return None;
    }
    let namespace = summary
        .pool_namespace
        .as_deref()
        .unwrap_or(question.namespace);
    let top = Scope::group_of(namespace, summary.pool.as_deref())
        .command("top")
        .unwrap_or_else(|| format!("kubectl px top -n {}", shell::word(namespace)));
    let mut text = "A proxy counts as banned until it works again, and can be leased while it has no cooldown.\n".to_owned();
    if summary.is_seen_by_owner {
        let site = shell::word(&summary.site);
        text.extend([format!(
            "  To see which proxies the site refuses: {top} --site {site} --by exit\n"
        )]);
    }
    Some(text)
}

/// Everything above the table. It begins with the answer.
pub(super) fn render(
    status: &LeaseReviewStatus,
    limits: &SiteLimits,
    question: &Question<'_>,
) -> String {
    let notes: String = limits
        .notes
        .iter()
        .map(|note| single_line(note) + "\n")
        .collect();
    let reasons = render_reasons(status, limits, question);
    let access = explain_access(status, question).unwrap_or_default();
    let summaries = &limits.summaries;
    let Some(worst) = summaries.first() else {
        let hint = "That is for a lease without a site. To learn of bans, limits and slow crawls, add --site HOST.\n";
        return access
            + &reasons
            + &notes
            + if question.site.is_none() && status.free > 0 {
                hint
            } else {
                ""
            };
    };
    let with_namespace = summaries
        .iter()
        .any(|it| it.namespace != question.namespace);
    let crawls: Vec<_> = summaries
        .iter()
        .map(|it| render_summary(it, with_namespace))
        .collect();
    let bans = explain_bans_without_cooldown(status, worst, question).unwrap_or_default();
    format!("{access}{}{notes}\n{reasons}{bans}", crawls.join("\n"))
}

/// Says that the answer rests on a permission of the user, which a crawler may lack.
fn explain_access(status: &LeaseReviewStatus, question: &Question<'_>) -> Option<String> {
    let pool = question.pool.as_ref().filter(|_| status.needs_verb)?;
    let namespace = question.namespace;
    Some(format!(
        "Pool {pool} is not open to namespace {namespace}, so only users with the verb lease on it get a proxy, and this answer \
         rests on your own permission.\nTo ask as a crawler, add --as system:serviceaccount:{namespace}:NAME.\n\n"
    ))
}

/// The table of proxies. If `may_shorten`, a long one has only the first proxies of each availability.
pub(super) fn render_proxies(status: &LeaseReviewStatus, may_shorten: bool) -> String {
    let mut rows = Vec::new();
    let is_shortened = may_shorten && status.proxies.len() > MAX_ROWS;
    let mut seen = HashMap::<_, usize>::new();
    for proxy in &status.proxies {
        let availability = if proxy.just_replaced {
            JUST_REPLACED
        } else {
            proxy.reason.as_deref().unwrap_or("Free")
        };
        let number = seen.entry(availability).or_default();
        *number += 1;
        if !is_shortened || *number <= ROWS_PER_AVAILABILITY {
            let until = proxy.until.as_ref().map(|until| until.0.to_string());
            rows.push(vec![
                proxy.proxy.name.clone(),
                availability.to_owned(),
                until.unwrap_or_default(),
            ]);
        }
    }
    let mut table = render_table(&["PROXY", "VERDICT", "UNTIL"], &rows);
    let refused: i32 = status.reasons.iter().map(|it| it.proxies).sum();
    let (listed, all) = (status.proxies.len(), status.free + refused);
    if usize::try_from(all).is_ok_and(|all| all > listed) {
        table.extend([format!(
            "The server lists only {listed} of the {all} proxies, the free ones first.\n"
        )]);
    }
    match status.proxies.len() - rows.len() {
        0 => table,
        more => format!("{table}--all shows {more} more.\n"),
    }
}
