//! `kubectl px why`: says how the crawl of a site is going, and whether a lease could get each
//! proxy that the user has selected.
//!
//! The command creates a `LeaseReview`, in which the server answers for each proxy without leasing
//! it. That answer is the proxy's *verdict*: `Free`, or the reason against it. The state of the
//! crawl comes from [`SiteLimits`].

use std::collections::HashMap;
use std::io::IsTerminal;
use std::process::ExitCode;

use crawl_api::lease::PoolRef;
use crawl_api::lease::denial::{EndedBy, Reason, Shortage};
use crawl_api::lease_review::{LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::pace::RateLimit;
use crawl_api::proxy::Proxy;
use crawl_api::text::single_line;
use runtime_kit::shell;

use crate::error::Error;
use crate::finding::Scope;
use crate::finding::remedies::denial_remedy;
use crate::lease::flags::{SchemeFlag, check_site, scheme};
use crate::lease::label_selector::parse_selector;
use crate::numbers::{decimal_number, short};
use crate::pool_create::gateway::GATEWAY_ADVICE;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session};
use crate::site_limits::{JUST_REPLACED_REMEDY, SiteLimits, lasting_reasons};
use crate::summary::{Exits, SiteSummary};
use crate::table::render_table;
use crate::terminal::{exit_code, print};

/// The verdict of a proxy that a lease has left in the last ten seconds.
const JUST_REPLACED: &str = "JustReplaced";
/// The most rows that a table on a terminal shows in full.
const MAX_ROWS: usize = 10;
/// The number of rows that a longer table shows for each verdict.
const ROWS_OF_VERDICT: usize = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Why {
    /// The pool, instead of --pool. Without a pool and a selector, you get all proxies of the namespace.
    #[arg(value_name = "POOL")]
    argument: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Explain the proxies with these labels, in any pool or in none. For example geo=eu,tier!=free.
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with_all = ["argument", "pool"])]
    selector: Option<String>,

    /// Site that you want to crawl, as a host name or URL.
    #[arg(long = "site", alias = "target", value_name = "HOST", value_parser = check_site)]
    target: Option<String>,

    /// Schemes of proxies that your client supports, separated by commas.
    #[arg(
        long = "scheme",
        value_name = "SCHEME",
        value_enum,
        value_delimiter = ',',
        default_value = "http,https"
    )]
    schemes: Vec<SchemeFlag>,

    /// List all proxies. Without this, a long table is shortened on a terminal.
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Why {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.review().await.map_err(Error::explain_outage))
    }

    async fn review(&self) -> Result<(), Error> {
        let pool = self.pool.resolve_with(self.argument.as_deref())?;
        let selector = self
            .selector
            .as_deref()
            .map(parse_selector)
            .transpose()
            .map_err(|problem| Error::Usage(format!("--selector: {problem}")))?;
        let session = self.kube.session().await?;
        let spec = LeaseReviewSpec {
            pool_ref: pool.clone(),
            selector,
            target: self.target.clone(),
            schemes: self.schemes.iter().copied().map(scheme).collect(),
            only_limited_sites: None,
        };
        let status = match session.review(spec.clone()).await {
            Ok(status) => status,
            Err(error) => {
                return Err(Box::pin(explain_refusal(&session, error, pool.as_ref())).await);
            },
        };
        let limits = Box::pin(SiteLimits::read(&session, &spec, &status)).await;
        let group = pool.map(|pool| {
            let namespace = pool.namespace.as_deref().unwrap_or(&session.namespace);
            let reviewed = status.fallback_pool.as_ref().unwrap_or(&pool.name);
            Scope::group_of(namespace, Some(reviewed))
        });
        let question = Question {
            namespace: &session.namespace,
            pool: group,
            selector: self.selector.as_deref(),
            site: self.target.as_deref(),
        };
        print(&render(&status, &limits, &question))?;
        if Box::pin(may_be_gateway(&session, &status, &limits)).await? {
            let subject = if question.pool.is_some() {
                "The pool has"
            } else {
                "There is"
            };
            print(&format!(
                "\n{subject} only one proxy, which counts as one exit.\n{GATEWAY_ADVICE}\n"
            ))?;
        }
        let may_shorten = !self.all && std::io::stdout().is_terminal();
        print(&format!("\n{}", render_proxies(&status, may_shorten)))
    }
}

/// Explains why the server has refused the review. A user may have written the name of a Proxy in
/// the place of a pool.
async fn explain_refusal(session: &Session, error: Error, pool: Option<&PoolRef>) -> Error {
    if let Some(PoolRef {
        name,
        namespace: None,
    }) = pool
        && error.is_pool_missing()
        && let Ok(Some(_)) = session.find::<Proxy>(name).await
    {
        return Error::Usage(format!(
            "{name} is a Proxy and not a pool: leave out the name to get all proxies of the namespace, or select labels with -l"
        ));
    }
    session.explain_refusal(error, pool).await
}

/// Whether to advise `--gateway`: the crawl is held back by its only proxy, which is a vendor's and
/// is not declared as a gateway.
async fn may_be_gateway(
    session: &Session,
    status: &LeaseReviewStatus,
    limits: &SiteLimits,
) -> Result<bool, Error> {
    let [only] = status.proxies.as_slice() else {
        return Ok(false);
    };
    let reason = only.reason.as_deref().and_then(Reason::named);
    let is_taken = reason
        .is_some_and(|reason| matches!(reason.shortage(), Shortage::InUse | Shortage::Cooldown));
    if !is_taken && limits.limited_by() != Some(RateLimit::SitePerExit) {
        return Ok(false);
    }
    let owner = session.in_namespace(&only.proxy.namespace);
    match owner.find::<Proxy>(&only.proxy.name).await {
        Ok(proxy) => {
            Ok(proxy.is_some_and(|proxy| !proxy.is_managed() && proxy.spec.exit.is_static()))
        },
        // Crawlers may not read proxies, so we guess. A pool that is declared as a gateway is
        // usually refused only for AtCapacity.
        Err(error) if error.is_forbidden() => Ok(reason != Some(Reason::AtCapacity)),
        Err(error) => Err(error),
    }
}

/// What the user has asked about.
struct Question<'a> {
    /// The namespace of the lease.
    namespace: &'a str,
    pool: Option<Scope>,
    /// The selector as the user wrote it. It is valid, so it has no quote that would end its
    /// quoting in a command.
    selector: Option<&'a str>,
    site: Option<&'a str>,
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
            remedy.replacen(" --all ", &format!(" -l {} ", shell::quoted(selector)), 1)
        },
        _ if reason == Reason::BudgetSpent => format!("{}.", reason.remedy()),
        _ => remedy_in_pool(reason, &scope, question.site),
    }
}

/// The verdict and the figures of a crawl.
fn render_summary(summary: &SiteSummary) -> String {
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
fn render_reasons(
    status: &LeaseReviewStatus,
    limits: &SiteLimits,
    question: &Question<'_>,
) -> String {
    let excluded: i32 = status.reasons.iter().map(|reason| reason.proxies).sum();
    let free = status.free;
    let total = free + excluded;
    let mut text = format!("A lease can get {free} of {total} proxies");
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
        let namespace = question.namespace;
        text.extend([match (&question.pool, question.selector) {
            (Some(pool), _) => format!("To find out why the pool has no members: {}\n", pool.doctor_command()),
            (None, Some(_)) => format!("No proxy matches the selector. To see their labels: kubectl get proxies --show-labels -n {}\n", shell::word(namespace)),
            (None, None) => format!("Namespace {namespace} has no proxies. For a pool of another namespace, write --pool NAMESPACE/NAME.\n"),
        }]);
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

/// Explains why the summary counts more banned proxies than the table shows in cooldown.
fn explain_bans_without_cooldown(
    status: &LeaseReviewStatus,
    summary: &SiteSummary,
    question: &Question<'_>,
) -> Option<String> {
    let in_cooldown = lasting_reasons(status)
        .find(|(name, _)| *name == Reason::InCooldown.name())
        .map_or(0, |(_, proxies)| proxies);
    if summary.exits?.banned <= in_cooldown {
        return None;
    }
    let namespace = summary
        .pool_namespace
        .as_deref()
        .unwrap_or(question.namespace);
    let top = Scope::group_of(namespace, summary.pool.as_deref())
        .command("top")
        .unwrap_or_else(|| format!("kubectl px top -n {}", shell::word(namespace)));
    Some(format!(
        "A proxy counts as banned until it works again, and can be leased while it has no cooldown.\n  \
         To see which proxies the site refuses: {top} --site {} --by exit\n",
        shell::word(&summary.site)
    ))
}

/// Everything above the table. It begins with the answer.
fn render(status: &LeaseReviewStatus, limits: &SiteLimits, question: &Question<'_>) -> String {
    let notes: String = limits
        .notes
        .iter()
        .map(|note| single_line(note) + "\n")
        .collect();
    let reasons = render_reasons(status, limits, question);
    match &limits.summary {
        Some(summary) => {
            let bans = explain_bans_without_cooldown(status, summary, question).unwrap_or_default();
            format!("{}{notes}\n{reasons}{bans}", render_summary(summary))
        },
        None => reasons + &notes,
    }
}

/// The table of proxies. If `may_shorten`, a long one has only the first proxies of each verdict.
fn render_proxies(status: &LeaseReviewStatus, may_shorten: bool) -> String {
    let mut rows = Vec::new();
    let is_shortened = may_shorten && status.proxies.len() > MAX_ROWS;
    let mut seen = HashMap::<_, usize>::new();
    for proxy in &status.proxies {
        let verdict = if proxy.just_replaced {
            JUST_REPLACED
        } else {
            proxy.reason.as_deref().unwrap_or("Free")
        };
        let number = seen.entry(verdict).or_default();
        *number += 1;
        if !is_shortened || *number <= ROWS_OF_VERDICT {
            let until = proxy.until.as_ref().map(|until| until.0.to_string());
            rows.push(vec![
                proxy.proxy.name.clone(),
                verdict.to_owned(),
                until.unwrap_or_default(),
            ]);
        }
    }
    let table = render_table(&["PROXY", "VERDICT", "UNTIL"], &rows);
    match status.proxies.len() - rows.len() {
        0 => table,
        more => format!("{table}--all shows {more} more.\n"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::site_limits::summarize_with_review;
    use crate::summary::Sources;
    use crate::summary::tests::{NOW, site, usage};

    /// The answer for www.example.com. `activity` alters that of a healthy crawl, and `status` is that of its ProxySite.
    fn answer(review: &Value, activity: &Value, status: &Value) -> String {
        let review = from_value(review.clone()).unwrap();
        let usage = [usage(activity)];
        let sites = [site("n", &json!({}), status)];
        let evidence = Sources::new(&usage, &[], &sites, NOW).evidence("n", "example.com", None);
        let limits = SiteLimits::new(
            &review,
            Some(summarize_with_review(evidence, "www.example.com", &review)),
        );
        let question = Question {
            namespace: "n",
            pool: Some(Scope::group_of("n", Some("eu"))),
            selector: None,
            site: Some("example.com"),
        };
        render(&review, &limits, &question)
    }

    /// A review in which no proxy is free.
    fn full(reason: &str, mut review: Value) -> Value {
        review["free"] = json!(0);
        review["reasons"] = json!([{"reason": reason, "proxies": 20, "message": "taken"}]);
        review
    }

    fn proxy(number: usize, reason: Option<&str>) -> Value {
        json!({"proxy": {"namespace": "n", "name": format!("eu-{number}"), "uid": "u"}, "reason": reason})
    }

    #[test]
    fn a_healthy_crawl_gets_its_answer_first_and_no_advice() {
        assert_eq!(
            answer(
                &full("AtTargetCapacity", json!({})),
                &json!({}),
                &Value::Null
            ),
            "The crawl of example.com is healthy, so there is nothing to do.\n\
             \n\
             State:    Healthy\n\
             Speed:    6.5 pages/s\n\
             Refused:  0%\n\
             Proxies:  20 of 20 working in pool eu, 0 banned\n\
             Cost:     0.50 today\n\
             \n\
             A lease can get 0 of 20 proxies.\n\
             20 AtTargetCapacity: taken\n  \
             This is normal while a crawl runs, and further crawls share these proxies with it.\n"
        );
    }

    #[test]
    fn a_ban_without_a_cooldown_leads_to_the_command_that_names_the_proxy() {
        let banned = json!({"bannedProxies": 1});
        let text = answer(&json!({"free": 20}), &banned, &Value::Null);
        let command = "kubectl px top --pool fleet/eu --site example.com --by exit\n";
        assert!(
            text.contains("no cooldown") && text.ends_with(command),
            "{text}"
        );
        let text = answer(&full("InCooldown", json!({})), &banned, &Value::Null);
        assert!(!text.contains("no cooldown"), "{text}");
    }

    #[test]
    fn only_a_terminal_gets_a_shortened_table() {
        let proxies: Vec<_> = (0..20)
            .map(|number| proxy(number, (number > 4).then_some("InCooldown")))
            .collect();
        let status = from_value(json!({"free": 5, "proxies": proxies})).unwrap();
        // The whole table has a header and 20 rows. The short one keeps 3 rows for each of the two
        // verdicts.
        assert_eq!(render_proxies(&status, false).lines().count(), 21);
        let short = render_proxies(&status, true);
        assert!(
            short.ends_with("eu-7    InCooldown\n--all shows 14 more.\n"),
            "{short}"
        );
    }

    #[test]
    fn the_seconds_after_a_replacement_are_no_cooldown() {
        let mut replaced = proxy(1, Some("InCooldown"));
        replaced["justReplaced"] = json!(true);
        for (proxies, is_cooldown) in [(1, false), (2, true)] {
            let reason = json!({"reason": "InCooldown", "proxies": proxies, "message": "rests"});
            let review = json!({"free": 0, "reasons": [reason], "proxies": [replaced]});
            let text = answer(&review, &json!({}), &Value::Null);
            assert!(text.contains("1 JustReplaced"), "{text}");
            for words in [
                "1 InCooldown",
                "more slowly",
                "kubectl px forgive --pool n/eu --site example.com",
            ] {
                assert_eq!(text.contains(words), is_cooldown, "{text}");
            }
        }
    }

    #[test]
    fn a_failing_host_is_quoted_once_and_gets_no_advice_about_speed_or_exits() {
        let failing = json!({"host": "www.example.com", "answer": "502 Bad Gateway\u{1b}"});
        for reason in ["AtCapacity", "AtTargetCapacity", "InCooldown"] {
            let review = full(reason, json!({"hostFailure": failing}));
            let text = answer(&review, &json!({}), &json!({"failingHosts": [failing]}));
            assert_eq!(text.matches(r"502 Bad Gateway\u{1b}").count(), 1, "{text}");
            assert!(
                text.contains("HostDown") && text.contains("not the cause"),
                "{text}"
            );
        }
    }

    #[test]
    fn a_host_that_works_does_not_get_the_verdict_of_its_sibling() {
        let closed =
            json!({"name": "old.example.com", "refusesAllExitsSince": "2030-01-01T00:00:00Z"});
        let failing = json!({"host": "dead.example.com", "answer": "503"});
        let activity = json!({"hostFailure": failing, "secondsSincePage": 20});
        let site = json!({"hosts": [closed], "failingHosts": [failing]});
        let text = answer(&json!({"free": 1, "hostHasWorked": true}), &activity, &site);
        assert!(
            text.contains("Healthy") && text.contains("dead.example.com"),
            "{text}"
        );
    }

    #[test]
    fn a_block_is_named_and_gets_advice_only_if_no_exit_works() {
        for has_worked in [false, true] {
            let review = json!({"free": 1, "blocks": {"aws-waf": 3}, "hostHasWorked": has_worked});
            let text = answer(&review, &json!({}), &Value::Null);
            assert!(
                text.contains("3 proxies have got the challenge of AWS WAF (aws-waf)."),
                "{text}"
            );
            assert_eq!(text.contains("only a browser"), !has_worked, "{text}");
        }
    }

    #[test]
    fn a_pool_with_free_proxies_does_not_get_the_verdict_of_another() {
        let waiting = json!({"leases": 0, "waitReason": "Unhealthy"});
        let text = answer(&json!({"free": 2}), &waiting, &Value::Null);
        assert!(
            !text.contains("ProxiesFail") && text.contains("\nA lease can get 2 of 2 proxies.\n"),
            "{text}"
        );
    }

    #[test]
    fn without_a_pool_commands_apply_to_the_selected_proxies() {
        for (selector, reason, words) in [
            (
                Some("geo in (eu)"),
                Some("InCooldown"),
                "kubectl px forgive -l 'geo in (eu)' -n n --site a.example\n",
            ),
            (
                None,
                Some("InCooldown"),
                "kubectl px forgive --all -n n --site a.example\n",
            ),
            (None, Some("Unhealthy"), "kubectl px doctor -n n\n"),
            (Some("geo=eu"), None, "No proxy matches the selector"),
            (None, None, "Namespace n has no proxies"),
        ] {
            let review = reason.map_or_else(|| json!({"free": 0}), |name| full(name, json!({})));
            let review = from_value(review).unwrap();
            let question = Question {
                namespace: "n",
                pool: None,
                selector,
                site: Some("a.example"),
            };
            let text = render(&review, &SiteLimits::new(&review, None), &question);
            assert!(text.contains(words), "{text}");
        }
    }

    #[test]
    fn a_pool_without_members_leads_to_doctor() {
        let text = answer(&json!({"free": 0}), &json!({"leases": 0}), &Value::Null);
        assert!(
            text.contains("NoProxy") && text.contains("has no members: kubectl px doctor"),
            "{text}"
        );
    }

    #[test]
    fn a_crawl_at_a_limit_for_all_exits_is_not_told_to_add_proxies() {
        for limit in ["Ceiling", "SiteTotal"] {
            let text = answer(
                &full("AtCapacity", json!({})),
                &json!({}),
                &json!({"limitedBy": limit}),
            );
            assert!(
                text.ends_with("More proxies would not make this crawl faster.\n"),
                "{text}"
            );
        }
    }
}
