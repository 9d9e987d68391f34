//! Tests of the summaries of sites. A test changes the activity of a healthy crawl of example.com,
//! which is what its crawlers have reported in the last minute, and may add a `ProxySite`.

use serde_json::{Value, from_value, json};

use super::*;

pub(crate) const NOW: Timestamp = Timestamp::UNIX_EPOCH;

/// The `ProxySite` of example.com.
pub(crate) fn site(namespace: &str, spec: &Value, status: &Value) -> ProxySite {
    let metadata = json!({"namespace": namespace, "name": "example.com"});
    from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
}

/// Today's usage of namespace `n`, in which example.com has cost 0.5. `changes` alter the activity of a healthy crawl, and
/// null leaves the activity out.
pub(crate) fn usage(changes: &Value) -> ProxyUsage {
    let mut activity = json!({"namespace": "n", "site": "example.com", "poolNamespace": "fleet", "pool": "eu", "pagesPerSecond": 6.5,
        "secondsSincePage": 1, "leases": 20, "proxies": 20, "workingProxies": 20});
    for (name, value) in changes.as_object().into_iter().flatten() {
        activity[name] = value.clone();
    }
    let total = json!({"pages": 9, "refusals": 0, "errors": 0, "bytes": 9, "cost": "0.5"});
    let row = |site| json!({"namespace": "n", "poolNamespace": "fleet", "pool": "eu", "site": site, "total": total});
    let activity = changes.is_object().then_some([activity]);
    let status = json!({"total": total, "rows": [row(Some("example.com")), row(None)], "activity": activity});
    from_value(
        json!({"metadata": {"namespace": "n"}, "spec": {"day": "1970-01-01"}, "status": status}),
    )
    .unwrap()
}

/// The summary of the crawl with these `changes` of its activity. `status` is that of its
/// `ProxySite`, or null if there is none.
fn summary(changes: &Value, status: &Value) -> SiteSummary {
    let sites: Vec<_> = status
        .is_object()
        .then(|| site("n", &json!({}), status))
        .into_iter()
        .collect();
    summarize(&[usage(changes)], &[], &sites, NOW)
        .sites
        .remove(0)
}

#[test]
fn each_crawl_has_a_state_and_a_sentence_with_its_remedy() {
    let failure = |field: &str, block: Option<&str>, seconds_since_page: u32| {
        let failure = json!({"host": "www.example.com", "answer": "no\u{1b}", "block": block});
        json!({field: failure, "secondsSincePage": seconds_since_page})
    };
    let limited = |limit: &str, mut activity: Value| {
        activity["limitedBy"] = json!(limit);
        activity["limits"] = json!({"sitePerExit": 0.333, "siteTotal": 0.333});
        activity
    };
    let per_exit = |activity| limited("SitePerExit", activity);
    // The site refuses pool eu, which leases test again from this time on.
    let closed = |next_trial| {
        let pool = json!({"namespace": "fleet", "name": "eu", "cause": "Banned", "nextTrialTime": next_trial});
        json!({"closedPools": [pool]})
    };
    let refusing =
        json!({"hosts": [{"name": "example.com", "refusesAllExitsSince": "1970-01-01T00:00:00Z"}]});
    let waits = |reason| json!({"leases": 0, "waitReason": reason});
    // No page has come for five minutes, and this was the host's last answer.
    let ended_on = |answer| {
        let failure = json!({"host": "example.com", "answer": answer});
        json!({"hostFailure": failure, "secondsSincePage": 300, "pagesPerSecond": 0})
    };
    // The crawl has got only block pages so far.
    let blocked = |banned_proxies: i32, leases: i32| {
        json!({"refusedWith": ["aws-waf"], "pagesPerSecond": 0, "refusalsPerSecond": 0.1,
            "secondsSincePage": null, "bannedProxies": banned_proxies, "leases": leases})
    };
    let none = &Value::Null;
    // Each row has the changes of the activity, the status of the ProxySite, the expected state,
    // and words of the expected verdict.
    #[rustfmt::skip]
    let cases = [
        (json!({}), none, State::Healthy, "is healthy, so there is nothing to do"),
        (json!({"secondsSincePage": 25}), none, State::Healthy, "no page for 25 seconds"),
        (per_exit(json!({})), none, State::AtSiteLimit, "each proxy to 0.33 requests a second, so only more proxies"),
        // 20 proxies would allow 6.7 requests a second, and the crawl uses only two of them.
        (per_exit(json!({"leases": 2, "pagesPerSecond": 0.6})), none, State::AtSiteLimit, "leaves proxies unused"),
        (per_exit(json!({"secondsSincePage": null})), none, State::Starting, "no page yet"),
        (limited("SiteTotal", json!({})), none, State::AtSiteLimit, "all proxies together to 0.33 requests a second, so more proxies would not"),
        // A reported failure decides the state once no page has come for 15 seconds.
        (failure("hostFailure", Some("aws-waf"), 60), none, State::BlockPages, "(aws-waf): only a browser can help"),
        (failure("hostFailure", Some("new"), 60), none, State::BlockPages, "a block page (new): this plugin does not know"),
        (failure("hostFailure", None, 60), none, State::HostDown, r#"from www.example.com ("no\u{1b}")"#),
        (failure("proxyFailure", None, 60), none, State::ProxiesFail, "check your balance"),
        // Only a status below 500 that the site itself has sent is a refusal.
        (ended_on("status 403"), none, State::RefusesAll, "status 403"),
        (ended_on("the site answers 429"), none, State::RefusesAll, "answers 429"),
        (ended_on("status 503"), none, State::HostDown, "status 503"),
        (ended_on("the proxy answered 403"), none, State::HostDown, "answered 403"),
        // Block pages decide the state once three proxies have got one, or the crawl has ended.
        (blocked(1, 1), none, State::Starting, "no page yet"),
        (blocked(3, 1), none, State::BlockPages, "only a browser"),
        (blocked(1, 0), none, State::BlockPages, "only a browser"),
        // Other hosts or other proxies still serve pages.
        (failure("hostFailure", None, 1), none, State::Healthy, "healthy"),
        (failure("proxyFailure", None, 1), none, State::Healthy, "healthy"),
        (json!({"refusedWith": ["aws-waf"], "pagesPerSecond": 0}), none, State::Idle, "in the last minute"),
        // No lease has a proxy, so the reason for which they wait decides.
        (waits("Unhealthy"), none, State::ProxiesFail, "No proxy for example.com is healthy"),
        (per_exit(waits("BudgetSpent")), none, State::BudgetSpent, "midnight"),
        (waits("AtTargetCapacity"), none, State::NoProxy, "add proxies, or wait"),
        (waits("Cordoned"), none, State::NoProxy, "(cordoned): run kubectl px uncordon"),
        (json!({"refusedWith": ["403"]}), &refusing, State::RefusesAll, "refuses every exit (403)"),
        (per_exit(json!({"bannedProxies": 13, "refusedWith": ["403"]})), none, State::MostlyBanned, "13 of 20 proxies (403)"),
        (json!({"bannedProxies": 13, "refusedWith": ["aws-waf"]}), none, State::MostlyBanned, "(aws-waf): only a browser"),
        // The trial of the closed pool is ten minutes ahead, and then due now.
        (json!({}), &closed("1970-01-01T00:10:00Z"), State::OnFallback, "uses a fallback pool"),
        (json!({}), &closed("1970-01-01T00:00:00Z"), State::OnFallback, "testing again"),
        // Errors or refusals are many above 25% of the requests. The crawl has 6.5 pages a second.
        (json!({"errorsPerSecond": 6.5}), none, State::ManyErrors, "50% of the requests"),
        (json!({"refusalsPerSecond": 6.5, "refusedWith": ["403"]}), none, State::ManyRefusals, "50% of the requests (403)"),
        (limited("Ceiling", json!({"refusalsPerSecond": 6.5})), none, State::ManyRefusals, "50% of the requests"),
        (json!({"refusalsPerSecond": 1, "errorsPerSecond": 2}), none, State::Healthy, "healthy"),
        // A ban or a large share of few requests is no reason to say that there is nothing to do.
        (json!({"bannedProxies": 1}), none, State::Healthy, "has banned 1 of 20 proxies"),
        (json!({"pagesPerSecond": 0.02, "refusalsPerSecond": 0.02}), none, State::Healthy, "refused some of the few"),
        // Three errors in a minute count only if no page comes at all.
        (json!({"pagesPerSecond": 0.05, "errorsPerSecond": 0.05}), none, State::Healthy, "healthy"),
        (json!({"pagesPerSecond": 0, "errorsPerSecond": 0.05}), none, State::ManyErrors, "100% of the requests"),
        // Error pages and tunnels are among the 6.5 pages, and decide the state above half of them.
        (per_exit(json!({"errorPagesPerSecond": 6.5, "errorStatuses": ["401"]})), none, State::Mostly4xx, "(401), so check your URLs"),
        (json!({"errorPagesPerSecond": 2.6, "errorStatuses": ["418"]}), none, State::Healthy, "40% of the pages of example.com have an error status (418)"),
        (json!({"tunnelsPerSecond": 6.5}), none, State::OnlyTunnels, "nobody sees"),
    ];
    for (activity, status, state, words) in cases {
        let found = summary(&activity, status);
        assert_eq!(found.state, state, "{activity}: {found:?}");
        assert!(found.verdict.contains(words), "{activity}: {found:?}");
        // The doctor is suggested only if leases wait, because it sees no failure before that.
        if state == State::ProxiesFail {
            assert_eq!(found.command.is_some(), activity["waitReason"].is_string());
        }
        // A verdict is a single sentence.
        assert!(!found.verdict.contains(". "), "{}", found.verdict);
        // A dead host tells nothing about the proxies.
        assert_eq!(found.exits.is_none(), state == State::HostDown);
        if let Some(exits) = found.exits {
            assert_eq!(exits.working == 0, state.gets_no_page());
        }
        let says_closed = found.facts.concat().contains("is closed");
        assert_eq!(says_closed, words == "uses a fallback pool", "{found:?}");
    }
}

#[test]
fn the_thresholds_are_those_of_the_crawlers_logs() {
    // Each shared case has the requests of one minute, and the state that a crawler's log gives
    // them. Here they become the activity that the server would have, which must give the same
    // state.
    let shared = include_str!("../../../../testing/health-cases.json");
    let shared: Value = serde_json::from_str(shared).unwrap();
    let cases = shared["cases"].as_array().unwrap().iter();
    for case in cases.filter(|case| case["onlyInLogs"] != true) {
        let number = |name: &str| u32::try_from(case[name].as_u64().unwrap_or(0)).unwrap();
        let rate = |name| f64::from(number(name)) / 60.0;
        let failure =
            (number("downFor") > 0).then(|| json!({"host": "example.com", "answer": "timeout"}));
        let activity = json!({"pagesPerSecond": rate("pages"), "errorPagesPerSecond": rate("errorPages"),
            "refusalsPerSecond": rate("refusals") + rate("banned"), "errorsPerSecond": rate("errors"),
            "proxies": number("working") + number("banned"), "bannedProxies": number("banned"),
            "hostFailure": failure, "secondsSincePage": number("downFor") + state::REPORT_SECONDS,
            "limitedBy": (number("heldBack") > 0).then_some("SitePerExit")});
        assert_eq!(
            json!(summary(&activity, &Value::Null).state),
            case["state"],
            "{case}"
        );
    }
}

#[test]
fn the_ceiling_of_the_owner_applies_and_its_requests_count_once() {
    let status = json!({"limitedBy": "Ceiling", "leases": 20, "requestsPerSecond": 7});
    let sites = [site(
        "fleet",
        &json!({"maxRequestsPerSecond": 7.5}),
        &status,
    )];
    let all = summarize(
        &[usage(
            &json!({"refusalsPerSecond": 0.5, "limitedBy": "Ceiling", "limits": {"ceiling": 7.5, "sitePerExit": 4.4}}),
        )],
        &[],
        &sites,
        NOW,
    );
    let [only] = all.sites.as_slice() else {
        panic!("{all:?}");
    };
    assert_eq!(only.state, State::AtCeiling);
    assert_eq!(only.limit.as_deref(), Some("7.5/s in total"));
    assert_eq!(only.cost_today, Some(0.5));
    // 0.5 of 7 requests a second are refused. The usage has a second row without a site, which also
    // costs 0.5.
    assert_eq!(
        json!(all.total),
        json!({"pagesPerSecond": 6.5, "refusedPercent": 7.14, "costToday": 1.0})
    );
}

#[test]
fn an_owner_that_has_crawled_earlier_today_does_not_count_its_tenants_again() {
    // Namespace n crawls through a pool of fleet, whose ProxySite counts those requests too. Fleet
    // has a summary only because of its earlier cost, so it is idle and adds no speed.
    let mut earlier = usage(&Value::Null);
    earlier.metadata.namespace = Some("fleet".to_owned());
    let status = earlier.status.as_mut().unwrap();
    status.activity = Some(Vec::new());
    status.rows[0].namespace = "fleet".to_owned();
    let status = json!({"limitedBy": "SiteTotal", "leases": 20, "requestsPerSecond": 7});
    let sites = [site("fleet", &json!({}), &status)];
    let tenant = usage(&json!({"limitedBy": "SiteTotal"}));
    let all = summarize(&[tenant, earlier], &[], &sites, NOW);
    let states: Vec<_> = all.sites.iter().map(|summary| summary.state).collect();
    assert_eq!(states, [State::AtSiteLimit, State::Idle]);
    assert_eq!(all.total.pages_per_second, Some(6.5));
}

#[test]
fn a_blocked_site_is_a_warning_only_while_a_lease_wants_it() {
    let sites = [site("n", &json!({"blocked": true}), &json!({}))];
    let waiting = [usage(&json!({"leases": 0, "waitReason": "SiteBlocked"}))];
    for (leased, level) in [(&waiting[..], Severity::Warn), (&[], Severity::Idle)] {
        let found = summarize(leased, &[], &sites, NOW).sites.remove(0);
        assert_eq!((found.state, found.level), (State::SiteBlocked, level));
    }
}

#[test]
fn a_limit_that_is_not_reached_is_the_one_that_the_crawl_would_reach_first() {
    // The crawl has 20 proxies.
    for (limits, expected) in [
        (
            json!({"ceiling": 50, "sitePerExit": 1}),
            "1/s for each proxy",
        ),
        (json!({"ceiling": 10, "sitePerExit": 1}), "10/s in total"),
    ] {
        let found = summary(&json!({"limits": limits}), &Value::Null);
        assert_eq!(found.limit.as_deref(), Some(expected));
    }
}

#[test]
fn the_owner_of_a_pool_sees_the_crawl_of_a_tenant_once() {
    let leased = [usage(&json!({"limitedBy": "SitePerExit"}))];
    let owned = json!({"metadata": {"namespace": "fleet"}, "spec": {"day": "1970-01-01"},
        "status": leased[0].status});
    let owned: [PoolUsage; 1] = [from_value(owned).unwrap()];
    // An administrator may read both kinds.
    for leased in [&[][..], &leased] {
        let all = summarize(leased, &owned, &[], NOW);
        let [only] = all.sites.as_slice() else {
            panic!("{all:?}");
        };
        assert_eq!((&*only.namespace, only.state), ("n", State::AtSiteLimit));
        assert_eq!(
            (only.pages_per_second, only.cost_today),
            (Some(6.5), Some(0.5))
        );
    }
}

#[test]
fn without_any_usage_the_speed_is_that_of_a_proxysite() {
    // 10 requests a second, of which 2% are refused, are 9.8 pages.
    let status = json!({"leases": 2, "requestsPerSecond": 10, "refusedPercent": 2, "successes": 9, "limitedBy": "SitePerExit"});
    let sites = [site("fleet", &json!({}), &status)];
    let limited = summarize(&[], &[], &sites, NOW).sites.remove(0);
    assert_eq!(limited.state, State::AtSiteLimit);
    assert_eq!(limited.pages_per_second, Some(9.8));
    assert_eq!(limited.exits, None);
}

#[test]
fn hosts_have_their_rates_their_last_change_and_their_outages() {
    let www = json!({"name": "www.example.com", "learnedRequestsPerSecond": 3, "learnedFor": "EachExit",
        "refusesAllExitsSince": "2026-03-02T10:15:00Z", "refusesAllExitsUntil": "2026-03-02T10:30:00Z"});
    let api = json!({"name": "api.example.com", "lastChangeTime": "2026-03-02T09:00:00Z", "lastChangeCause": "Random"});
    assert_eq!(
        summary(&json!({}), &json!({"hosts": [www, api]})).facts,
        [
            "The learned rate of www.example.com is 3 requests a second for each exit.",
            "Since 2026-03-02T10:15:00Z, www.example.com refuses every exit, and has asked for no requests until 2026-03-02T10:30:00Z.",
            "The learned rate of api.example.com is unlimited. It last changed at 2026-03-02T09:00:00Z, because a lower rate did not prevent the refusals.",
        ]
    );
}

#[test]
fn unpaced_leases_are_a_problem_only_under_a_ceiling() {
    let ceiling = json!({"maxRequestsPerSecondPerExit": 2});
    let unpaced = json!({"leases": 3, "unpacedLeases": 1});
    assert_eq!(escaped_ceiling(&site("a", &json!({}), &unpaced)), None);
    assert_eq!(escaped_ceiling(&site("a", &ceiling, &json!({}))), None);
    let finding = escaped_ceiling(&site("a", &ceiling, &unpaced)).unwrap();
    assert_eq!(
        finding.message,
        "a/example.com has a ceiling, but 1 lease keeps no pace, so no rate and no ceiling binds it"
    );
}
