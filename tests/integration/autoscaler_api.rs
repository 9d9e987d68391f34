//! Tests of the AutoScaler API on a real API server: defaults, rules and columns.

use kube::api::{DynamicObject, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::support::{cluster, create, kubectl, namespace};

const NAMESPACE: &str = "autoscalers";

async fn client() -> Client {
    static CREATED: OnceCell<()> = OnceCell::const_new();
    let client = cluster().await.client().await.unwrap();
    CREATED
        .get_or_init(async || namespace(&client, NAMESPACE).await)
        .await;
    client
}

fn api(client: Client, kind: &str) -> Api<DynamicObject> {
    let gvk = GroupVersionKind::gvk("autoscale.example.com", "v1alpha1", kind);
    let resource = ApiResource::from_gvk(&gvk);
    if kind == "MetricProfile" {
        Api::all_with(client, &resource)
    } else {
        Api::namespaced_with(client, NAMESPACE, &resource)
    }
}

fn object(kind: &str, name: &str, spec: &Value) -> DynamicObject {
    let value = json!({
        "apiVersion": "autoscale.example.com/v1alpha1",
        "kind": kind,
        "metadata": {"name": name},
        "spec": spec,
    });
    serde_json::from_value(value).unwrap()
}

/// Returns the spec with these changes. Each key of `changes` is the JSON pointer of a field, and
/// the value null removes that field.
fn changed(spec: &Value, changes: &Value) -> Value {
    let mut spec = spec.clone();
    for (path, value) in changes.as_object().unwrap() {
        let (parent, field) = path.rsplit_once('/').unwrap();
        let parent = spec.pointer_mut(parent).unwrap().as_object_mut().unwrap();
        if value.is_null() {
            parent.remove(field);
        } else {
            parent.insert(field.to_owned(), value.clone());
        }
    }
    spec
}

/// In a case, this takes the place of the message if the API server must accept the spec.
const ACCEPTED: &str = "";

/// Applies the changes of each case to the valid spec, and asserts that the API server refuses the result with the case's
/// message, or accepts it.
async fn assert_validation(kind: &str, valid: &Value, cases: &[(Value, &str)]) {
    let api = api(client().await, kind);
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    for (changes, message) in cases {
        let spec = changed(valid, changes);
        let created = api.create(&params, &object(kind, "refused", &spec)).await;
        if *message == ACCEPTED {
            assert!(created.is_ok(), "{changes}: {created:?}");
        } else {
            let Err(error) = created else {
                panic!("accepted: {changes}");
            };
            assert!(error.to_string().contains(message), "{changes}: {error}");
        }
    }
}

fn auto_scaler() -> Value {
    json!({
        "targetRef": {"name": "order-service"},
        "minReplicas": 2,
        "maxReplicas": 20,
        "metrics": [{
            "name": "request-rate",
            "type": "Prometheus",
            "metricProfileRef": "order-service-total-qps",
            "targetPerReplica": "100",
        }],
    })
}

/// An AutoScaler in the earliest form of the API, which must stay valid: its steps are plain
/// numbers, and `behavior` is inside the metric.
const FIRST_MANIFEST: &str = r#"
apiVersion: autoscale.example.com/v1alpha1
kind: AutoScaler
metadata: {name: order-service, namespace: autoscalers}
spec:
  targetRef: {name: order-service}
  minReplicas: 2
  maxReplicas: 20
  pollIntervalSeconds: 15
  paused: false
  dryRun: true
  behavior: {}
  onFailure: {floorReplicas: 4, afterSeconds: 300}
  metrics:
  - name: request-rate
    type: Prometheus
    metricProfileRef: order-service-total-qps
    targetPerReplica: "100"
    maxAgeSeconds: 45
    behavior:
      scaleUpMaxStep: 4
      scaleDownMaxStep: 1
      scaleDownStabilizationSeconds: 300
      scaleDownMinIntervalSeconds: 60
"#;

#[tokio::test(flavor = "multi_thread")]
async fn the_first_manifest_is_stored_unchanged_and_shown_in_columns() {
    let scalers = api(client().await, "AutoScaler");
    let manifest: DynamicObject = serde_saphyr::from_str(FIRST_MANIFEST).unwrap();
    let created = create(&scalers, &manifest).await;
    let mut expected = manifest.data["spec"].clone();
    expected["wakeFromZero"] = json!(false);
    expected["targetRef"]["apiVersion"] = json!("apps/v1");
    expected["targetRef"]["kind"] = json!("Deployment");
    expected["metrics"][0]["advisory"] = json!(false);
    assert_eq!(created.data["spec"], expected);

    let list = ["-n", NAMESPACE, "get", "autoscalers", "order-service"];
    let table = kubectl(cluster().await, &list);
    let rows: Vec<Vec<_>> = table
        .lines()
        .map(|l| l.split_whitespace().collect())
        .collect();
    assert_eq!(
        rows[0],
        [
            "NAME", "TARGET", "MIN", "MAX", "REPLICAS", "DESIRED", "READY", "AGE"
        ]
    );
    assert_eq!(rows[1][..4], ["order-service", "order-service", "2", "20"]);

    let mut moved = created;
    moved.data["spec"]["targetRef"]["name"] = json!("another");
    let params = PostParams::default();
    let replaced = scalers.replace("order-service", &params, &moved);
    let error = replaced.await.unwrap_err().to_string();
    assert!(error.contains("create another AutoScaler"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn auto_scalers_are_refused_with_what_to_change() {
    let lease_demand = json!({
        "/targetRef/kind": "ProxyPool",
        "/metrics/0/type": "LeaseDemand",
        "/metrics/0/metricProfileRef": null,
        "/metrics/0/poolRef": {"name": "eu"},
        "/minReplicas": 0,
    });
    let mut workers_on_lease_demand = lease_demand.clone();
    workers_on_lease_demand["/targetRef/kind"] = json!("Deployment");
    let mut leases_in_flight = lease_demand.clone();
    leases_in_flight["/metrics/0/inFlightPerReplica"] = json!(2);
    let cases = [
        (json!({}), ACCEPTED),
        (lease_demand, ACCEPTED),
        (json!({"/forecast": {"lookAheadSeconds": 150}}), ACCEPTED),
        (json!({"/preset": {"readyAfterSeconds": 120}}), ACCEPTED),
        (json!({"/preset": {}}), "readyAfterSeconds: Required"),
        (
            json!({"/preset": {"readyAfterSeconds": 1801}}),
            "less than or equal to 1800",
        ),
        (
            json!({"/preset": {"readyAfterSeconds": 60}, "/pollIntervalSeconds": 121}),
            "the forecast of a preset needs a value every two minutes",
        ),
        (json!({"/forecast": {}}), "lookAheadSeconds: Required"),
        (
            json!({"/forecast": {"lookAheadSeconds": 1801}}),
            "less than or equal to 1800",
        ),
        (
            json!({"/forecast": {"lookAheadSeconds": 60, "errorMargin": -1}}),
            "errorMargin",
        ),
        (
            json!({"/forecast": {"lookAheadSeconds": 60}, "/pollIntervalSeconds": 121}),
            "set pollIntervalSeconds to 120 or less",
        ),
        (json!({"/metrics/0/targetPerReplica": 100}), ACCEPTED),
        (json!({"/metrics/0/targetPerReplica": "500m"}), ACCEPTED),
        (json!({"/metrics/0/targetPerReplica": "2.5Gi"}), ACCEPTED),
        (
            json!({"/boost": {"minReplicas": 2, "until": "2026-12-24T10:00:00.123456789Z"}}),
            ACCEPTED,
        ),
        (
            json!({"/behavior": {"scaleUpMaxStep": "150%", "headroom": "5%", "tolerance": {"up": 0, "down": 0.1}}}),
            ACCEPTED,
        ),
        (
            json!({"/minReplicas": 21}),
            "minReplicas may not be above maxReplicas",
        ),
        (json!({"/minReplicas": 0}), ACCEPTED),
        (workers_on_lease_demand, "only a ProxyPool"),
        (json!({"/metrics/0/inFlightPerReplica": 16}), ACCEPTED),
        (
            json!({"/metrics/0/inFlightPerReplica": 0}),
            "greater than or equal to 1",
        ),
        (
            leases_in_flight,
            "inFlightPerReplica is only for the type Prometheus",
        ),
        (
            json!({"/onFailure": {"floorReplicas": 21, "afterSeconds": 60}}),
            "floorReplicas may not be above maxReplicas",
        ),
        (
            json!({"/floors": [{"minReplicas": 21, "schedule": "0 8 * * *", "durationSeconds": 60}]}),
            "minReplicas of a floor may not be above maxReplicas",
        ),
        (
            json!({"/floors": [{"minReplicas": 2, "schedule": "0 8 * *", "durationSeconds": 60}]}),
            "should match",
        ),
        (
            json!({"/boost": {"minReplicas": 21, "until": "2026-01-01T00:00:00Z"}}),
            "boost.minReplicas may not be above maxReplicas",
        ),
        (
            json!({"/metrics/0/advisory": true}),
            "at least one metric must not be advisory",
        ),
        (
            json!({"/metrics/0/metricProfileRef": null}),
            "metricProfileRef is required",
        ),
        (
            json!({"/metrics/0/poolRef": {"name": "eu"}}),
            "poolRef is required for the type LeaseDemand, and forbidden",
        ),
        (
            json!({"/metrics/0/countCooldown": true}),
            "countCooldown is only for the type LeaseDemand",
        ),
        (
            json!({"/metrics/0/targetPerReplica": "0"}),
            "must be a number above 0",
        ),
        (
            json!({"/metrics/0/targetPerReplica": "many"}),
            "must be a number above 0",
        ),
        (
            json!({"/metrics/0/targetPerReplica": 0}),
            "must be a number above 0",
        ),
        // The operator could not parse these values.
        (
            json!({"/metrics/0/targetPerReplica": 3_000_000_000_u32}),
            "not above 2147483647 without a unit",
        ),
        (
            json!({"/boost": {"minReplicas": 2, "until": "9999-12-31T23:59:59Z"}}),
            "before the year 3000",
        ),
        (
            json!({"/boost": {"minReplicas": 2, "until": "2026-12-24T10:00:00.1234567891Z"}}),
            "Too long",
        ),
        // The API server would need minutes to parse this quantity.
        (
            json!({"/metrics/0/targetPerReplica": "1e99999999"}),
            "Too long",
        ),
        // A name becomes a part of queries, and of the paths of requests.
        (
            json!({"/targetRef/name": "shop?'} or secret{a='"}),
            "should match",
        ),
        (
            json!({"/targetRef/apiVersion": "apps/v1?a"}),
            "should match",
        ),
        (json!({"/metrics/0/name": "a\u{1b}[31m"}), "should match"),
        (json!({"/metrics": []}), "should have at least 1 items"),
        (
            json!({"/behavior": {"scaleUpMaxStep": 0}}),
            "a number from 1 to 1000, or a percentage",
        ),
        (
            json!({"/behavior": {"scaleDownMaxStep": "101%"}}),
            "should match '^([1-9][0-9]?|100)%$'",
        ),
        (
            json!({"/behavior": {"headroom": 1001}}),
            "headroom must be a number",
        ),
        (
            json!({"/behavior": {"scaleUpWindowSeconds": 60}}),
            "scaleUpWindowSeconds needs scaleUpMaxPerWindow",
        ),
        (
            json!({"/behavior": {"scaleDownWindowSeconds": 60}}),
            "scaleDownWindowSeconds needs scaleDownMaxPerWindow",
        ),
        (
            json!({"/behavior": {"tolerance": {"up": 1.5}}}),
            "should be less than or equal to 1",
        ),
    ];
    assert_validation("AutoScaler", &auto_scaler(), &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metric_profiles_are_refused_with_what_to_change() {
    let valid =
        json!({"source": "main", "query": "sum(rate(x{a=\"{{name}}\"}[1m]))", "kind": "Total"});
    let backlog = json!({"/kind": "Backlog", "/arrivalQuery": "rate(x[1m])", "/clearSeconds": 60, "/inFlightQuery": "y"});
    let cases = [
        (json!({}), ACCEPTED),
        (backlog, ACCEPTED),
        (
            json!({"/freshness": {"query": "max(timestamp(up))", "maxAgeSeconds": 60}}),
            ACCEPTED,
        ),
        (
            json!({"/coverage": {"query": "avg(up)", "minimum": 1}}),
            ACCEPTED,
        ),
        (
            json!({"/query": "x{a=\"{{pod}}\"}"}),
            "the only placeholders are {{namespace}} and {{name}}",
        ),
        (
            json!({"/kind": "Backlog", "/clearSeconds": 60}),
            "arrivalQuery is required",
        ),
        (
            json!({"/kind": "Backlog", "/arrivalQuery": "x"}),
            "clearSeconds is required",
        ),
        (
            json!({"/inFlightQuery": "x"}),
            "inFlightQuery is only for the kind Backlog",
        ),
    ];
    assert_validation("MetricProfile", &valid, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scale_binding_cannot_be_changed() {
    let bindings = api(client().await, "ScaleBinding");
    let spec = json!({"targetRef": {"name": "shop"}, "holder": {"name": "shop", "uid": "1"}});
    let mut binding = create(
        &bindings,
        &object("ScaleBinding", "deployment.apps-shop", &spec),
    )
    .await;
    binding.data["spec"]["holder"]["uid"] = json!("2");
    let params = PostParams::default();
    let replaced = bindings.replace("deployment.apps-shop", &params, &binding);
    let error = replaced.await.unwrap_err().to_string();
    assert!(
        error.contains("a ScaleBinding cannot be changed"),
        "{error}"
    );
}
