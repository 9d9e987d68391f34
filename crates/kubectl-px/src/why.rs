//! `kubectl px why`: says how the crawl of a site is going, and whether a lease could get each
//! proxy that the user has selected.
//!
//! The command creates a `LeaseReview`, in which the server answers for each proxy without leasing
//! it. The state of the crawl comes from [`SiteLimits`], and [`output`] puts both into words.

mod output;

use std::io::IsTerminal;
use std::process::ExitCode;

use crawl_api::endpoint::Scheme;
use crawl_api::lease::PoolRef;
use crawl_api::lease::denial::{Reason, Shortage};
use crawl_api::lease_review::{LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::pace::RateLimit;
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::Serialize;

use self::output::{Question, render, render_proxies, render_reasons};
use crate::error::Error;
use crate::finding::Scope;
use crate::lease::flags::{SchemeFlag, check_site, scheme};
use crate::lease::label_selector::parse_selector;
use crate::pool_create::gateway::GATEWAY_ADVICE;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session};
use crate::site_limits::SiteLimits;
use crate::terminal::{exit_code, print};

#[derive(Debug, clap::Args)]
pub(crate) struct Why {
    /// The pool, instead of --pool. Without a pool and a selector, you get all proxies of the namespace.
    #[arg(value_name = "POOL")]
    argument: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Explain the proxies with these labels, in the pool or else in the namespace. For example geo=eu,tier!=free.
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,

    /// Site that you want to crawl, as a host name or URL.
    #[arg(long = "site", value_name = "HOST", value_parser = check_site)]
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
        let query = Query {
            pool: self.pool.resolve_with(self.argument.as_deref())?,
            selector: self.selector.clone(),
            site: self.target.clone(),
            schemes: self.schemes.iter().copied().map(scheme).collect(),
            names_namespace: self.kube.has_namespace(),
        };
        query.parsed_selector()?;
        let session = self.kube.session().await?;
        let Answer { text, review, .. } = Box::pin(answer(&session, &query)).await?;
        let may_shorten = !self.all && std::io::stdout().is_terminal();
        print(&format!("{text}\n{}", render_proxies(&review, may_shorten)))
    }
}

/// The lease that a user asks about.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) pool: Option<PoolRef>,
    /// A label selector, as the user has written it.
    pub(crate) selector: Option<String>,
    pub(crate) site: Option<String>,
    pub(crate) schemes: Vec<Scheme>,
    /// Whether the user has named the namespace of the lease. If that is not the one of the pool,
    /// the answer is only about its crawlers.
    pub(crate) names_namespace: bool,
}

impl Query {
    fn parsed_selector(&self) -> Result<Option<LabelSelector>, Error> {
        let selector = self.selector.as_deref().map(parse_selector).transpose();
        selector.map_err(|problem| Error::Usage(format!("--selector: {problem}")))
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Answer {
    /// Everything that the command prints above its table of proxies.
    pub(crate) text: String,
    /// The part of `text` that says what keeps proxies from the lease, and what to do.
    #[serde(skip)]
    pub(crate) reasons: String,
    /// It has the verdict for each proxy.
    pub(crate) review: LeaseReviewStatus,
}

/// Answers for a lease in the session's namespace.
pub(crate) async fn answer(session: &Session, query: &Query) -> Result<Answer, Error> {
    let pool = query.pool.as_ref();
    let spec = LeaseReviewSpec {
        pool_ref: query.pool.clone(),
        selector: query.parsed_selector()?,
        target: query.site.clone(),
        schemes: query.schemes.clone(),
        only_limited_sites: None,
    };
    let owner = pool.and_then(|pool| pool.namespace.as_deref());
    let of_owner = session.in_namespace(owner.unwrap_or(&session.namespace));
    let mut session = session;
    let mut reviewed = session.review(spec.clone()).await;
    // The owner of a pool often has no role in the namespace of the kubeconfig.
    if !query.names_namespace
        && reviewed.as_ref().is_err_and(Error::is_forbidden)
        && let Ok(review) = of_owner.review(spec.clone()).await
    {
        (session, reviewed) = (&of_owner, Ok(review));
    }
    let review = match reviewed {
        Ok(review) => review,
        Err(error) => return Err(Box::pin(explain_refusal(session, error, pool)).await),
    };
    let with_others = !query.names_namespace || session.namespace == of_owner.namespace;
    let limits = Box::pin(SiteLimits::read(session, &spec, &review, with_others)).await;
    // If all crawls of the site have one selector, only the proxies that match it are of use to them.
    if query.selector.is_none()
        && let Some((first, others)) = limits.summaries.split_first()
        && first.selector.is_some()
        && others.iter().all(|it| it.selector == first.selector)
    {
        let narrowed = Query {
            selector: first.selector.clone(),
            ..query.clone()
        };
        if narrowed.parsed_selector().is_ok() {
            return Box::pin(answer(session, &narrowed)).await;
        }
    }
    let question = Question {
        namespace: &session.namespace,
        pool: pool.map(|pool| {
            let reviewed = review.fallback_pool.as_ref().unwrap_or(&pool.name);
            Scope::group_of(&of_owner.namespace, Some(reviewed))
        }),
        selector: query.selector.as_deref(),
        site: query.site.as_deref(),
    };
    let mut text = render(&review, &limits, &question);
    let is_part_of_pool = pool.is_some() && query.selector.is_some();
    if !is_part_of_pool && Box::pin(may_be_gateway(session, &review, &limits)).await? {
        let subject = if pool.is_some() {
            "The pool has"
        } else {
            "There is"
        };
        text.extend([format!(
            "\n{subject} only one proxy, which counts as one exit.\n{GATEWAY_ADVICE}\n"
        )]);
    }
    let reasons = render_reasons(&review, &limits, &question);
    Ok(Answer {
        text,
        reasons,
        review,
    })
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::site_limits::summarize_with_review;
    use crate::summary::tests::{NOW, site, usage};
    use crate::summary::{Crawl, Sources};

    /// The answer for www.example.com. `activity` alters that of a healthy crawl, and `status` is that of its ProxySite.
    fn answer(review: &Value, activity: &Value, status: &Value) -> String {
        let review = from_value(review.clone()).unwrap();
        let usage = [usage(activity)];
        let sites = [site("n", &json!({}), status)];
        let evidence = Sources::new(&usage, &[], &sites, NOW).evidence(&Crawl {
            namespace: "n",
            site: "example.com".to_owned(),
            pool_namespace: activity["poolNamespace"].as_str().unwrap_or("fleet"),
            pool: Some("eu"),
        });
        let limits = SiteLimits::new(
            &review,
            vec![summarize_with_review(evidence, "www.example.com", &review)],
        );
        let question = Question {
            namespace: "n",
            pool: Some(Scope::group_of("n", Some("eu"))),
            selector: None,
            site: Some("example.com"),
        };
        render(&review, &limits, &question)
    }

    /// Adds to a review that no proxy is free, because all 20 are refused for this `reason`.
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
        assert!(
            text.ends_with("no cooldown.\n"),
            "a team may not run it: {text}"
        );
        let in_own_pool = json!({"bannedProxies": 1, "poolNamespace": "n"});
        let text = answer(&json!({"free": 20}), &in_own_pool, &Value::Null);
        let command = "kubectl px top --pool n/eu --site example.com --by exit\n";
        assert!(text.ends_with(command), "{text}");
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
    fn a_table_that_lacks_proxies_says_so() {
        let review = full("InCooldown", json!({"proxies": [proxy(0, None)]}));
        let table = render_proxies(&from_value(review).unwrap(), false);
        assert!(table.contains("only 1 of the 20 proxies"), "{table}");
    }

    #[test]
    fn the_seconds_after_a_replacement_are_no_cooldown() {
        // The server counts a proxy that a lease has just left as InCooldown. So only a second such
        // proxy is a real cooldown, and gets the advice for a ban.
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
        // Two other hosts of the site fail, but the review says that www.example.com has worked. So
        // its crawl is healthy, and their failures appear only among the facts.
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
        // Leases for the site wait for unhealthy proxies. The reviewed pool has free ones, so those
        // leases must want another pool.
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
            let text = render(&review, &SiteLimits::new(&review, Vec::new()), &question);
            assert!(text.contains(words), "{text}");
        }
    }

    #[test]
    fn a_pool_that_is_closed_to_the_namespace_is_named_first() {
        let review = json!({"free": 5, "needsVerb": true});
        let text = answer(&review, &json!({}), &Value::Null);
        assert!(
            text.starts_with("Pool n/eu is not open to namespace n, so"),
            "{text}"
        );
        assert!(text.contains("A lease of yours can get 5 of 5"), "{text}");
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
                &json!({"limitedBy": limit}),
                &Value::Null,
            );
            assert!(
                text.ends_with("More proxies would not make this crawl faster.\n"),
                "{text}"
            );
        }
    }
}
