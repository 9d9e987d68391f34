//! Tests of the JSON that the dashboard builds for its page. Each test changes the healthy snapshot
//! of [`fleet`], and looks at the result, mostly at the cards of the problems.
//! tests/e2e/test_dashboard.py tests the page in a browser.

use std::rc::Rc;

use crawl_api::lease::denial::{LeaseDenial, Reason};
use jiff::{SignedDuration, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use super::dry_runs::DryRunResults;
use super::history::History;
use super::leases::{self, Question};
use super::overview;
use super::source::{Access, Part};
use super::trend::Trend;
use super::usage::Days;
use crate::doctor::DryRunOutcome;
use crate::finding::{Finding, Level, Scope};

const NO_PROBLEMS: [&str; 0] = [];

/// The time at this minute of the test's one hour. A snapshot is taken at minute 10.
fn at(minute: u32) -> Timestamp {
    format!("2030-01-01T00:{minute:02}:00Z").parse().unwrap()
}

/// A resource that was read, and has these objects.
fn part<K: DeserializeOwned>(objects: impl IntoIterator<Item = Value>) -> Rc<Part<K>> {
    Rc::new(Part {
        access: Access::Read {
            time: at(10),
            only: None,
        },
        objects: serde_json::from_value(objects.into_iter().collect()).unwrap(),
        unreadable: Vec::new(),
    })
}

/// A resource that could not be read, for this reason.
fn unread<K>(access: &Access) -> Rc<Part<K>> {
    Rc::new(Part {
        access: access.clone(),
        objects: Vec::new(),
        unreadable: Vec::new(),
    })
}

/// An object in the namespace `fleet`, with the label of the pool `eu`.
fn object(name: &str, spec: &Value, status: &Value) -> Value {
    let labels = json!({"crawl.example.com/pool": "eu"});
    let metadata = json!({"namespace": "fleet", "name": name, "uid": name, "labels": labels});
    json!({"metadata": metadata, "spec": spec, "status": status})
}

/// A snapshot without problems: the pool fleet/eu with the exits 192.0.2.1 to 192.0.2.4. It has no
/// Proxy and no ProxyPool, because a crawler may not read those.
fn fleet() -> Snapshot {
    let endpoint = |n| {
        let status = json!({"healthy": true, "accepting": true, "active": 0, "max": 2, "latencyBucketMilliseconds": 0,
            "observedProxyResourceVersion": "1", "exitIP": format!("192.0.2.{n}")});
        object(
            &format!("eu-{n}"),
            &json!({"proxyUID": format!("u{n}")}),
            &status,
        )
    };
    let fine = Rc::new(Finding::new(Level::Ok, "", ""));
    Snapshot {
        now: at(10),
        pools: part([]),
        proxies: part([]),
        scalers: part([]),
        rescales: part([]),
        demands: part([demand(&json!({}))]),
        endpoints: part((1..=4).map(endpoint)),
        metrics: part([]),
        cooldowns: part([]),
        sites: part([]),
        today: crawls([]),
        pending: part([]),
        api_service: Rc::clone(&fine),
        leader: fine,
        dry_runs: DryRunResults::default(),
    }
}

/// Today's usage of namespace fleet. Each item alters the activity of a healthy crawl of shop.example.
fn crawls(changes: impl IntoIterator<Item = Value>) -> Days {
    let activity = changes.into_iter().map(|changes| {
        let mut activity = json!({"site": "shop.example", "poolNamespace": "fleet", "pool": "eu", "pagesPerSecond": 9,
            "secondsSincePage": 1, "leases": 4, "proxies": 4, "workingProxies": 4});
        let changes = changes.as_object().unwrap().clone();
        activity.as_object_mut().unwrap().extend(changes);
        activity
    });
    let total = json!({"pages": 0, "refusals": 0, "errors": 0, "bytes": 0, "cost": "0"});
    let status = json!({"total": total, "rows": [], "activity": activity.collect::<Vec<_>>()});
    Days {
        leased: part([object("2030-01-01", &json!({"day": "2030-01-01"}), &status)]),
        owned: None,
    }
}

/// The LeaseDemand of pool `eu`, which has 8 free slots on 4 proxies. `changes` replace fields of
/// its status.
fn demand(changes: &Value) -> Value {
    let mut status = json!({"active": 0, "waiting": 0, "denied": 0, "deniedInCooldown": 0, "largestTargetWanted": 0,
        "largestTargetWantedWithCooldown": 0, "maxLeasesPerTarget": 1, "leasable": 4, "capacity": 8});
    let changes = changes.as_object().unwrap().clone();
    status.as_object_mut().unwrap().extend(changes);
    if status["forScaling"].is_null() {
        // More proxies would help all leases.
        status["forScaling"] = status.clone();
    }
    object("eu", &json!({"poolUID": "eu"}), &status)
}

/// A cooldown of the exit `192.0.2.{exit}` for shop.example, which ends at minute `20 + exit`.
/// `shared` is the field of its status.
fn ban_in(exit: u32, namespace: &str, shared: bool) -> Value {
    let spec = json!({"exitIP": format!("192.0.2.{exit}"), "target": "shop.example", "until": at(20 + exit)});
    let mut cooldown = object("ban", &spec, &json!({"reason": "Banned", "shared": shared}));
    cooldown["metadata"]["namespace"] = json!(namespace);
    cooldown
}

/// A cooldown in the pool's own namespace, which applies to all crawlers.
fn ban(exit: u32) -> Value {
    ban_in(exit, "fleet", true)
}

/// The JSON of the overview, without any recorded history.
fn page(snapshot: &Snapshot) -> Value {
    overview::render(snapshot, &History::default())
}

/// The cards of the page, each as `TITLE | CAUSE`.
fn problems(snapshot: &Snapshot) -> Vec<String> {
    let page = page(snapshot);
    let problems = page["problems"].as_array().unwrap().iter();
    problems
        .map(|problem| {
            ["title", "cause"]
                .map(|field| problem[field].as_str().unwrap())
                .join(" | ")
        })
        .collect()
}

/// Two of the four exits report a block page, which is shown but makes no card. A card appears once the server
/// lists the host as failing with that block.
#[test]
fn a_block_is_named_for_its_exits_and_is_a_problem_if_every_exit_gets_it() {
    let mut snapshot = fleet();
    let requests =
        json!({"ok": 0, "rateLimited": 0, "banned": 1, "refusals": 1, "errors": 0, "bytes": 0});
    let site = json!({"target": "shop.example", "requests": requests, "block": "aws-waf"});
    let status = json!({"total": requests, "sites": [site]});
    snapshot.metrics =
        part(["eu-1", "eu-2"].map(|name| object(name, &json!({"proxyUID": "u"}), &status)));
    let page = page(&snapshot);
    assert_eq!(
        page["proxies"][0]["sites"]["shop.example"]["block"],
        "aws-waf"
    );
    assert_eq!(problems(&snapshot), NO_PROBLEMS);

    let failure = json!({"host": "www.shop.example", "answer": "202", "block": "aws-waf"});
    snapshot.sites = part([object(
        "shop.example",
        &json!({}),
        &json!({"failingHosts": [failure]}),
    )]);
    let found = problems(&snapshot).concat();
    assert!(
        found.starts_with("shop.example: Block pages | www.shop.example"),
        "{found}"
    );
    assert!(found.contains("(aws-waf): only a browser"), "{found}");
}

#[test]
fn a_site_is_a_problem_when_it_bans_more_than_half_of_a_pool() {
    let mut snapshot = fleet();
    snapshot.cooldowns = part((1..=2).map(ban));
    assert_eq!(problems(&snapshot), NO_PROBLEMS);
    snapshot.cooldowns = part((1..=3).map(ban));
    assert_eq!(
        problems(&snapshot),
        [
            "shop.example bans 3 of 4 exits of pool fleet/eu | These exits are in cooldown, and the first returns in 11 min."
        ]
    );
    // The card stays if the crawl has another problem, or if its bans are in another pool.
    for other in [
        json!({"errorsPerSecond": 9}),
        json!({"pool": "us", "bannedProxies": 3}),
    ] {
        snapshot.today = crawls([other]);
        assert!(problems(&snapshot).concat().contains("bans 3 of 4 exits"));
    }
    snapshot.now = at(21);
    snapshot.today = crawls([]);
    assert_eq!(problems(&snapshot), NO_PROBLEMS, "one has ended");
}

#[test]
fn many_banning_sites_are_summed_up() {
    let bans = (0..10).flat_map(|site| {
        (1..=3).map(move |exit| {
            let mut ban = ban(exit);
            ban["spec"]["target"] = json!(format!("{site}.example"));
            ban
        })
    });
    let mut snapshot = fleet();
    snapshot.cooldowns = part(bans);
    let found = problems(&snapshot);
    // Three of the ten sites get a card each, and the other seven share one.
    assert_eq!(found.len(), 4, "{found:?}");
    assert!(found[3].contains("7 more sites"), "{found:?}");
}

/// A shared cooldown of the namespace team covers only that team's own proxies, so it does not count for our pool.
/// One that is not shared keeps the team's leases from our exits, so the card asks its question from there.
#[test]
fn cooldowns_of_another_namespace_count_only_if_they_are_for_its_leases() {
    let mut snapshot = fleet();
    snapshot.cooldowns = part((1..=3).map(|exit| ban_in(exit, "team", true)));
    assert_eq!(problems(&snapshot), NO_PROBLEMS);
    snapshot.cooldowns = part([ban(1), ban_in(2, "team", false), ban_in(3, "team", false)]);
    assert!(problems(&snapshot)[0].ends_with("only to crawlers in team."));
    let why = &page(&snapshot)["problems"][0]["why"];
    assert_eq!(why["namespace"], "team");
    assert_eq!(
        why["spec"]["poolRef"],
        json!({"name": "eu", "namespace": "fleet"})
    );
}

#[test]
fn a_shortage_names_the_limit_that_is_reached() {
    // The pool has 8 slots on 4 proxies. Each row changes its demand, and has words of the one
    // card.
    for (status, words) in [
        (
            json!({"active": 8, "waiting": 2, "denied": 1}),
            "too small: no proxy for 3 leases | Crawlers want 11 leases, and the pool has 8 slots",
        ),
        (
            json!({"active": 4, "waiting": 1, "largestTargetWanted": 5}),
            "too small: no proxy for 1 lease | Crawlers want 5 leases for one site",
        ),
        (
            json!({"active": 8, "waiting": 1, "notLeasable": {"Unhealthy": 2}}),
            "too few usable proxies: no proxy for 1 lease | Not usable: 2 Unhealthy.",
        ),
        (
            json!({"denied": 1, "denialReasons": {"AboveFairShare": 1}}),
            "is not full: no proxy for 1 lease | Recently denied: 1 AboveFairShare.",
        ),
        (
            json!({"active": 8, "waiting": 9, "notLeasable": {"Cordoned": 1}}),
            "too small: no proxy for 9 leases",
        ),
        (
            json!({"waiting": 1, "leasable": 0, "capacity": 0, "notLeasable": {"Starting": 4}}),
            "too few usable proxies",
        ),
        (
            json!({"active": 1, "waiting": 3, "largestTargetWanted": 4, "proxiesWantedWithCooldown": 7}),
            "Cooldowns in pool fleet/eu hold back 3 leases",
        ),
        (
            json!({"deniedInCooldown": 2}),
            "Cooldowns in pool fleet/eu hold back 2 leases",
        ),
        (
            json!({"waiting": 9, "largestTargetWanted": 9, "forScaling": {
                "waiting": 0, "denied": 0, "deniedInCooldown": 9, "largestTargetWanted": 0, "largestTargetWantedWithCooldown": 9,
            }}),
            "Cooldowns in pool fleet/eu hold back 9 leases",
        ),
        (
            json!({"fitNoProxy": 1}),
            "no suitable proxy for 1 lease | No proxy allows the site",
        ),
        (
            json!({"needOwnExit": 1}),
            "no suitable proxy for 1 lease | A session",
        ),
    ] {
        let mut snapshot = fleet();
        snapshot.demands = part([demand(&status)]);
        let found = problems(&snapshot);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains(words), "{found:?}");
    }
}

/// Sites that limit the rate or are blocked work as intended. Only c.example gets a card, because it has a ceiling
/// and leases that keep no pace.
#[test]
fn a_limit_is_no_problem_unless_leases_escape_a_ceiling() {
    let ceiling = json!({"maxRequestsPerSecond": 5});
    let mut snapshot = fleet();
    snapshot.demands = part([demand(&json!({"atSiteLimit": 1}))]);
    snapshot.sites = part([
        object(
            "a.example",
            &json!({}),
            &json!({"limitedBy": "SitePerExit"}),
        ),
        object("b.example", &json!({}), &json!({"limitedBy": "SiteTotal"})),
        object("closed.example", &json!({"blocked": true}), &json!({})),
        object(
            "c.example",
            &ceiling,
            &json!({"leases": 2, "unpacedLeases": 2}),
        ),
    ]);
    assert_eq!(
        problems(&snapshot),
        ["Leases escape the ceiling of c.example | \
             fleet/c.example has a ceiling, but 2 leases keep no pace, so no rate and no ceiling binds them",]
    );
}

#[test]
fn a_steady_crawl_gives_a_steady_line_that_survives_an_empty_list() {
    let time = |second| at(0) + SignedDuration::from_secs(second);
    let mut snapshot = fleet();
    let mut trend = Trend::default();
    snapshot.today = crawls([
        json!({"refusalsPerSecond": 1}),
        json!({"site": "b.example"}),
    ]);
    // The sample at second 3 is dropped, because it follows the first one too soon. Each of the two
    // sites has 9 pages a second.
    for second in [0, 3, 6, 21] {
        trend.record(&snapshot.summarize(), time(second));
    }
    let line = |successes: f64| {
        json!([0, 6, 21].map(|second| {
            json!({"time": time(second), "successes": successes, "refusals": 1.0})
        }))
    };
    trend.record(&fleet().summarize(), time(30));
    assert_eq!(json!(trend.sites["fleet/shop.example"]), line(9.0));
    assert_eq!(json!(trend.total), line(18.0));
    // After ten minutes without a speed, the sites are forgotten.
    trend.record(&fleet().summarize(), time(700));
    assert!(trend.sites.is_empty());
}

/// The failing sites have one card, whether there is one or 500 of them. The second card is that of the banning
/// shop, and the pool's cooldowns are merged into it.
#[test]
fn a_failing_site_has_one_card_and_many_with_the_same_state_share_one() {
    let dead = |number: i32| {
        let failure = json!({"host": "a.example", "answer": "502"});
        json!({"site": format!("{number}.example"), "secondsSincePage": 60, "hostFailure": failure})
    };
    let mut snapshot = fleet();
    snapshot.cooldowns = part((1..=3).map(ban));
    snapshot.demands = part([demand(&json!({"deniedInCooldown": 2}))]);
    let others = [
        json!({"bannedProxies": 3}),
        json!({"site": "healthy.example"}),
    ];
    for (sites, title) in [(1, "0.example: Host fails"), (500, "500 sites: Host fails")] {
        snapshot.today = crawls((0..sites).map(dead).chain(others.clone()));
        let found = problems(&snapshot);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with(title), "{found:?}");
        assert!(found[1].starts_with("shop.example: Mostly banned"));
        let effects = &page(&snapshot)["problems"][1]["effects"];
        assert_eq!(
            *effects,
            json!(["Cooldowns in pool fleet/eu hold back 2 leases"])
        );
    }
}

/// The dry run of the pool is denied because its proxies are unhealthy. The cards of the two sites already say so,
/// and the pool's problem is merged into one of them.
#[test]
fn each_site_of_a_failing_vendor_has_a_card_and_the_pool_has_none() {
    let failing = |site| json!({"site": site, "waitReason": "Unhealthy"});
    let mut snapshot = fleet();
    snapshot.today = crawls(["a.example", "b.example"].map(failing));
    snapshot.dry_runs.outcomes = vec![denied("eu", Reason::Unhealthy, None)];
    let found = problems(&snapshot);
    let is_of_site = |card: &String| card.contains(".example: Proxies fail");
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found.iter().all(is_of_site), "{found:?}");
}

#[test]
fn forbidden_autoscalers_are_not_taken_for_none() {
    let mut snapshot = fleet();
    snapshot.demands = part([demand(&json!({"active": 8, "waiting": 1}))]);
    assert!(problems(&snapshot)[0].ends_with("No AutoScaler scales this pool."));
    snapshot.scalers = unread(&Access::Forbidden {
        message: String::new(),
    });
    assert!(!problems(&snapshot)[0].contains("AutoScaler"));
}

/// One unavailable resource gets a card of its own. Once no resource of a server can be read, one card names that
/// server instead: first the lease API, and then the whole cluster.
#[test]
fn an_outage_is_told_once_and_names_what_is_down() {
    let down = Access::Unavailable {
        message: "503".to_owned(),
    };
    let mut snapshot = fleet();
    snapshot.metrics = unread(&down);
    assert_eq!(
        problems(&snapshot),
        ["The proxymetrics cannot be read | 503"]
    );
    snapshot.demands = unread(&down);
    snapshot.endpoints = unread(&down);
    snapshot.cooldowns = unread(&down);
    snapshot.sites = unread(&down);
    snapshot.today.leased = unread(&down);
    snapshot.pending = unread(&Access::Forbidden {
        message: String::new(),
    });
    assert_eq!(
        problems(&snapshot),
        ["The lease API is unavailable, so crawlers get no new leases | 503"]
    );
    snapshot.pools = unread(&down);
    snapshot.proxies = unread(&down);
    snapshot.scalers = unread(&down);
    snapshot.rescales = unread(&down);
    assert_eq!(problems(&snapshot), ["The cluster cannot be read | 503"]);
}

#[test]
fn leases_that_no_demand_counts_are_shown_without_the_secrets_of_their_target() {
    let spec = json!({"target": "https://me:secret@www.shop.example/a?key=secret"});
    let status = json!({"phase": "Pending", "proxyURL": "http://me:secret@192.0.2.1:3128"});
    let mut snapshot = fleet();
    snapshot.pending = part([object("a", &spec, &status), object("b", &spec, &status)]);
    assert!(problems(&snapshot)[0].starts_with("No proxy for 2 leases in namespace fleet"));
    let page = page(&snapshot);
    for data in [page, leases::row(&snapshot.pending.objects[0])] {
        let text = data.to_string();
        assert!(text.contains("\"www.shop.example\""), "{text}");
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn events_tell_the_replicas_before_the_dashboard_started() {
    let scaler = |replicas: u32| {
        let spec = json!({"targetRef": {"name": "shop"}, "minReplicas": 1, "maxReplicas": 9, "metrics": []});
        object("shop", &spec, &json!({"targetReplicas": replicas}))
    };
    let event = |uid: &str, minute: u32, from: &str, to: &str| {
        let annotations = json!({"autoscale.example.com/from-replicas": from, "autoscale.example.com/to-replicas": to,
            "autoscale.example.com/cause": "load: from 1 to 2"});
        json!({"metadata": {"annotations": annotations}, "involvedObject": {"uid": uid}, "eventTime": at(minute)})
    };
    let mut snapshot = fleet();
    let mut history = History::default();
    for (minute, replicas) in [(5, 4), (6, 4), (8, 7)] {
        snapshot.scalers = part([scaler(replicas)]);
        history.record(&snapshot.scalers.objects, at(minute));
    }
    snapshot.rescales = part([
        event("shop", 7, "4", "7"),
        event("shop", 1, "2", "4"),
        event("other", 2, "8", "9"),
    ]);
    let row = &overview::render(&snapshot, &history)["scalers"][0];
    // The event at minute 1 gives the first two samples. The others were recorded, except at minute
    // 6, when nothing had changed.
    let samples = [(1, 2), (1, 4), (5, 4), (8, 7)].map(
        |(minute, replicas)| json!({"time": at(minute), "replicas": replicas, "recommended": null}),
    );
    assert_eq!(row["samples"], json!(samples));
    assert_eq!(
        row["changes"][1],
        json!({"time": at(7), "from": 4, "to": 7, "cause": "load: from 1 to 2"})
    );
}

#[test]
fn a_namespace_cannot_change_the_path_of_the_review() {
    assert!(Question::of_query("namespace=team-1&spec=%7B%7D").is_ok());
    for namespace in ["", "a%2Fb", "..", "a%3Fb"] {
        let refused = Question::of_query(&format!("namespace={namespace}&spec=%7B%7D"));
        assert!(refused.unwrap_err().contains("not the name of a namespace"));
    }
}

fn condition(type_: &str, status: &str, reason: &str) -> Value {
    json!({"type": type_, "status": status, "reason": reason, "message": "details", "lastTransitionTime": at(0)})
}

/// The `ProxyPool` fleet/eu, whose status asks for the replicas of its spec.
fn pool(spec: &Value, conditions: &[Value]) -> Value {
    let status = json!({"desiredReplicas": spec["replicas"], "observedGeneration": 1, "conditions": conditions});
    object("eu", spec, &status)
}

/// A Proxy that belongs to the pool fleet/eu.
fn member(name: &str, spec: &Value, status: &Value) -> Value {
    let mut proxy = object(name, spec, status);
    proxy["metadata"]["ownerReferences"] = json!([{"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "name": "eu", "uid": "eu", "controller": true}]);
    proxy
}

/// The outcome of a dry run of a lease that this pool has denied. `bind_command` would create a
/// missing RoleBinding.
fn denied(pool: &str, reason: Reason, bind_command: Option<&str>) -> (Scope, DryRunOutcome) {
    let outcome = DryRunOutcome::Denied {
        denial: LeaseDenial::new([reason], None),
        message: String::new(),
        bind_command: bind_command.map(str::to_owned),
    };
    (Scope::group_of("fleet", Some(pool)), outcome)
}

/// Only eu-1 has noticed the provider's error, but that counts for all proxies of the provider. So the failed
/// probes, the missing members and the denied lease all follow from it.
#[test]
fn a_cloud_that_is_down_is_one_problem_with_its_effects() {
    let spec = json!({"provider": "local"});
    let dead = |name: &str, provisioned: &str| {
        let conditions = [
            condition("Provisioned", "True", provisioned),
            condition("Healthy", "False", "ConnectionRefused"),
            condition("Withheld", "True", "RemediationPaused"),
        ];
        let status = json!({"phase": "Unhealthy", "conditions": conditions});
        member(name, &spec, &status)
    };
    let mut snapshot = fleet();
    snapshot.endpoints = part([]);
    snapshot.proxies = part([dead("eu-1", "ProviderError"), dead("eu-2", "Created")]);
    let not_ready = [condition("Ready", "False", "MembersNotReady")];
    let spec = json!({"replicas": 2, "template": {"spec": spec}});
    snapshot.pools = part([pool(&spec, &not_ready)]);
    snapshot.demands = part([demand(
        &json!({"active": 4, "waiting": 1, "leasable": 0, "capacity": 0, "notLeasable": {"Unhealthy": 2}}),
    )]);
    snapshot.dry_runs.outcomes = vec![denied("eu", Reason::Unhealthy, None)];
    assert_eq!(
        problems(&snapshot),
        [
            "The operator cannot manage the instances of provider local | ProviderError: fleet/eu-1: details"
        ]
    );
    let problem = &page(&snapshot)["problems"][0];
    assert_eq!(problem["level"], "fail");
    for (field, words) in [
        ("remedy", "check that the cloud is up"),
        ("effects", "Proxies fail their health checks"),
        ("effects", "Crawlers get no lease from pool fleet/eu"),
    ] {
        assert!(problem[field].to_string().contains(words), "{problem}");
    }
}

/// The demand calls the dead proxy Starting, and the page corrects that to Unhealthy. The invalid line in the
/// pool's list does not explain a dead proxy, so each has its own card.
#[test]
fn a_dead_proxy_of_a_vendor_has_one_state_and_its_address_and_hides_behind_no_other_problem() {
    let endpoint = json!({"host": "gate.example", "port": 8000});
    let spec = json!({"mode": "External", "endpoint": endpoint});
    let conditions = [
        condition("Provisioned", "True", "ExternalEndpoint"),
        condition("Healthy", "False", "ConnectionRefused"),
    ];
    let status = json!({"phase": "Unhealthy", "endpoint": endpoint, "conditions": conditions});
    let mut snapshot = fleet();
    snapshot.proxies = part([member("eu-1", &spec, &status)]);
    let bad_line = [condition("ListValid", "False", "InvalidLines")];
    let spec = json!({"replicas": 4, "template": {"spec": spec}});
    snapshot.pools = part([pool(&spec, &bad_line)]);
    snapshot.demands = part([demand(&json!({"notLeasable": {"Starting": 1}}))]);
    let page = page(&snapshot);
    assert_eq!(
        page["pools"][0]["demand"]["notLeasable"],
        json!({"Unhealthy": 1})
    );
    assert_eq!(page["proxies"][0]["address"], "http://gate.example:8000");
    let problems = page["problems"].as_array().unwrap();
    assert_eq!(problems.len(), 2, "{problems:?}");
    let remedy = &problems[0]["remedy"];
    let advice = remedy["advice"].to_string();
    assert!(advice.contains("gate.example:8000"), "{advice}");
    assert_eq!(remedy["command"], "kubectl px doctor eu-1 -n fleet");
}

#[test]
fn pools_that_one_command_mends_are_one_problem() {
    let command = Some("kubectl create x");
    let mut snapshot = fleet();
    let outcomes = ["eu", "us"].map(|pool| denied(pool, Reason::CredentialsUnavailable, command));
    snapshot.dry_runs.outcomes = outcomes.into();
    assert_eq!(problems(&snapshot).len(), 1);
    let page = page(&snapshot);
    let effects = &page["problems"][0]["effects"];
    assert_eq!(
        *effects,
        json!(["Crawlers get no lease from pool fleet/us"])
    );
    assert_eq!(page["pools"][0]["grants"], false);
}

/// The crawl counts as ended when the site has no leases and the pool's next trial, at minute 15, is overdue.
#[test]
fn a_closed_pool_has_a_card_until_its_crawl_has_ended() {
    // A pool is closed for a site that refuses it, so that leases go to its fallback pool.
    let closed =
        json!({"namespace": "shared", "name": "eu", "cause": "Banned", "nextTrialTime": at(15)});
    let site = |leases: i32| {
        object(
            "a.example",
            &json!({}),
            &json!({"leases": leases, "closedPools": [closed]}),
        )
    };
    let mut snapshot = fleet();
    snapshot.sites = part([site(0)]);
    let found = problems(&snapshot).concat();
    let start = "a.example: On a fallback pool | a.example refuses pool shared/eu";
    assert!(found.starts_with(start), "{found}");
    snapshot.now = at(16);
    assert_eq!(problems(&snapshot), NO_PROBLEMS);
    snapshot.sites = part([site(1)]);
    assert_eq!(problems(&snapshot).len(), 1);
}

/// The spent budget shows in the dry run, in the demand's denials, or in both. Each case gives the same single
/// card.
#[test]
fn a_spent_budget_is_one_problem_that_asks_for_no_proxies() {
    let dry_run = vec![denied("eu", Reason::BudgetSpent, None)];
    let denials = json!({"BudgetSpent": 2});
    for (outcomes, reasons) in [
        (dry_run.clone(), json!({})),
        (dry_run, denials.clone()),
        (Vec::new(), denials),
    ] {
        let mut snapshot = fleet();
        snapshot.dry_runs.outcomes = outcomes;
        snapshot.demands = part([demand(&json!({"fitNoProxy": 2, "denialReasons": reasons}))]);
        let found = problems(&snapshot);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            found[0].starts_with("The daily budget of pool fleet/eu"),
            "{found:?}"
        );
        let remedy = page(&snapshot)["problems"][0]["remedy"].to_string();
        assert!(remedy.contains("raise budgetPerDay"), "{remedy}");
        assert!(!remedy.contains("proxies"), "{remedy}");
    }
}

/// Two leases wait for a full pool. That is a shortage only if one of them is not spare, which means that its
/// crawler has no other exit.
#[test]
fn spare_leases_of_crawlers_that_have_exits_are_no_problem() {
    let mut snapshot = fleet();
    for (spare, cards) in [(2, 0), (1, 1)] {
        snapshot.demands = part([demand(&json!({"active": 8, "waiting": 2, "spare": spare}))]);
        assert_eq!(problems(&snapshot).len(), cards);
    }
}

#[test]
fn the_reserve_of_a_shared_pool_is_named_and_the_remedy_allows_for_it() {
    let template = json!({"spec": {"provider": "local", "maxLeases": 2}});
    let spec =
        json!({"replicas": 1, "allowedNamespaces": {"names": ["team"]}, "template": template});
    let mut snapshot = fleet();
    snapshot.pools = part([pool(&spec, &[])]);
    // One lease is active, and a member has 2 slots. With the reserve, 2, 5 and 6 wanted leases
    // need 3, 6 and 7 slots.
    for (waiting, replicas) in [(1, 2), (4, 3), (5, 4)] {
        let status = json!({"active": 1, "waiting": waiting, "leasable": 1, "capacity": 2});
        snapshot.demands = part([demand(&status)]);
        assert!(problems(&snapshot)[0].contains("1 free slot is kept for other namespaces"));
        let page = page(&snapshot);
        assert_eq!(page["pools"][0]["reserved"], 1);
        assert_eq!(
            page["problems"][0]["remedy"],
            json!({"advice": "Add proxies", "command": format!("kubectl scale proxypool eu -n fleet --replicas {replicas}")})
        );
    }
}

#[test]
fn a_pool_has_the_cost_of_its_machines_beside_that_of_its_traffic() {
    let mut snapshot = fleet();
    let spec = json!({"placements": [{"pricePerHour": "1.25"}], "template": {"spec": {"provider": "local"}}});
    snapshot.pools = part([object("eu", &spec, &json!({"pricePerHour": "2.5"}))]);
    let total = json!({"pages": 1, "refusals": 0, "errors": 0, "bytes": 1, "cost": "2"});
    // Each of the four rows costs 2, and two of them belong to the pool. Its machines cost 2.5 an
    // hour, which is 60 a day.
    let rows = [("fleet", "eu"), ("fleet", "eu"), ("fleet", "us"), ("other", "eu")]
        .map(|(owner, pool)| json!({"namespace": "fleet", "poolNamespace": owner, "pool": pool, "total": total}));
    let day = "2030-01-01";
    let status = json!({"total": total, "rows": rows});
    snapshot.today.leased = part([object(day, &json!({"day": day}), &status)]);
    let shown = page(&snapshot);
    assert_eq!(
        shown["pools"][0]["members"]["machineCost"],
        json!({"perDay": 60.0, "isPartial": false})
    );
    assert_eq!(shown["pools"][0]["trafficCostToday"], 4.0);
    assert_eq!(shown["summary"]["total"]["costToday"], 8.0);

    snapshot.pools = part([]);
    assert_eq!(page(&snapshot)["pools"][0]["trafficCostToday"], 4.0);
}

#[test]
fn a_machine_has_the_zone_of_its_instance_or_else_the_requested_one() {
    let placement = json!({"zone": "wanted", "machineType": "small", "spot": true});
    let external = json!({"mode": "External", "endpoint": {"host": "proxy.example", "port": 1}});
    let mut snapshot = fleet();
    snapshot.proxies = part([
        member("eu-1", &json!({"provider": "a"}), &json!({"zone": "first"})),
        member(
            "eu-2",
            &json!({"provider": "b", "placement": placement}),
            &json!({}),
        ),
        member("eu-3", &external, &json!({})),
    ]);
    let shown = page(&snapshot);
    assert_eq!(
        [0, 1, 2, 3].map(|index| shown["proxies"][index]["machine"].clone()),
        [
            json!({"provider": "a", "zone": "first", "type": null, "spot": false}),
            json!({"provider": "b", "zone": "wanted", "type": "small", "spot": true}),
            Value::Null,
            Value::Null,
        ]
    );
}

#[test]
fn a_ban_and_the_leases_that_wait_for_its_end_are_one_problem_with_one_time() {
    let mut snapshot = fleet();
    snapshot.cooldowns = part((1..=3).map(ban));
    snapshot.demands = part([demand(&json!({"deniedInCooldown": 2}))]);
    snapshot.now = at(21) - SignedDuration::from_secs(130);
    let found = problems(&snapshot);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].ends_with("returns in 2 min."), "{found:?}");
    let cell = &page(&snapshot)["proxies"][0]["sites"]["shop.example"];
    assert_eq!(cell["cooldown"]["left"], "2 min");
}
