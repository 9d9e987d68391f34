//! `kubectl px why`: whether a lease could get each proxy of a pool, why not, and what limits the crawl of its site.

use std::process::ExitCode;

use crawl_api::lease::denial::{EndedBy, Reason, Shortage};
use crawl_api::lease_review::{LeaseReview, LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::proxy::Proxy;
use crawl_api::text::single_line;
use kube::Api;
use kube::api::PostParams;

use crate::doctor::{Scope, denial_remedy};
use crate::error::Error;
use crate::lease::flags::{SchemeFlag, check_site, scheme};
use crate::pool_create::gateway::GATEWAY_ADVICE;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session};
use crate::site_limits::SiteLimits;
use crate::table::render_table;
use crate::terminal::{exit_code, print};

const PLURAL: &str = "leasereviews";

#[derive(Debug, clap::Args)]
pub(crate) struct Why {
    /// The pool, instead of --pool.
    #[arg(value_name = "POOL", required_unless_present = "pool")]
    argument: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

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

    #[command(flatten)]
    kube: KubeFlags,
}

impl Why {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.review().await)
    }

    async fn review(&self) -> Result<(), Error> {
        let pool = self.pool.resolve_with(self.argument.as_deref())?;
        let session = self.kube.session().await?;
        let spec = LeaseReviewSpec {
            pool_ref: pool.clone(),
            selector: None,
            target: self.target.clone(),
            schemes: self.schemes.iter().copied().map(scheme).collect(),
            only_limited_sites: None,
        };
        let status = match review(&session, spec.clone()).await {
            Ok(status) => status,
            Err(error) => return Err(session.explain_refusal(error, pool.as_ref()).await),
        };
        let limits = SiteLimits::read(&session, &spec, &status).await;
        let group = pool.map(|pool| {
            let namespace = pool.namespace.as_deref().unwrap_or(&session.namespace);
            let reviewed = status.fallback_pool.as_ref().unwrap_or(&pool.name);
            Scope::group_of(namespace, Some(reviewed))
        });
        let asked = Question {
            namespace: &session.namespace,
            pool: group,
            site: self.target.as_deref(),
        };
        print(&render(&status, &limits, &asked))?;
        if Box::pin(may_be_gateway(&session, &status, &limits)).await? {
            print(&format!(
                "\nThe pool has only one proxy, which counts as one exit.\n{GATEWAY_ADVICE}\n"
            ))?;
        }
        Ok(())
    }
}

/// Whether a single proxy of a vendor holds the crawl back, and is not known as a gateway.
async fn may_be_gateway(
    session: &Session,
    status: &LeaseReviewStatus,
    limits: &SiteLimits,
) -> Result<bool, Error> {
    let [only] = status.proxies.as_slice() else {
        return Ok(false);
    };
    let reason = only.reason.as_deref().and_then(Reason::named);
    let is_taken =
        reason.is_some_and(|it| matches!(it.shortage(), Shortage::InUse | Shortage::Cooldown));
    if !is_taken && !limits.has_limit_for_each_exit() {
        return Ok(false);
    }
    let owner = session.in_namespace(&only.proxy.namespace);
    match owner.find::<Proxy>(&only.proxy.name).await {
        Ok(proxy) => Ok(proxy.is_some_and(|it| !it.is_managed() && it.spec.exit.is_static())),
        // Crawlers may not read proxies. Of these reasons, a known gateway usually gets only this one.
        Err(error) if error.is_forbidden() => Ok(reason != Some(Reason::AtCapacity)),
        Err(error) => Err(error),
    }
}

/// Asks for a lease in the session's namespace.
pub(crate) async fn review(
    session: &Session,
    spec: LeaseReviewSpec,
) -> Result<LeaseReviewStatus, Error> {
    let (api, review): (Api<LeaseReview>, _) = (session.api(), LeaseReview::new("", spec));
    let params = PostParams::default();
    let answer = session.request_for(PLURAL, "create", async || {
        api.create(&params, &review).await
    });
    Ok(answer.await?.status.unwrap_or_default())
}

/// What the user has asked about.
struct Question<'a> {
    /// The namespace of the lease.
    namespace: &'a str,
    pool: Option<Scope>,
    site: Option<&'a str>,
}

/// A remedy that has a command ends with it, so that it can be copied.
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

fn render(status: &LeaseReviewStatus, limits: &SiteLimits, asked: &Question<'_>) -> String {
    let rows: Vec<_> = status
        .proxies
        .iter()
        .map(|proxy| {
            let verdict = proxy.reason.as_deref().unwrap_or("Free");
            let until = proxy.until.as_ref().map(|until| until.0.to_string());
            vec![
                proxy.proxy.name.clone(),
                verdict.to_owned(),
                until.unwrap_or_default(),
            ]
        })
        .collect();
    let excluded: i32 = status.reasons.iter().map(|reason| reason.proxies).sum();
    let free = status.free;
    let mut text = render_table(&["PROXY", "VERDICT", "UNTIL"], &rows);
    let total = free + excluded;
    text.extend([format!("\nA lease can get {free} of {total} proxies")]);
    // Each namespace has its own share and cooldowns, so the answer says which one has asked.
    if asked
        .pool
        .as_ref()
        .is_some_and(|pool| pool.namespace != asked.namespace)
    {
        text.extend([format!(" when namespace {} asks for it", asked.namespace)]);
    }
    text.push_str(".\n");
    if let Some(fallback) = status.fallback_pool.as_deref().map(single_line) {
        text.extend([format!("They belong to the fallback pool {fallback}, because the site refuses the pool that you named.\n")]);
    }
    if let (0, Some(pool)) = (total, &asked.pool) {
        let doctor = pool.doctor_command();
        text.extend([format!(
            "To find out why the pool has no members: {doctor}\n"
        )]);
    }
    for reason in &status.reasons {
        let (reason, proxies, message) =
            (&reason.reason, reason.proxies, single_line(&reason.message));
        text.extend([format!("{proxies} {reason}: {message}\n")]);
        if let Some(reason) = Reason::named(reason) {
            let remedy = match (limits.remedy(reason), &asked.pool) {
                (Some(remedy), _) => format!("{remedy}."),
                (None, Some(pool)) => remedy_in_pool(reason, pool, asked.site),
                (None, None) => format!("{}.", reason.remedy()),
            };
            text.extend([format!("  {remedy}\n")]);
        }
    }
    let explanation = limits.explain();
    if !explanation.conclusions.is_empty() {
        text.push('\n');
    }
    for (name, facts) in explanation.sites {
        text.extend([format!("ProxySite {}:\n", single_line(&name))]);
        text.extend(facts.iter().map(|fact| format!("  {fact}\n")));
    }
    let conclusions = explanation.conclusions.iter();
    text.extend(conclusions.map(|sentence| format!("{}\n", single_line(sentence))));
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::site_limits::tests::site;

    fn question() -> Question<'static> {
        Question {
            namespace: "n",
            pool: Some(Scope::group_of("n", Some("eu"))),
            site: Some("example.com"),
        }
    }

    /// The answer for www.example.com. `status` is that of its ProxySite, or null if it has none.
    fn answer_in_full_pool(mut review: Value, status: &Value) -> String {
        let reasons = ["AtTargetCapacity", "InCooldown"]
            .map(|reason| json!({"reason": reason, "proxies": 1, "message": "taken"}));
        (review["free"], review["reasons"]) = (json!(0), json!(reasons));
        let review = serde_json::from_value(review).unwrap();
        let sites = status.is_object().then(|| site("n", &json!({}), status));
        let limits = SiteLimits::of_host("www.example.com", &review, sites.into_iter().collect());
        render(&review, &limits, &question())
    }

    #[test]
    fn each_proxy_has_a_row_and_each_reason_an_explanation() {
        let proxy = |name: &str| json!({"namespace": "n", "name": name, "uid": "u"});
        let status = json!({
            "free": 1,
            "reasons": [{"reason": "InCooldown", "proxies": 1, "message": "the exit IP rests"}],
            "proxies": [
                {"proxy": proxy("eu-1")},
                {"proxy": proxy("eu-2"), "reason": "InCooldown", "until": "2030-01-01T00:00:00Z"},
            ],
        });
        let status = serde_json::from_value(status).expect("a status");
        assert_eq!(
            render(&status, &SiteLimits::default(), &question()),
            "PROXY   VERDICT      UNTIL\n\
             eu-1    Free\n\
             eu-2    InCooldown   2030-01-01T00:00:00Z\n\
             \n\
             A lease can get 1 of 2 proxies.\n\
             1 InCooldown: the exit IP rests\n  \
             Wait, and crawl the site more slowly. After wrong reports, end the cooldowns: \
             kubectl px forgive --pool n/eu --site example.com\n"
        );
    }

    #[test]
    fn a_closed_pool_has_its_cause_its_next_trial_and_its_fallback() {
        let status = json!({"free": 2, "fallbackPool": "residential"});
        let closed = json!({"namespace": "n", "name": "eu", "cause": "Banned", "nextTrialTime": "2030-01-01T00:10:00Z"});
        let limits = SiteLimits::of(vec![site(
            "n",
            &json!({}),
            &json!({"closedPools": [closed]}),
        )]);
        let text = render(
            &serde_json::from_value(status).unwrap(),
            &limits,
            &question(),
        );
        for words in [
            "the fallback pool residential",
            "Pool n/eu is closed",
            "because the site banned one exit after another",
            "From 2030-01-01T00:10:00Z on",
        ] {
            assert!(text.contains(words), "{text}");
        }
    }

    #[test]
    fn a_failing_host_is_quoted_and_gets_no_advice_about_speed_or_exits() {
        let failing = json!({"host": "www.example.com", "answer": "403 Forbidden\u{1b}"});
        let quote =
            r"No exit gets a page from www.example.com. The last answer was: 403 Forbidden\u{1b}";
        for site in [json!({"leases": 2, "failingHosts": [failing]}), Value::Null] {
            let text = answer_in_full_pool(json!({"hostFailure": failing}), &site);
            assert_eq!(text.matches(quote).count(), 1, "{text}");
            for advice in ["own delay", "more slowly", "add proxies", "refuses 0%"] {
                assert!(!text.contains(advice), "{text}");
            }
        }
    }

    #[test]
    fn a_host_that_works_does_not_get_the_verdict_of_its_sibling() {
        let closed =
            json!({"name": "old.example.com", "refusesAllExitsSince": "2030-01-01T00:00:00Z"});
        let failing = json!({"host": "dead.example.com", "answer": "503"});
        let site = json!({"leases": 2, "hosts": [closed], "failingHosts": [failing]});
        let text = answer_in_full_pool(json!({"hostHasWorked": true}), &site);
        assert!(
            text.ends_with("No limit holds the crawl back now.\n"),
            "{text}"
        );
    }

    #[test]
    fn more_proxies_are_advised_only_for_a_host_that_has_served_a_page() {
        for site in [
            Value::Null,
            json!({"leases": 2, "limitedBy": "SitePerExit"}),
        ] {
            for has_worked in [false, true] {
                let text = answer_in_full_pool(json!({"hostHasWorked": has_worked}), &site);
                let advises = text.contains("add proxies") || text.contains("exits would help");
                assert_eq!(advises, has_worked, "{text}");
            }
        }
    }

    #[test]
    fn a_block_is_named_and_gets_advice_only_if_no_exit_works() {
        let failure = |name| json!({"hostFailure": {"host": "www.example.com", "answer": "202", "block": name}});
        let some_exits = json!({"blocks": {"aws-waf": 3}, "hostHasWorked": true});
        for (review, named, needs_browser) in [
            (
                some_exits,
                "3 proxies have got the challenge of AWS WAF (aws-waf).",
                false,
            ),
            (
                json!({"blocks": {"aws-waf": 1}}),
                "1 proxy has got the challenge",
                true,
            ),
            (failure("aws-waf"), "was tried with the challenge", true),
            (
                failure("shopify"),
                "(shopify). Exits with other addresses",
                false,
            ),
            (
                failure("new"),
                "a block page (new). This plugin does not know",
                false,
            ),
        ] {
            let text = answer_in_full_pool(review, &Value::Null);
            assert!(text.contains(named), "{text}");
            assert_eq!(text.contains("Only a browser"), needs_browser, "{text}");
        }
    }

    #[test]
    fn a_pool_without_members_leads_to_doctor() {
        let status = LeaseReviewStatus::default();
        let text = render(&status, &SiteLimits::default(), &question());
        assert!(text.contains("has no members: kubectl px doctor"), "{text}");
    }

    #[test]
    fn a_crawl_at_its_ceiling_is_not_told_to_add_proxies() {
        let reason = json!({"reason": "AtTargetCapacity", "proxies": 3, "message": "taken"});
        let status = serde_json::from_value(json!({"free": 0, "reasons": [reason]})).unwrap();
        let site = site(
            "fleet",
            &json!({"maxRequestsPerSecond": 20}),
            &json!({"limitedBy": "Ceiling", "leases": 3, "requestsPerSecond": 19.5}),
        );
        let text = render(&status, &SiteLimits::of(vec![site]), &question());
        let end = "3 AtTargetCapacity: taken\n  \
             Wait for a lease to end. More proxies would not make this crawl faster.\n\
             \n\
             ProxySite fleet/example.com:\n  \
             The ceiling is 20 requests a second for the whole fleet.\n  \
             Crawlers send 19.5 requests a second now, and the site refuses 0% of them.\n\
             The crawl is held back by the ceiling for the whole fleet in the ProxySite. More exits would not help.\n";
        assert!(text.ends_with(end), "{text}");
    }
}
