//! Tests what a report does to its lease, its exit and its sticky session. The cases are the rows of the table in
//! `report_decisions.txt`, whose head explains their words.
//!
//! Each case has a pool, a site and a lease of its own. It sends one report, and then looks at what later leases would get.
//! The cases in one paragraph of the table share a server, because starting one takes much longer than a case.
//! A *binding* is one grant of a proxy to a lease, and an *offer* asks to exchange the exit for another.

use std::time::Duration;

use crawl_api::proxy::ExitMode;
use crawl_api::usage::day_of;
use lease_apiserver::allocator::cooldowns::CooldownKey;
use lease_apiserver::allocator::pool_info::PoolKey;
use runtime_kit::Clock;
use serde_json::{Value, json};

use super::Server;
use super::fallback::add_pool;
use super::sites::CRAWLER;
use crate::lease;

const TABLE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/integration/in_process/report_decisions.txt"
);
const COOLDOWNS: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/owner/proxycooldowns";
const USAGES: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers/proxyusages";
/// A time after which the cooldown of a first ban has ended. The server then still remembers the
/// session, and that the exit was bad.
const AFTER_COOLDOWNS: Duration = Duration::from_mins(25);
const SESSION_TTL: Duration = Duration::from_mins(30);

/// The left half of a row. The head of the table explains the words.
#[derive(Clone, Copy, Debug)]
struct Case<'a> {
    /// The name of the case's pool and lease.
    name: &'a str,
    /// The kind of lease: `plain`, `session`, `new-crawl` or `crawl`.
    lease: &'a str,
    /// The kind of proxy: `fixed`, `gateway` or `gateway+fallback`.
    proxy: &'a str,
    /// What has happened before the report. [`send_report`] explains each state.
    state: &'a str,
    /// The name of a report in [`report_named`].
    report: &'a str,
    /// The value of the report's `spec.then`, or `-`.
    then: &'a str,
    /// What the report names: `nothing`, its `binding`, or also its `sender`.
    names: &'a str,
}

impl Case<'_> {
    fn site(self) -> String {
        format!("{}.example", self.name)
    }

    /// The spec of a lease for the case's pool and site, without a session or a crawl.
    fn plain_spec(self) -> Value {
        let pool = json!({"namespace": "owner", "name": self.name});
        json!({"poolRef": pool, "target": self.site(), "ttlSeconds": 3600, "waitSeconds": 60})
    }

    fn proxies(self) -> u32 {
        // With a single proxy, a lease that has given it up must wait.
        if self.state == "waiting" { 1 } else { 3 }
    }

    fn lease_spec(self) -> Value {
        let mut spec = self.plain_spec();
        spec["keepsPace"] = true.into();
        match self.lease {
            "plain" => {},
            "session" => {
                spec["session"] = "me".into();
                spec["sessionTTLSeconds"] = SESSION_TTL.as_secs().into();
            },
            "new-crawl" | "crawl" => spec["crawl"] = json!({"id": self.name}),
            other => panic!("unknown lease {other}"),
        }
        spec
    }

    /// The report of this case. `granted` is the status with which the lease was created.
    fn report_spec(self, granted: &Value) -> Value {
        let mut spec = report_named(self.report);
        if self.report == "failure" {
            spec["failure"]["host"] = self.site().into();
        }
        if self.then != "-" {
            spec["then"] = self.then.into();
        }
        if self.names != "nothing" {
            spec["binding"] = binding_of(granted);
        }
        if self.state == "unknown" {
            spec["binding"]["token"] = 999.into();
        }
        if self.names == "sender" {
            spec["sender"] = json!({"id": "me", "sequence": 1});
        }
        spec
    }
}

fn binding_of(status: &Value) -> Value {
    json!({"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]})
}

fn report_named(name: &str) -> Value {
    match name {
        "ok" => json!({"result": "OK"}),
        "counts" => json!({"result": "OK", "pace": {}}),
        "fell-back" => json!({"result": "OK", "fallbackWorked": true}),
        "failure" => json!({"result": "OK", "failure": {"owner": "Proxy"}}),
        "offer" => json!({"result": "OK", "rotation": {}}),
        "error" => json!({"result": "Error"}),
        "429" => json!({"result": "RateLimited", "httpStatus": 429}),
        "block" => json!({"result": "RateLimited", "block": "aws-waf"}),
        "ban" => json!({"result": "Banned"}),
        "paced-429" => json!({
            "result": "RateLimited", "httpStatus": 429, "retryAfterSeconds": 60,
            "pace": {"mayMove": true},
        }),
        "paced-403" => json!({
            "result": "RateLimited", "httpStatus": 403, "retryAfterSeconds": 60,
            "pace": {"mayMove": true, "evidence": {"unexplained": true}},
        }),
        "long-429" => json!({
            "result": "RateLimited", "httpStatus": 429, "retryAfterSeconds": 600,
            "pace": {"mayMove": true},
        }),
        other => panic!("unknown report {other}"),
    }
}

/// Adds the pool of a case. The names of its proxies end in numbers. Proxy 0 has the lowest latency, so a lease gets it
/// unless something speaks against it.
fn add_proxies(server: &Server, case: Case<'_>) {
    let mut pool = json!({});
    if case.proxy == "gateway+fallback" {
        let spare = format!("spare-{}", case.name);
        add_pool(server, &spare, 1, json!({}));
        pool["fallbackPools"] = json!([spare]);
    }
    add_pool(server, case.name, 0, pool);
    for number in 0..case.proxies() {
        let mut proxy = Server::proxy_info(&format!("{}-{number}", case.name), 9);
        proxy.namespace = "owner".into();
        proxy.pool = Some(PoolKey {
            namespace: "owner".into(),
            name: case.name.into(),
        });
        proxy.latency_bucket = number + 1;
        if case.proxy != "fixed" {
            proxy.exit_mode = ExitMode::Session;
        }
        server.context.allocator.observe_proxy(proxy);
    }
}

/// The status of the lease once it waits no longer. It is null if the lease was deleted.
async fn settled_status(server: &Server, case: Case<'_>) -> Value {
    let settled = async || {
        let status = server.get(case.name).await.unwrap_or_default()["status"].clone();
        (status["phase"] != "Pending").then_some(status)
    };
    server.until("the lease to get a proxy", settled).await
}

/// Brings the lease into the state of the case, sends the report, and returns the response.
async fn send_report(server: &Server, case: Case<'_>, granted: &Value) -> (u16, Value) {
    let spec = case.report_spec(granted);
    let send_before = async |earlier: Value| drop(server.report_status(case.name, &earlier).await);
    if case.lease == "crawl" {
        send_before(report_named("ok")).await;
    }
    match case.state {
        // Nothing has happened. For `unknown`, `report_spec` has put a token into the report that never existed.
        "bound" | "unknown" => {},
        "dry-run" => {
            let name = format!("{}?dryRun=All", case.name);
            return server.report(&CRAWLER, &name, &spec).await;
        },
        // The holder loses its permission for the pool.
        "suspended" => server.deny("lease"),
        // In these four states, the binding that the report names has ended.
        "exchanged" => send_before(report_named("offer")).await,
        "waiting" => send_before(json!({"result": "Error", "then": "Replace"})).await,
        "ended" => send_before(json!({"result": "OK", "then": "Release"})).await,
        "deleted" => assert_eq!(server.delete(&CRAWLER, case.name).await.0, 200),
        // The same report has been sent and answered before.
        "repeated" | "repeated+suspended" => {
            send_before(spec.clone()).await;
            settled_status(server, case).await;
            if case.state == "repeated+suspended" {
                server.deny("lease");
                // The server relies on a permission for ten seconds.
                server.clock.advance(Duration::from_secs(11));
            }
        },
        // A later report of the same sender has arrived first.
        "overtaken" => {
            let mut later = report_named("counts");
            later["binding"] = binding_of(granted);
            later["sender"] = json!({"id": "me", "sequence": 2});
            send_before(later).await;
        },
        // The report and its repeat arrive together.
        "concurrent" => {
            let send = || server.report(&CRAWLER, case.name, &spec);
            let (_original, repeat) = tokio::join!(send(), send());
            return repeat;
        },
        other => panic!("unknown state {other}"),
    }
    server.report(&CRAWLER, case.name, &spec).await
}

/// The table's words for a response: the code of an error, or else the lease's phase, the outcome
/// of an offer, and `uncounted` if the server has not counted the report.
fn describe_response(code: u16, body: &Value) -> String {
    if code >= 300 {
        return code.to_string();
    }
    let status = &body["status"];
    let mut words = vec![status["phase"].as_str().unwrap_or("no-phase")];
    words.extend(status["rotation"]["outcome"].as_str());
    if status["counted"] != true {
        words.push("uncounted");
    }
    words.join(" ")
}

fn proxy_number(status: &Value) -> &str {
    let name = status["proxy"]["name"].as_str().unwrap();
    name.rsplit('-').next().unwrap()
}

/// The table's words for a lease: its proxy, its phase if it has none, or `-` if it was deleted.
fn describe_lease(status: &Value) -> String {
    match status["phase"].as_str() {
        Some("Bound") => format!("proxy {}", proxy_number(status)),
        Some(phase) => phase.to_owned(),
        None => "-".to_owned(),
    }
}

/// The words for what has happened to proxy 0 right after the report. It is `avoided` if the lease keeps away from it for a
/// few seconds, and `failing` if the site's activity does not count it as working.
async fn marks_of_exit(server: &Server, site: &str, lease_uid: &str) -> Vec<&'static str> {
    let mut marks = Vec::new();
    let avoidance = CooldownKey {
        namespace: "crawlers".into(),
        name: format!("replaced/{lease_uid}").into(),
    };
    if server.context.allocator.cooldown(&avoidance).is_some() {
        marks.push("avoided");
    }
    let today = format!("{USAGES}/{}", day_of(server.clock.now()));
    let usage = server.read(&today).await.unwrap_or_default();
    let sites = usage["status"]["activity"].as_array();
    let is_failing = sites.into_iter().flatten().any(|activity| {
        activity["site"] == site && activity["workingProxies"] != activity["proxies"]
    });
    if is_failing {
        marks.push("failing");
    }
    marks
}

/// The status that a new lease would get.
async fn next_grant(server: &Server, spec: &Value) -> Value {
    let (code, made) = server
        .create_at(&CRAWLER, &lease("next", spec), "?dryRun=All")
        .await;
    assert_eq!(code, 201, "{made}");
    made["status"].clone()
}

/// The word for what the next lease of the session gets: the same exit, another address at the same gateway, or another
/// proxy.
async fn describe_session(server: &Server, case: Case<'_>, granted: &Value) -> String {
    if case.lease != "session" {
        return "-".to_owned();
    }
    let next = next_grant(server, &case.lease_spec()).await;
    if next["proxy"] != granted["proxy"] {
        return "moves".to_owned();
    }
    let number = |status: &Value| status["vendorSession"].as_i64().unwrap_or_default();
    match number(&next) - number(granted) {
        0 => "stays".to_owned(),
        changes => format!("address+{changes}"),
    }
}

/// Runs a case, and returns its result in the form of the right half of its row, without padding.
async fn run(server: &Server, case: Case<'_>) -> String {
    // An earlier case on this server may have denied a permission.
    server.allow_all();
    add_proxies(server, case);
    let (code, made) = server
        .create(&CRAWLER, &lease(case.name, &case.lease_spec()))
        .await;
    assert_eq!(code, 201, "{made}");
    let granted = &made["status"];
    assert_eq!(proxy_number(granted), "0", "{case:?}");

    // Send the report, and note its immediate effects.
    let (code, body) = send_report(server, case, granted).await;
    let response = describe_response(code, &body);
    // This lease has given up the only proxy, so it would never stop waiting.
    let status = if case.state == "waiting" {
        server.get(case.name).await.unwrap()["status"].clone()
    } else {
        settled_status(server, case).await
    };
    let lease_uid = made["metadata"]["uid"].as_str().unwrap();
    let mut marks = marks_of_exit(server, &case.site(), lease_uid).await;

    // Find out what the session's next lease gets once the cooldowns have ended.
    server.delete(&CRAWLER, case.name).await;
    server.clock.advance(AFTER_COOLDOWNS);
    let have_ended = async || (server.read(COOLDOWNS).await?["items"] == json!([])).then_some(());
    server.until("the end of the cooldowns", have_ended).await;
    let session = describe_session(server, case, granted).await;

    // The exit is marked `last` if a new lease prefers another one. Leases also avoid the exit of a
    // session, so the session has to end first.
    server.clock.advance(SESSION_TTL);
    // This call makes the allocator forget the expired session now, without waiting for the controller.
    drop(server.context.allocator.take_session_writes());
    if next_grant(server, &case.plain_spec()).await["proxy"] != granted["proxy"] {
        marks.push("last");
    }
    if marks.is_empty() {
        marks.push("-");
    }
    [response, describe_lease(&status), marks.join(" "), session].join(" | ")
}

/// Runs the rows of one paragraph, and describes each case that has another result than its row.
async fn run_rows(rows: &[&str]) -> Vec<String> {
    let server = Server::start().await;
    let mut differences = Vec::new();
    for (number, row) in rows.iter().enumerate() {
        let (given, expected) = row.split_once("=>").unwrap();
        let expected = expected.split_whitespace().collect::<Vec<_>>().join(" ");
        let words: Vec<_> = given.split_whitespace().collect();
        let [lease, proxy, state, report, then, all_names] = words[..] else {
            panic!("a case has six words: {row}");
        };
        for names in all_names.split(',') {
            let name = &format!("row-{number}-{names}");
            let case = Case {
                name,
                lease,
                proxy,
                state,
                report,
                then,
                names,
            };
            let found = Box::pin(run(&server, case)).await;
            if found != expected {
                differences.push(format!("{row}\n    with {names}: {found}"));
            }
        }
    }
    differences
}

#[tokio::test]
#[ignore = "group: slow"]
async fn each_report_does_what_the_table_says() {
    let table = std::fs::read_to_string(TABLE).unwrap();
    assert!(table.contains("=>"));
    let mut differences = Vec::new();
    for paragraph in table.split("\n\n") {
        let rows: Vec<_> = paragraph
            .lines()
            .filter(|line| !line.starts_with('#'))
            .collect();
        if !rows.is_empty() {
            differences.extend(Box::pin(run_rows(&rows)).await);
        }
    }
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}
