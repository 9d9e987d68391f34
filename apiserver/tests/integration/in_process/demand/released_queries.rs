//! Checks that the PromQL queries of earlier releases still give their results.
//! `tests/released/*/queries.yaml` has each query with its result in several named states. The test
//! brings a server into each state, and lets promtool query its metrics.

use std::process::Command;

use prometheus::proto::MetricType;
use serde_json::{Value, json};

use super::{CRAWLER, Server, wanted};
use crate::in_process::LEASES;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");

/// The states that the files of queries describe. In each, three leases wait for the only proxy, and one was denied.
#[derive(Clone, Copy)]
enum State {
    /// The proxy is in a cooldown.
    Banned,
    /// The proxy has no free slot, as in all further states.
    Full,
    /// A lease has reported traffic in a renewal.
    Spent,
    /// A lease has reported the same traffic as running totals.
    Totals,
    /// A lease has sent a batch.
    Batch,
}

/// Each state with its name in those files.
const STATES: [(&str, State); 5] = [
    ("banned", State::Banned),
    ("full", State::Full),
    ("spent", State::Spent),
    ("totals", State::Totals),
    ("batch", State::Batch),
];

async fn start_in(state: State) -> Server {
    let server = Server::start().await;
    let price = json!({"pricePerGB": "4", "budgetPerDay": "10"});
    let has_price = matches!(state, State::Spent | State::Totals);
    let spec = if has_price { price } else { json!({}) };
    server.pool_with_spec("crawlers", "eu", spec);
    server.pool_member("a", 2);
    // Returns the status code.
    let create = async |name: &str, target: &str, wait_seconds: u32| {
        let mut lease = wanted(name, target);
        lease["spec"]["waitSeconds"] = json!(wait_seconds);
        server.create(&CRAWLER, &lease).await.0
    };
    // The only proxy is either in a cooldown or full. So three further leases wait, and one is
    // denied.
    if matches!(state, State::Banned) {
        assert_eq!(create("first", "shop.example", 0).await, 201);
        let ban = json!({"result": "Banned", "then": "Release"});
        assert_eq!(server.report(&CRAWLER, "first", &ban).await.0, 201);
    } else {
        assert_eq!(create("first", "first.example", 0).await, 201);
        assert_eq!(create("second", "second.example", 0).await, 201);
    }
    for name in ["x", "y", "z"] {
        assert_eq!(create(name, "shop.example", 600).await, 201);
    }
    assert_eq!(create("denied", "shop.example", 0).await, 409);
    match state {
        State::Spent => renew_with_traffic(&server).await,
        State::Totals => report_totals_twice(&server).await,
        State::Batch => send_batch(&server).await,
        State::Banned | State::Full => {},
    }
    server
}

async fn renew_with_traffic(server: &Server) {
    let counts = json!({"spec": {"ok": 7, "errors": 2, "bytes": 2_000_000_000}, "refusals": 3});
    assert_eq!(server.renew_with(&CRAWLER, "first", &counts).await.0, 201);
}

/// Reports the same traffic as running totals. The repeated report must not count again.
async fn report_totals_twice(server: &Server) {
    let status = &server.get("first").await.unwrap()["status"];
    let totals = json!({"ok": 7, "errors": 2, "bytes": 2_000_000_000, "refusals": 3});
    let report = json!({
        "result": "OK",
        "inTraffic": true,
        "binding": {"proxyUID": status["proxy"]["uid"], "token": status["lastToken"]},
        "sender": {"id": "worker", "sequence": 1, "totals": totals},
    });
    for _ in 0..2 {
        assert_eq!(server.report(&CRAWLER, "first", &report).await.0, 201);
    }
}

async fn send_batch(server: &Server) {
    let renewal = |name: &str| json!({"name": name, "subresource": "renew", "body": {}});
    let success = json!({"spec": {"result": "OK"}});
    let report = json!({"name": "first", "subresource": "report", "body": success});
    let items = [
        renewal("first"),
        renewal("second"),
        renewal("missing"),
        report,
    ];
    let batch = json!({"items": items});
    let path = format!("{LEASES}/_batch/report");
    let sent = server.call(&CRAWLER, "POST", &path, "application/json", Some(&batch));
    assert_eq!(sent.await.0, 201);
}

/// The gauges and counters of the server, as the input of a test of promtool.
fn input_series(server: &Server) -> Vec<Value> {
    let mut input = Vec::new();
    for family in server.registry.gather() {
        for metric in family.get_metric() {
            let value = match family.get_field_type() {
                MetricType::GAUGE => metric.get_gauge().get_value(),
                MetricType::COUNTER => metric.get_counter().get_value(),
                MetricType::SUMMARY | MetricType::UNTYPED | MetricType::HISTOGRAM => continue,
            };
            let labels = metric
                .get_label()
                .iter()
                .map(|label| format!("{}={:?}", label.name(), label.value()))
                .collect::<Vec<_>>()
                .join(",");
            input.push(json!({
                "series": format!("{}{{{labels}}}", family.name()),
                "values": value.to_string(),
            }));
        }
    }
    input
}

/// The queries of all releases, with their results.
fn released_queries() -> Vec<Value> {
    let entries = std::fs::read_dir(RELEASED).unwrap();
    let files = entries.map(|entry| entry.unwrap().path().join("queries.yaml"));
    let texts = files
        .filter(|file| file.exists())
        .map(|file| std::fs::read_to_string(file).unwrap());
    texts
        .flat_map(|text| serde_saphyr::from_str::<Vec<Value>>(&text).unwrap())
        .collect()
}

/// The queries that have a result for this state, as cases of a test of promtool.
fn cases_for(state: &str, queries: &[Value]) -> Vec<Value> {
    let mut cases = Vec::new();
    for query in queries {
        if let Some(result) = query["results"].get(state) {
            let samples = json!([{"labels": "{}", "value": result}]);
            cases.push(json!({"expr": query["query"], "eval_time": "0s", "exp_samples": samples}));
        }
    }
    cases
}

#[tokio::test]
#[ignore = "group: prometheus; needs: prometheus"]
async fn promtool_gets_the_results_that_the_queries_had_in_their_release() {
    let queries = released_queries();
    let mut tests = Vec::new();
    for (name, state) in STATES {
        let cases = cases_for(name, &queries);
        assert!(!cases.is_empty());
        let input = input_series(&start_in(state).await);
        tests.push(json!({"name": name, "interval": "1m", "input_series": input, "promql_expr_test": cases}));
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, json!({"tests": tests}).to_string()).unwrap();
    let mut promtool = Command::new("promtool");
    let output = promtool
        .args(["test", "rules"])
        .arg(file.path())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    assert!(output.status.success(), "{text}");
}
