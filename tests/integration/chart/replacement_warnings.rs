//! Tests the admission policy that warns of edits that can replace machines.

use crawl_api::endpoint::Scheme;
use crawl_api::proxy::ProxySpec;
use devcluster::Cluster;
use http::header::{CONTENT_TYPE, WARNING};
use kube::Client;
use kube::client::Body;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::{kubectl, repository, start_cluster, try_kubectl, wait_for};

const POOLS: &str = "proxypools";
const PROXIES: &str = "proxies";
const OF_TEMPLATE: &str = "can replace the machines of pool eu and change their addresses";

/// Starts a control plane with the policy of the shipped manifests, and with the sample pool `eu` of five members.
async fn cluster_with_policy() -> Cluster {
    let cluster = start_cluster().await;
    let label = "-l=app.kubernetes.io/name=replacement-warnings";
    kubectl(&cluster, &["apply", "-f=manifests/install.yaml", label]);
    kubectl(&cluster, &["apply", &pool_file(&cluster, |_| {})]);
    let edited = pool_file(&cluster, |spec| spec["template"]["spec"]["port"] = json!(1));
    wait_for("the policy", async || {
        let printed = kubectl(&cluster, &["apply", "--dry-run=server", &edited]);
        printed.contains(OF_TEMPLATE).then_some(())
    })
    .await;
    cluster
}

/// Writes the pool `eu` with an edit of its spec, and returns kubectl's flag for that file.
fn pool_file(cluster: &Cluster, edit: impl Fn(&mut Value)) -> String {
    let mut pool = read_yaml("config/samples/proxypool.yaml");
    pool["metadata"] = json!({"name": "eu"});
    pool["spec"]["replicas"] = json!(5);
    edit(&mut pool["spec"]);
    let file = cluster.dir().join("pool.json");
    std::fs::write(&file, pool.to_string()).unwrap();
    format!("--filename={}", file.display())
}

fn read_yaml(file: &str) -> Value {
    serde_saphyr::from_str(&std::fs::read_to_string(repository().join(file)).unwrap()).unwrap()
}

fn remove(object: &mut Value, field: &str) {
    object.as_object_mut().unwrap().remove(field);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: install"]
async fn kubectl_warns_before_an_edit_costs_machines_and_still_makes_it() {
    let cluster = cluster_with_policy().await;
    let firewalled = pool_file(&cluster, |spec| {
        spec["template"]["spec"]["auth"]["allowedCIDRs"] = json!(["203.0.113.0/24"]);
    });
    let expected = format!("changing spec.template.spec.auth.allowedCIDRs {OF_TEMPLATE}");
    for command in [
        &["diff"][..],
        &["diff", "--server-side"],
        &["apply", "--dry-run=server"],
        &["apply"],
    ] {
        let (_, printed) = try_kubectl(&cluster, &[command, &[&firewalled]].concat());
        assert!(printed.contains(&expected), "{command:?}: {printed}");
    }
    let stored = kubectl(&cluster, &["get", "proxypool/eu", "-o=json"]);
    assert!(stored.contains("203.0.113.0/24"), "{stored}");

    let updating = r#"--patch={"status": {"replicas": 6, "updatedReplicas": 1}}"#;
    let patch = [
        "patch",
        "proxypool/eu",
        "--subresource=status",
        "--type=merge",
    ];
    kubectl(&cluster, &[&patch[..], &[updating]].concat());
    let printed = kubectl(&cluster, &["apply", &pool_file(&cluster, |_| {})]);
    assert!(printed.contains("taking the last edit back"), "{printed}");

    let without_replicas = pool_file(&cluster, |spec| remove(spec, "replicas"));
    let printed = kubectl(&cluster, &["apply", "--dry-run=server", &without_replicas]);
    assert!(!printed.contains("Warning"), "{printed}");

    for (replicas, is_lower) in [(0, true), (4, true), (5, false), (9, false)] {
        let scaled = pool_file(&cluster, |spec| spec["replicas"] = json!(replicas));
        let printed = kubectl(&cluster, &["apply", "--dry-run=server", &scaled]);
        let warning = format!("replicas falls from 5 to {replicas},");
        assert_eq!(printed.contains(&warning), is_lower, "{printed}");
    }
    // An AutoScaler uses the same subresource.
    let printed = kubectl(&cluster, &["scale", "proxypool/eu", "--replicas=1"]);
    assert!(!printed.contains("Warning"), "{printed}");
}

/// A row of `edits.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    /// The spec before the edit. It gets the provider `local` unless it has a mode.
    #[serde(default)]
    before: Value,
    edit: Value,
    /// A part of the warning, if there has to be one.
    warns: Option<String>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: install"]
async fn a_dry_run_warns_of_the_costly_edits_in_the_table_and_of_no_others() {
    let cluster = cluster_with_policy().await;
    let client = cluster.client().await.unwrap();
    let table = read_yaml("tests/integration/chart/edits.yaml");
    let rows = |part| Vec::<Case>::deserialize(&table[part]).unwrap();
    let mut cases = Vec::new();
    for case in rows("proxies") {
        let in_template = |spec: &Value| json!({"template": {"spec": spec}});
        let of_pool = Case {
            before: in_template(&case.before),
            edit: in_template(&case.edit),
            warns: case.warns.clone(),
        };
        cases.extend([(PROXIES, "Proxy", case), (POOLS, "ProxyPool", of_pool)]);
    }
    cases.extend(rows("pools").into_iter().map(|it| (POOLS, "ProxyPool", it)));
    for (index, (plural, kind, case)) in cases.into_iter().enumerate() {
        let mut spec = case.before.clone();
        let proxy_spec = match plural {
            POOLS => &mut spec["template"]["spec"],
            _ => &mut spec,
        };
        if proxy_spec["mode"].is_null() {
            proxy_spec["provider"] = json!("local");
        }
        let manifest = json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": kind,
            "metadata": {"name": format!("case-{index}")}, "spec": spec,
        });
        let collection = format!("/apis/crawl.example.com/v1alpha1/namespaces/default/{plural}");
        send(&client, "POST", &collection, &manifest).await.unwrap();
        let dry_run = format!("{collection}/case-{index}?dryRun=All");
        let edit = json!({"spec": case.edit});
        let (_, warnings) = send(&client, "PATCH", &dry_run, &edit).await.unwrap();
        let is_right = match (&case.warns, &warnings[..]) {
            (None, []) => true,
            (Some(text), [warning]) => warning.contains(text),
            _ => false,
        };
        assert!(is_right, "{edit} of {kind} {spec}: {warnings:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: install"]
async fn exactly_the_fields_that_can_cost_a_machine_cause_a_warning() {
    let cluster = cluster_with_policy().await;
    let client = cluster.client().await.unwrap();
    for plural in [POOLS, PROXIES] {
        let crd = apply_crd_without_rules(&cluster, plural);
        let schema = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        let mut external = example(schema, Fields::All);
        external.pointer_mut(proxy_spec_pointer(plural)).unwrap()["mode"] = json!("External");
        // Placements override fields of the template, which the table of edits tests.
        let mut full = example(schema, Fields::All);
        remove(&mut full, "placements");
        let specs = [
            ("bare", example(schema, Fields::Required)),
            ("full", full),
            ("external", external),
        ];
        let collection = format!("/apis/crawl.example.com/v1alpha1/namespaces/default/{plural}");
        for (name, spec) in specs {
            let manifest = json!({
                "apiVersion": "crawl.example.com/v1alpha1", "kind": crd["spec"]["names"]["kind"],
                "metadata": {"name": name}, "spec": spec,
            });
            let create = async || send(&client, "POST", &collection, &manifest).await.ok();
            let (stored, _) = wait_for("the CRD without rules", create).await;
            let dry_run = format!("{collection}/{name}?dryRun=All");
            for (field, spec) in edits(schema, Some(&stored["spec"]), "spec") {
                let mut edited = stored.clone();
                edited["spec"] = spec;
                let (edited, warnings) = send(&client, "PUT", &dry_run, &edited).await.unwrap();
                let case = format!("{field} of {plural}/{name}: {warnings:?}");
                let is_costly = costs_machines(plural, &stored["spec"], &edited["spec"]);
                assert_eq!(!warnings.is_empty(), is_costly, "{case}");
                // A warning names these two as a whole.
                let named = ["spec.replaceBanned", "spec.replaceRequests"]
                    .into_iter()
                    .find(|whole| field.starts_with(whole))
                    .unwrap_or(&field);
                assert!(warnings.iter().all(|it| it.contains(named)), "{case}");
            }
        }
    }
}

/// Where the spec of a pool or a Proxy has the fields of a proxy.
fn proxy_spec_pointer(plural: &str) -> &'static str {
    if plural == POOLS {
        "/template/spec"
    } else {
        ""
    }
}

/// Whether an edit can cost machines, by the fields that the operator compares or by a rule that gives machines up.
fn costs_machines(plural: &str, before: &Value, after: &Value) -> bool {
    let proxy_spec = |spec: &Value| {
        let fields = spec.pointer(proxy_spec_pointer(plural)).unwrap();
        let mut spec = ProxySpec::deserialize(fields).unwrap();
        spec.auth.get_or_insert_default().allowed_cidrs.sort();
        spec
    };
    let old = proxy_spec(before);
    let new = proxy_spec(after);
    let is_lowered = |pointer: &str| {
        let limit = |spec: &Value| spec.pointer(pointer).and_then(Value::as_i64);
        limit(after).is_some_and(|new| limit(before).is_none_or(|old| new < old))
    };
    let has_gained = |pointer: &str, key: fn(&Value) -> &Value| {
        let keys = |spec: &Value| -> Vec<Value> {
            let list = spec.pointer(pointer).and_then(Value::as_array);
            list.into_iter().flatten().map(key).cloned().collect()
        };
        keys(after).iter().any(|it| !keys(before).contains(it))
    };
    let is_costly = old.instance_fields() != new.instance_fields()
        || old.scheme.unwrap_or(Scheme::Http) != new.scheme.unwrap_or(Scheme::Http)
        || (before["replicas"].is_i64() && is_lowered("/replicas"))
        || is_lowered(&format!(
            "{}/auth/rotateSeconds",
            proxy_spec_pointer(plural)
        ))
        || is_lowered("/maxAgeSeconds")
        || is_lowered("/replaceBanned/minCooldownSeconds")
        || has_gained("/replaceBanned/trustedNamespaces", |name| name)
        || has_gained("/replaceRequests", |request| &request["token"]);
    (old.is_managed() || new.is_managed()) && is_costly
}

/// Lets a CRD accept any value of the right type, so that each field can be changed by itself.
fn apply_crd_without_rules(cluster: &Cluster, plural: &str) -> Value {
    fn remove_rules(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for rule in [
                    "x-kubernetes-validations",
                    "pattern",
                    "minimum",
                    "maximum",
                    "minLength",
                    "minItems",
                ] {
                    fields.remove(rule);
                }
                fields.values_mut().for_each(remove_rules);
            },
            Value::Array(items) => items.iter_mut().for_each(remove_rules),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {},
        }
    }
    let mut crd = read_yaml(&format!("config/crd/crawl.example.com_{plural}.yaml"));
    remove_rules(&mut crd);
    let file = cluster.dir().join("crd.json");
    std::fs::write(&file, crd.to_string()).unwrap();
    kubectl(cluster, &["replace", "-f", file.to_str().unwrap()]);
    crd
}

/// Returns the object that the server answers with and its warnings, or else its refusal.
async fn send(
    client: &Client,
    method: &str,
    path: &str,
    object: &Value,
) -> Result<(Value, Vec<String>), Value> {
    let content_type = match method {
        "PATCH" => "application/merge-patch+json",
        _ => "application/json",
    };
    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header(CONTENT_TYPE, content_type)
        .body(Body::from(object.to_string().into_bytes()));
    let (head, body) = client.send(request.unwrap()).await.unwrap().into_parts();
    let answer: Value = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap();
    if !head.status.is_success() {
        return Err(answer);
    }
    let warnings = head.headers.get_all(WARNING).iter();
    let warnings = warnings.map(|text| text.to_str().unwrap().to_owned());
    Ok((answer, warnings.collect()))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fields {
    Required,
    All,
}

fn is_required(schema: &Value, field: &str) -> bool {
    let required = schema["required"].as_array();
    required.is_some_and(|required| required.contains(&json!(field)))
}

/// Different values for a schema without fields of its own.
fn values(schema: &Value) -> Vec<Value> {
    if let Some(allowed) = schema["enum"].as_array() {
        return allowed.iter().filter(|it| !it.is_null()).cloned().collect();
    }
    match schema["type"].as_str() {
        Some("boolean") => vec![json!(true), json!(false)],
        Some("string") => vec![json!("a"), json!("b")],
        Some("object") => vec![json!({"a": "b"}), json!({})],
        Some("array") => {
            let items = values(&schema["items"]);
            let reversed: Vec<_> = items.iter().rev().collect();
            vec![json!(items), json!(reversed), json!([])]
        },
        _ => vec![json!(107), json!(108)],
    }
}

/// A value for a schema.
fn example(schema: &Value, fields: Fields) -> Value {
    if schema["items"]["properties"].is_object() {
        return json!([example(&schema["items"], fields)]);
    }
    let Some(properties) = schema["properties"].as_object() else {
        return values(schema).remove(0);
    };
    properties
        .iter()
        .filter(|(name, _)| fields == Fields::All || is_required(schema, name))
        .map(|(name, inner)| (name.clone(), example(inner, fields)))
        .collect()
}

/// All values that result if one field within `present` is set or removed, each with the path of that field.
fn edits(schema: &Value, present: Option<&Value>, path: &str) -> Vec<(String, Value)> {
    if schema["items"]["properties"].is_object() {
        let of_item = edits(&schema["items"], present.and_then(|it| it.get(0)), path);
        let of_list = of_item
            .into_iter()
            .map(|(field, item)| (field, json!([item])));
        return of_list.collect();
    }
    let Some(properties) = schema["properties"].as_object() else {
        let of_field = values(schema).into_iter().map(|it| (path.to_owned(), it));
        return of_field.collect();
    };
    let object = present.map_or_else(|| example(schema, Fields::Required), Value::clone);
    let mut all = Vec::new();
    for (name, inner) in properties {
        let path = format!("{path}.{name}");
        for (field, value) in edits(inner, object.get(name), &path) {
            let mut edited = object.clone();
            edited[name] = value;
            all.push((field, edited));
        }
        if object.get(name).is_some() && !is_required(schema, name) {
            let mut edited = object.clone();
            remove(&mut edited, name);
            all.push((path, edited));
        }
    }
    all
}
