//! Tests that no replica is removed because of a response of Prometheus that only looks like little load, such as a partial or
//! an old one. It also tests the checks of a MetricProfile, and servers that need special headers.

use runtime_kit::{Clock, SystemClock};
use serde_json::{Value, json};

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use crate::support::{cluster, wait_for};

/// A response with this load from `age` seconds ago, and further fields.
fn response(status: u16, load: Option<u32>, age: i64, fields: &Value) -> QueryAnswer {
    let time = SystemClock::new().now().as_second() - age;
    let series = load.map(|load| json!({"metric": {}, "value": [time, load.to_string()]}));
    let mut body = fields.clone();
    body["status"] = json!("success");
    body["data"] = json!({"resultType": "vector", "result": Vec::from_iter(series)});
    QueryAnswer::Raw(status, body.to_string())
}

/// Makes the operator read the metrics at once, and returns the problem that it finds with the first one.
async fn evaluate(environment: &Environment) -> Option<String> {
    environment.evaluate_now("shop").await;
    let scaler = environment.scalers().get("shop").await.unwrap();
    let generation = scaler.metadata.generation;
    let decision = environment.wait_for_status("shop", "an evaluation", |status| {
        if status.observed_generation != generation {
            return None;
        }
        status.last_decision.clone()
    });
    decision.await.metrics[0].failure.clone()
}

/// Repeats the evaluation until the first metric has a problem with this text.
async fn wait_for_problem(environment: &Environment, text: &str) {
    wait_for(text, async || {
        let problem = evaluate(environment).await;
        problem.filter(|problem| problem.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_failed_and_old_responses_remove_nothing_and_a_hint_does_not_count() {
    let environment = Environment::new(
        cluster().await,
        "scale-partial",
        9,
        QueryAnswer::number(900.0),
    )
    .await;
    environment
        .change_profile(json!({"emptyMeans": "Zero"}))
        .await;
    let operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    // Each of these responses shows no load or a load of 100, so an operator that trusted it would
    // remove replicas. The arguments are the status, the load and its age in seconds.
    let failed_store = json!({"warnings": ["receive series from store-1: unavailable"]});
    for (answer, problem) in [
        (response(200, None, 0, &failed_store), "store-1"),
        (
            response(200, None, 0, &json!({"isPartial": true})),
            "partial",
        ),
        (response(200, Some(100), 0, &failed_store), "store-1"),
        (response(500, Some(100), 0, &json!({})), "HTTP 500"),
        (
            response(200, Some(100), 3600, &json!({})),
            "dated more than 120 s ago",
        ),
    ] {
        environment.prometheus.set(answer);
        wait_for_problem(&environment, problem).await;
        assert_eq!(environment.replicas().await, 9, "{problem}");
    }
    environment
        .wait_for_condition("shop", "Ready", "False", "AllMetricsFailed")
        .await;
    let failures =
        r#"proxy_operator_autoscaler_metric_failures_total{name="shop",namespace="scale-partial"}"#;
    assert!(operator.metric(failures).await >= 5.0);
    let queries = environment.prometheus.queries();
    assert!(
        queries
            .iter()
            .all(|query| query.contains("partial_response=false")),
        "{queries:?}"
    );

    // A warning that is only a hint about the query does not make the value unusable.
    let hint = json!({"warnings": ["PromQL info: metric might not be a counter"]});
    environment
        .prometheus
        .set(response(200, Some(800), 0, &hint));
    environment.wait_for_replicas(8).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_profile_says_what_it_cannot_notice_and_limits_the_range_of_its_queries() {
    let environment = Environment::new(
        cluster().await,
        "scale-checks",
        9,
        QueryAnswer::number(900.0),
    )
    .await;
    let operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    let wait_for_checked = async |status, reason| {
        environment
            .wait_for_condition("shop", "MetricsChecked", status, reason)
            .await
    };
    let message = wait_for_checked("True", "ChecksWaived").await;
    assert!(
        message.contains("MetricProfile scale-checks cannot notice stale data"),
        "{message}"
    );

    let freshness = json!({"query": "min(timestamp(requests))", "maxAgeSeconds": 60});
    let coverage = json!({"query": "avg(up)", "minimum": 1});
    environment
        .change_profile(json!({"freshness": freshness, "coverage": coverage}))
        .await;
    let message = wait_for_checked("False", "WindowTooShort").await;
    assert!(message.contains("from 0 to 60 or more"), "{message}");
    let window = json!({"behavior": {"scaleDownStabilizationSeconds": 60}});
    environment.change_spec("shop", window).await;
    wait_for_checked("True", "FreshnessAndCoverage").await;
    let (_, metrics) = operator.get("/metrics").await;
    for series in [
        r#"sample_age_seconds{metric="requests",name="shop",namespace="scale-checks"} 0"#,
        r#"condition{condition="MetricsChecked",name="shop",namespace="scale-checks",reason="FreshnessAndCoverage"} 1"#,
        r#"stage_replicas{name="shop",namespace="scale-checks",stage="Largest"} 9"#,
    ] {
        assert!(
            metrics.contains(&format!("proxy_operator_autoscaler_{series}\n")),
            "{series}\n{metrics}"
        );
    }
    assert!(!metrics.contains("ChecksWaived"), "{metrics}");

    environment
        .change_profile(json!({"maxRangeSeconds": 30}))
        .await;
    wait_for_problem(
        &environment,
        "reads 60 s into the past, and maxRangeSeconds is 30",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_gets_its_headers_and_parameters_and_no_parameter_that_it_refuses() {
    let strict = |tenant| QueryAnswer::Strict {
        tenant,
        load: 500.0,
    };
    let mut environment =
        Environment::new(cluster().await, "scale-tenant", 2, strict("other")).await;
    environment.source_fields =
        "headers: {X-Scope-OrgID: shop}, params: {dedup: true, 'match[]': ['a&b', c]}";
    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    wait_for_problem(&environment, "HTTP 401 Unauthorized: no org id").await;
    environment.prometheus.set(strict("shop"));
    environment.wait_for_replicas(5).await;
    let query = environment.prometheus.queries().pop().unwrap();
    assert!(
        query.contains("&dedup=true&match%5B%5D=a%26b&match%5B%5D=c"),
        "{query}"
    );
}

/// Three replicas with an average of 200 become six. No kubelet runs here, so no pod is ready, and
/// the average must not change the replicas again. Compare
/// <https://github.com/kubernetes/kubernetes/issues/130130>.
#[tokio::test(flavor = "multi_thread")]
async fn an_average_adds_replicas_once_while_none_is_ready_and_removes_none() {
    let environment = Environment::new(
        cluster().await,
        "scale-unready",
        3,
        QueryAnswer::number(200.0),
    )
    .await;
    environment
        .change_profile(json!({"kind": "PerReplicaAverage"}))
        .await;
    crate::support::wait_until(&environment.deployments(), "shop", "a status", |found| {
        found?.status.as_ref()?.observed_generation
    })
    .await;
    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    environment.wait_for_replicas(6).await;
    for average in [200.0, 10.0] {
        environment.prometheus.set(QueryAnswer::number(average));
        wait_for_problem(&environment, "no replica is ready").await;
        let wanted =
            environment.wait_for_status("shop", "a decision", |status| status.recommended_replicas);
        assert!(wanted.await <= 6);
        assert_eq!(environment.replicas().await, 6);
    }
}
