//! Tests of the JSON that the dashboard builds for its page. Each test changes the healthy snapshot
//! of [`fleet`], and looks at the result, mostly at the cards of the problems.
//! tests/e2e/test_dashboard.py tests the page in a browser.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use runtime_kit::SteppedClock;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use super::history::History;
use super::leases;
use super::overview::{self, Overview};
use super::problems::Explained;
use super::proxies;
use super::question::Question;
use super::source::{Access, Part, Trial};
use super::trend::Trend;
use super::usage::Days;
use crate::finding::Level;
use crate::lease::label_selector::parse_selector;
use crate::why::Answer;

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

/// A resource that was read only in the namespace `fleet`.
fn only_in_fleet<K: Clone>(part: &Part<K>) -> Rc<Part<K>> {
    Rc::new(Part {
        access: Access::Read {
            time: at(10),
            only: Some("fleet".to_owned()),
        },
        objects: part.objects.clone(),
        unreadable: Vec::new(),
    })
}

fn forbidden<K>() -> Rc<Part<K>> {
    let message = String::new();
    unread(&Access::Forbidden { message })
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
    }
}

/// Today's usage of namespace fleet. Each item alters the activity of a healthy crawl of shop.example.
fn crawls(changes: impl IntoIterator<Item = Value>) -> Days {
    let activity = changes.into_iter().map(|changes| {
        let mut activity = json!({"namespace": "fleet", "site": "shop.example", "poolNamespace": "fleet", "pool": "eu", "pagesPerSecond": 9,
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

/// The JSON of the overview, without the findings and answers that take requests.
fn page(snapshot: &Snapshot) -> Value {
    Overview::new(snapshot, &[]).render(&[], "fleet")
}

#[test]
fn a_dead_operator_is_the_first_problem_and_makes_the_health_unknown() {
    use crate::finding::{Finding, Level, Topic};
    let dead = Finding::new(Level::Fail, "proxy-operator", "no leader").about(Topic::Operator, []);
    let snapshot = fleet();
    assert_eq!(page(&snapshot)["isOperatorDown"], false);
    let page = Overview::new(&snapshot, &[dead]).render(&[], "fleet");
    assert_eq!(page["isOperatorDown"], true);
    assert_eq!(page["problems"][0]["cause"], "no leader");
    assert!(
        page["notes"]
            .to_string()
            .contains("their health is unknown")
    );
}

/// The tiles of a site's exits.
fn exits(snapshot: &Snapshot, site: &str) -> Vec<Value> {
    let rows = proxies::rows(snapshot);
    rows.iter().map(|proxy| proxy.exit(site)).collect()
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
    assert_eq!(
        exits(&snapshot, "shop.example")[0]["reports"]["block"],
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
            "shop.example: most exits are in cooldown | In cooldown for shop.example: 3 of 4 exits of pool fleet/eu."
        ]
    );
    // The card stays if the crawl has another problem, or if its bans are in another pool.
    for other in [
        json!({"errorsPerSecond": 9}),
        json!({"pool": "us", "bannedProxies": 3}),
    ] {
        snapshot.today = crawls([other]);
        assert!(problems(&snapshot).concat().contains("3 of 4 exits"));
    }
    snapshot.today = crawls([json!({"bannedProxies": 3})]);
    let found = problems(&snapshot);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with("shop.example: Mostly banned"));
    snapshot.now = at(21);
    snapshot.today = crawls([]);
    assert_eq!(problems(&snapshot), NO_PROBLEMS, "one has ended");
}

/// The crawl uses the pool `us`, whose row must not stand for the bans of `eu`.
#[test]
fn the_cooldowns_of_another_pool_get_a_row_of_their_own() {
    let mut snapshot = fleet();
    snapshot.cooldowns = part([ban(1)]);
    for (pool, pools) in [("eu", json!(["eu"])), ("us", json!(["us", "eu"]))] {
        snapshot.today = crawls([json!({"pool": pool})]);
        let page = page(&snapshot);
        let rows = page["sites"].as_array().unwrap().iter();
        assert_eq!(
            rows.map(|row| row["pool"].clone()).collect::<Value>(),
            pools
        );
    }
}

/// A shared cooldown of the namespace team covers only that team's own proxies, so it does not
/// count for our pool. One that is not shared keeps the team's leases from our exits.
#[test]
fn a_proxy_shows_the_cooldowns_that_apply_to_it() {
    let mut for_all_sites = ban(3);
    for_all_sites["spec"]["target"].take();
    let mut snapshot = fleet();
    snapshot.cooldowns = part([
        ban_in(1, "team", true),
        ban_in(2, "team", false),
        for_all_sites,
    ]);
    let rows = json!(proxies::rows(&snapshot));
    assert_eq!(rows[0]["cooldowns"], json!({}));
    assert_eq!(rows[1]["cooldowns"]["shop.example"]["onlyFor"], "team");
    assert_eq!(rows[2]["cooldowns"]["(all sites)"]["until"], json!(at(23)));
    assert_eq!(
        exits(&snapshot, "a.example")[2]["cooldown"]["until"],
        json!(at(23))
    );
}

#[test]
fn leases_without_a_proxy_get_one_card_with_the_answer_of_why() {
    for (status, leases) in [
        (json!({"active": 8, "waiting": 2, "denied": 1}), "3 leases"),
        (json!({"deniedInCooldown": 2}), "2 leases"),
        (json!({"fitNoProxy": 1}), "1 lease"),
        (json!({"needOwnExit": 1}), "1 lease"),
    ] {
        let mut snapshot = fleet();
        snapshot.demands = part([demand(&status)]);
        let overview = Overview::new(&snapshot, &[]);
        let answer = Answer {
            text: String::new(),
            reasons: "A lease can get 0 of 4 proxies.\n".to_owned(),
            review: serde_json::from_value(json!({"free": 0})).unwrap(),
        };
        let explain = |question| Explained::new(question, &answer).unwrap();
        let answers: Vec<_> = overview.questions().into_iter().map(explain).collect();
        let page = overview.render(&answers, "fleet");
        let [card] = &page["problems"].as_array().unwrap()[..] else {
            panic!("{page}");
        };
        assert_eq!(
            card["title"],
            format!("No proxy of pool fleet/eu for {leases}")
        );
        assert_eq!(card["cause"], "A lease can get 0 of 4 proxies.");
    }
}

#[test]
fn a_card_names_a_denial_only_if_it_is_that_of_most_and_still_applies() {
    for (reasons, bans, cause) in [
        (json!({"InCooldown": 3}), 1, "for InCooldown"),
        (json!({"InCooldown": 3}), 0, "They wait"),
        (json!({"InCooldown": 1}), 1, "They wait"),
        (json!({"AtCapacity": 3}), 0, "They wait"),
        (json!({"Cordoned": 3}), 0, "They wait"),
        (
            json!({"InCooldown": 1, "SelectorMismatch": 2}),
            0,
            "for SelectorMismatch",
        ),
    ] {
        let mut snapshot = fleet();
        snapshot.cooldowns = part((1..=bans).map(ban));
        snapshot.demands = part([demand(&json!({"fitNoProxy": 3, "denialReasons": reasons}))]);
        let found = problems(&snapshot).concat();
        assert!(found.contains(cause), "{reasons}: {found}");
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
        ["Sites | \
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
    assert_eq!(json!(trend.sites["fleet/shop.example/fleet/eu"]), line(9.0));
    assert_eq!(json!(trend.total), line(18.0));
    // After ten minutes without a speed, the sites are forgotten.
    trend.record(&fleet().summarize(), time(700));
    assert!(trend.sites.is_empty());
}

/// The failing sites have one card, whether there is one or 500 of them. The second card is that of the banning
/// shop.
#[test]
fn a_failing_site_has_one_card_and_many_with_the_same_state_share_one() {
    let dead = |number: i32| {
        let failure = json!({"host": "a.example", "answer": "502"});
        json!({"site": format!("{number}.example"), "secondsSincePage": 60, "hostFailure": failure})
    };
    let mut snapshot = fleet();
    snapshot.cooldowns = part((1..=3).map(ban));
    let others = [
        json!({"bannedProxies": 3}),
        json!({"site": "healthy.example"}),
    ];
    for (sites, title) in [
        (1, "0.example: Host fails"),
        (500, "500 crawls: Host fails"),
    ] {
        snapshot.today = crawls((0..sites).map(dead).chain(others.clone()));
        let found = problems(&snapshot);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with(title), "{found:?}");
        assert!(found[1].starts_with("shop.example: Mostly banned"));
    }
}

#[test]
fn a_figure_says_whose_traffic_it_lacks() {
    let mut snapshot = fleet();
    let coverage = |snapshot: &Snapshot| {
        let page = page(snapshot);
        let has_gap = page["coverage"]["gap"].is_string();
        json!([
            page["coverage"]["label"],
            has_gap,
            page["pools"][0]["hasAllTraffic"]
        ])
    };
    assert_eq!(coverage(&snapshot), json!([null, false, true]));
    snapshot.today.leased = only_in_fleet(&snapshot.today.leased);
    for (owned, expected) in [
        (forbidden(), json!(["only namespace fleet", true, false])),
        (
            only_in_fleet(&part([])),
            json!(["namespace fleet and its pools", false, true]),
        ),
        (part([]), json!([null, false, true])),
    ] {
        snapshot.today.owned = Some(owned);
        assert_eq!(coverage(&snapshot), expected);
    }
    snapshot.today.leased = forbidden();
    snapshot.today.owned = Some(forbidden());
    assert_eq!(page(&snapshot)["coverage"]["isKnown"], false);
}

/// The page asks every second for ten minutes.
#[tokio::test]
async fn a_trial_runs_twice_a_minute_and_six_times_if_its_subject_keeps_changing() {
    for (does_change, expected) in [(false, 20), (true, 60)] {
        let clock = SteppedClock::new(at(0));
        let trial = Trial::new();
        let runs = Cell::new(0);
        for second in 0..600 {
            let run = async { runs.set(runs.get() + 1) };
            trial.get(&clock, does_change.then_some(second), run).await;
            clock.advance(Duration::from_secs(1));
        }
        assert_eq!(runs.get(), expected);
    }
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
    snapshot.pending = forbidden();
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
    assert!(problems(&snapshot)[0].starts_with("No proxy in namespace fleet for 2 leases"));
    let page = page(&snapshot);
    for data in [page, leases::row(&snapshot.pending.objects[0])] {
        let text = data.to_string();
        assert!(text.contains("\"www.shop.example\""), "{text}");
        assert!(!text.contains("secret"), "{text}");
    }
}

#[test]
fn a_waiting_lease_asks_with_a_selector_that_why_understands() {
    let expressions = json!([
        {"key": "tier", "operator": "NotIn", "values": ["a", "b"]},
        {"key": "old", "operator": "DoesNotExist"},
    ]);
    let selector = json!({"matchLabels": {"geo": "de"}, "matchExpressions": expressions});
    let spec = json!({"poolRef": {"name": "eu"}, "selector": selector});
    let lease = serde_json::from_value(object("a", &spec, &Value::Null)).unwrap();
    let question = json!(Question::of_lease(&lease));
    assert_eq!(question["pool"], "fleet/eu");
    let parsed = parse_selector(question["selector"].as_str().unwrap());
    assert_eq!(json!(parsed.unwrap()), selector);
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
    let row = &overview::scalers(&snapshot, &history)["scalers"][0];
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
    assert!(Question::of_query("namespace=team-1&schemes=http").is_ok());
    for namespace in ["", "a%2Fb", "..", "a%3Fb"] {
        let refused = Question::of_query(&format!("namespace={namespace}&schemes=http"));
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

#[test]
fn each_problem_that_the_doctor_finds_has_a_card_with_its_words() {
    let conditions = [
        condition("Provisioned", "True", "ProviderError"),
        condition("Healthy", "False", "ConnectionRefused"),
    ];
    let status = json!({"phase": "Unhealthy", "conditions": conditions, "probeBytes": 1_000_000});
    let spec = json!({"provider": "local"});
    let mut snapshot = fleet();
    snapshot.proxies = part([member("eu-1", &spec, &status)]);
    let spec = json!({"replicas": 1, "pricePerGB": "10", "template": {"spec": spec}});
    snapshot.pools = part([pool(&spec, &[])]);
    let mut of_doctor: Vec<_> = snapshot
        .fleet()
        .check(false)
        .into_iter()
        .filter(|finding| finding.level >= Level::Warn)
        .map(|finding| finding.message)
        .collect();
    let cause = |card: &String| card.split_once(" | ").unwrap().1.to_owned();
    let mut cards: Vec<_> = problems(&snapshot).iter().map(cause).collect();
    of_doctor.sort();
    cards.sort();
    assert_eq!(cards, of_doctor);
    // A day has 2,880 probes of 1 MB.
    for words in [
        "ProviderError",
        "ConnectionRefused",
        "2.88GB a day, which costs 28.80",
    ] {
        assert!(cards.concat().contains(words), "{cards:?}");
    }
    assert_eq!(page(&snapshot)["pools"][0]["members"]["probeCost"], 28.8);
}

/// The demand calls the dead proxy Starting, and the page corrects that to Unhealthy.
#[test]
fn a_dead_proxy_of_a_vendor_has_one_state_and_its_address() {
    let endpoint = json!({"host": "gate.example", "port": 8000});
    let spec = json!({"mode": "External", "endpoint": endpoint});
    let conditions = [
        condition("Provisioned", "True", "ExternalEndpoint"),
        condition("Healthy", "False", "ConnectionRefused"),
    ];
    let status = json!({"phase": "Unhealthy", "endpoint": endpoint, "conditions": conditions});
    let mut snapshot = fleet();
    snapshot.proxies = part([member("eu-1", &spec, &status)]);
    snapshot.demands = part([demand(&json!({"notLeasable": {"Starting": 1}}))]);
    let page = page(&snapshot);
    assert_eq!(
        page["pools"][0]["demand"]["notLeasable"],
        json!({"Unhealthy": 1})
    );
    let rows = json!(proxies::rows(&snapshot));
    assert_eq!(rows[0]["address"], "http://gate.example:8000");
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

/// The spent budget shows in the crawl, in the demand's denials, or in both. Each case gives a
/// single card, also to a user who may not ask `why`.
#[test]
fn a_spent_budget_is_one_problem_that_asks_for_no_proxies() {
    let crawl = json!({"leases": 0, "waitReason": "BudgetSpent"});
    let denials = json!({"BudgetSpent": 2});
    for (crawl, reasons) in [
        (Some(crawl.clone()), json!({})),
        (Some(crawl), denials.clone()),
        (None, denials),
    ] {
        let mut snapshot = fleet();
        snapshot.today = crawls(crawl);
        snapshot.demands = part([demand(&json!({"fitNoProxy": 2, "denialReasons": reasons}))]);
        assert_eq!(problems(&snapshot).len(), 1, "{:?}", problems(&snapshot));
        let card = page(&snapshot)["problems"][0].to_string();
        assert!(card.contains("budgetPerDay"), "{card}");
        assert!(!card.contains("proxies"), "{card}");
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
    assert_eq!(shown["total"]["costToday"], 8.0);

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
    let shown = json!(proxies::rows(&snapshot));
    assert_eq!(
        [0, 1, 2, 3].map(|index| shown[index]["machine"].clone()),
        [
            json!({"provider": "a", "zone": "first", "type": null, "spot": false}),
            json!({"provider": "b", "zone": "wanted", "type": "small", "spot": true}),
            Value::Null,
            Value::Null,
        ]
    );
}
