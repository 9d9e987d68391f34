//! Tests the CRDs of Proxy and ProxyPool on a real API server: their defaults, their validation
//! rules, and what kubectl shows of them. It also tests the samples and the operator's role.

use crawl_api::proxy::Proxy;
use k8s_openapi::api::authorization::v1::SubjectAccessReview;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::support::{cluster, create, kubectl, namespace, try_kubectl, wait_for};

/// The API of Proxies or ProxyPools as plain JSON, so that our Rust types add no defaults and
/// refuse nothing.
async fn untyped(namespace: &str, kind: &str) -> Api<DynamicObject> {
    let client = cluster().await.client().await.unwrap();
    let plural = if kind == "Proxy" {
        "proxies"
    } else {
        "proxypools"
    };
    let gvk = GroupVersionKind::gvk("crawl.example.com", "v1alpha1", kind);
    Api::namespaced_with(
        client,
        namespace,
        &ApiResource::from_gvk_with_plural(&gvk, plural),
    )
}

fn object(kind: &str, name: &str, spec: &Value) -> DynamicObject {
    let value = json!({
        "apiVersion": "crawl.example.com/v1alpha1",
        "kind": kind,
        "metadata": {"name": name},
        "spec": spec,
    });
    serde_json::from_value(value).unwrap()
}

/// Creates an object with the name `x` as a dry run. Returns the error message if it is refused.
async fn dry_run(api: &Api<DynamicObject>, kind: &str, spec: &Value) -> Result<(), String> {
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let created = api.create(&params, &object(kind, "x", spec)).await;
    created.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_are_stored_in_the_objects() {
    let client = cluster().await.client().await.unwrap();
    namespace(&client, "defaults").await;
    let proxies = untyped("defaults", "Proxy").await;
    let minimal = object("Proxy", "p", &json!({"provider": "local"}));
    let created = create(&proxies, &minimal).await;
    assert_eq!(
        created.data["spec"],
        json!({
            "mode": "Managed",
            "provider": "local",
            "exit": {"mode": "Static"},
            "port": 3128,
            "healthCheck": {
                "probeUrl": "https://www.gstatic.com/generate_204",
                "intervalSeconds": 30,
                "timeoutSeconds": 5,
                "failureThreshold": 3,
                "successThreshold": 1,
                "expectedStatusCodes": [200, 204],
            },
            "cordoned": false,
            "drain": false,
            "paused": false,
            "drainTimeoutSeconds": 900,
            "provisioningTimeoutSeconds": 600,
            "unhealthyTimeoutSeconds": 300,
            "deletionPolicy": "Delete",
        })
    );
    // Defaults also apply inside objects that are set.
    let partly = json!({
        "mode": "External",
        "endpoint": {"host": "203.0.113.7", "port": 3128},
        "healthCheck": {"intervalSeconds": 7},
        "auth": {"allowedCIDRs": ["198.51.100.0/24"]},
    });
    let created = create(&proxies, &object("Proxy", "q", &partly)).await;
    assert_eq!(created.data["spec"]["endpoint"]["scheme"], "http");
    assert_eq!(created.data["spec"]["healthCheck"]["failureThreshold"], 3);
    assert_eq!(created.data["spec"]["auth"]["generate"], false);

    let pool = json!({"template": {"spec": {"provider": "local"}}});
    let pools = untyped("defaults", "ProxyPool").await;
    let created = create(&pools, &object("ProxyPool", "p", &pool)).await;
    // With a default, removing the field from a manifest would shrink the pool.
    assert_eq!(created.data["spec"].get("replicas"), None);
    assert_eq!(created.data["spec"]["leasePolicy"], "LeastLoaded");
    assert_eq!(created.data["spec"]["maxLeasesPerTarget"], 1);
    assert_eq!(
        created.data["spec"]["strategy"],
        json!({"maxSurge": "25%", "maxUnavailable": 0, "minReadySeconds": 0})
    );
    assert_eq!(
        created.data["spec"]["template"]["spec"]["healthCheck"]["timeoutSeconds"],
        5
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_max_leases_survives_a_read_modify_write_by_a_typed_client() {
    let client = cluster().await.client().await.unwrap();
    namespace(&client, "zero").await;
    let spec = json!({"provider": "local", "maxLeases": 0});
    let untyped_proxies = untyped("zero", "Proxy").await;
    create(&untyped_proxies, &object("Proxy", "p", &spec)).await;
    let proxies: Api<Proxy> = Api::namespaced(client, "zero");
    let mut proxy = proxies.get("p").await.unwrap();
    assert_eq!(proxy.spec.max_leases, 0);
    proxy.labels_mut().insert("changed".into(), "yes".into());
    let replaced = proxies.replace("p", &PostParams::default(), &proxy).await;
    replaced.unwrap();
    let after = untyped_proxies.get("p").await.unwrap();
    assert_eq!(after.data["spec"]["maxLeases"], 0);
    assert_eq!(after.metadata.generation, Some(1));
}

/// The smallest spec of a managed Proxy, with the fields of `extra` added.
fn managed(extra: Value) -> Value {
    merged(json!({"provider": "local"}), extra)
}

/// The smallest spec of an external Proxy, with the fields of `extra` added.
fn external(extra: Value) -> Value {
    let base = json!({"mode": "External", "endpoint": {"host": "203.0.113.7", "port": 3128}});
    merged(base, extra)
}

fn merged(mut base: Value, extra: Value) -> Value {
    let Value::Object(extra) = extra else {
        return base;
    };
    base.as_object_mut().unwrap().extend(extra);
    base
}

#[tokio::test(flavor = "multi_thread")]
async fn each_validation_rule_accepts_and_refuses_with_a_message() {
    let client = cluster().await.client().await.unwrap();
    namespace(&client, "rules").await;
    let proxies = untyped("rules", "Proxy").await;
    valid_proxies_are_accepted(&proxies).await;
    invalid_proxies_are_refused(&proxies).await;
    let pools = untyped("rules", "ProxyPool").await;
    the_spec_of_a_pool_is_validated(&pools).await;
    a_long_name_of_a_pool_is_refused(&pools).await;
}

/// A valid `exit` of a gateway with sticky sessions.
fn exit_with_sessions() -> Value {
    json!({"mode": "Session", "session": {"usernameTemplate": "c-{{session}}"}})
}

async fn valid_proxies_are_accepted(proxies: &Api<DynamicObject>) {
    let session = exit_with_sessions();
    for spec in [
        managed(json!({})),
        external(json!({})),
        managed(json!({"cloudInit": {"inline": "#cloud-config"}})),
        managed(json!({"cloudInit": {"secretRef": {"name": "s"}}})),
        managed(json!({"auth": {"generate": true, "rotateSeconds": 3600}})),
        managed(json!({"maxLeases": 0, "drainTimeoutSeconds": 0})),
        managed(json!({"scheme": "https"})),
        external(json!({"auth": {"secretRef": {"name": "s"}, "allowedCIDRs": ["2001:db8::/32"]}})),
        external(json!({"endpoint": {"scheme": "socks5", "host": "2001:db8::7", "port": 1080}})),
        external(json!({
            "exit": session, "maxLeases": 50, "auth": {"secretRef": {"name": "s"}},
        })),
        external(json!({
            "exit": {"mode": "Session", "session": {"passwordTemplate": "{{password}}_{{session}}"}},
            "maxLeases": 50, "auth": {"secretRef": {"name": "s"}},
        })),
        external(json!({"exit": {"mode": "Rotating"}, "maxLeases": 50})),
    ] {
        assert_eq!(dry_run(proxies, "Proxy", &spec).await, Ok(()), "{spec}");
    }
}

/// Each case has a spec that breaks one rule, and a part of the message that refuses it.
async fn invalid_proxies_are_refused(proxies: &Api<DynamicObject>) {
    let session = exit_with_sessions();
    let endpoint = |host: &str| external(json!({"endpoint": {"host": host, "port": 1}}));
    for (spec, message) in [
        (json!({}), "provider is required"),
        (
            json!({"mode": "Other", "provider": "x"}),
            "Unsupported value",
        ),
        (managed(json!({"provider": "A_b"})), "spec.provider"),
        (managed(json!({"provider": null})), "provider is required"),
        (
            external(json!({"provider": "local"})),
            "provider is forbidden",
        ),
        (json!({"mode": "External"}), "endpoint is required"),
        (
            managed(json!({"endpoint": {"host": "h", "port": 1}})),
            "endpoint is forbidden",
        ),
        (
            external(json!({"scheme": "http"})),
            "spec.scheme: Forbidden: scheme is forbidden when mode is External: set endpoint.scheme",
        ),
        (managed(json!({"scheme": "socks4"})), "Unsupported value"),
        // A host must not contain credentials.
        (
            endpoint("u:p@203.0.113.7"),
            "host must be a DNS name or an IP address",
        ),
        (
            endpoint("http://203.0.113.7"),
            "host must be a DNS name or an IP address",
        ),
        (endpoint(""), "spec.endpoint.host"),
        (
            external(json!({"endpoint": {"host": "h", "port": 0}})),
            "spec.endpoint.port",
        ),
        (
            external(json!({"endpoint": {"host": "h", "port": 65536}})),
            "spec.endpoint.port",
        ),
        (
            managed(json!({"cloudInit": {}})),
            "exactly one of inline and secretRef",
        ),
        (
            managed(json!({"cloudInit": {"inline": "x", "secretRef": {"name": "s"}}})),
            "exactly one of inline and secretRef",
        ),
        (
            managed(json!({"cloudInit": {"inline": " \n"}})),
            "inline is empty, and an instance without a configuration",
        ),
        (
            managed(json!({"auth": {"generate": true, "secretRef": {"name": "s"}}})),
            "secretRef and generate exclude each other",
        ),
        (
            managed(json!({"auth": {"rotateSeconds": 3600}})),
            "rotateSeconds needs generate",
        ),
        (
            managed(json!({"auth": {"allowedCIDRs": ["198.51.100.7"]}})),
            "CIDR notation",
        ),
        (
            external(json!({"auth": {"generate": true}})),
            "auth.generate is forbidden",
        ),
        (
            external(json!({"exit": {"mode": "Session"}})),
            "session is required",
        ),
        (
            external(json!({"exit": {"session": {"usernameTemplate": "c-{{session}}"}}})),
            "forbidden unless",
        ),
        (
            external(
                json!({"exit": {"mode": "Session", "session": {"usernameTemplate": "customer-x-y"}}}),
            ),
            "must contain {{session}}",
        ),
        (
            external(json!({"exit": {"mode": "Session", "session": {}}})),
            "unless the session is in passwordTemplate",
        ),
        (
            external(
                json!({"exit": {"mode": "Session", "session": {"passwordTemplate": "pw_{{session}}"}}}),
            ),
            "must contain {{password}} and {{session}}",
        ),
        (
            external(
                json!({"exit": {"mode": "Session", "session": {"passwordTemplate": "{{password}}{{session}}{{city}}"}}}),
            ),
            "no other placeholders",
        ),
        (
            external(json!({"exit": {"mode": "Rotating"}})),
            "spec.maxLeases: Required value: maxLeases is required when exit.mode is Session or Rotating",
        ),
        (
            external(json!({"exit": session, "maxLeases": 50})),
            "auth.secretRef is required when exit.mode is Session",
        ),
        (
            managed(json!({"exit": {"mode": "Rotating"}, "maxLeases": 50})),
            "exit.mode must be Static when mode is Managed",
        ),
        (
            external(json!({
                "exit": {"mode": "Rotating"}, "maxLeases": 50,
                "healthCheck": {"expect": {"exitIP": "203.0.113.7"}},
            })),
            "healthCheck.expect.exitIP is forbidden",
        ),
        (
            managed(json!({"healthCheck": {"intervalSeconds": 5, "timeoutSeconds": 6}})),
            "timeoutSeconds must not exceed intervalSeconds",
        ),
        (
            managed(json!({"healthCheck": {"probes": ["ftp://h"]}})),
            "spec.healthCheck.probes[0]",
        ),
        (
            managed(json!({"healthCheck": {"probeUrl": "ftp://x"}})),
            "probeUrl must be an http:// or https:// URL",
        ),
        (
            managed(json!({"healthCheck": {"expectedStatusCodes": []}})),
            "expectedStatusCodes",
        ),
        (managed(json!({"maxLeases": -1})), "spec.maxLeases"),
    ] {
        let Err(refused) = dry_run(proxies, "Proxy", &spec).await else {
            panic!("{spec} was accepted");
        };
        assert!(refused.contains(message), "{spec}: {refused}");
    }
}

async fn the_spec_of_a_pool_is_validated(pools: &Api<DynamicObject>) {
    // The rules of a Proxy apply to the template too.
    let template = json!({"template": {"spec": {"mode": "External"}}});
    let refused = dry_run(pools, "ProxyPool", &template).await.unwrap_err();
    assert!(refused.contains("endpoint is required"), "{refused}");
    let with = |extra| merged(json!({"template": {"spec": {"provider": "local"}}}), extra);
    let strategy = |strategy| with(json!({"strategy": strategy}));
    for spec in [
        strategy(json!({"maxSurge": 0, "maxUnavailable": 1})),
        strategy(json!({"maxSurge": "100%", "maxUnavailable": "0%"})),
        strategy(json!({"maxSurge": 1, "minReadySeconds": 60})),
        with(json!({"limits": {"replicas": 0, "pricePerHour": "0.50"}})),
        with(json!({"placements": [{"pricePerHour": "0.0084"}], "maxAgeSeconds": 600})),
    ] {
        assert_eq!(dry_run(pools, "ProxyPool", &spec).await, Ok(()), "{spec}");
    }
    for (spec, message) in [
        (
            strategy(json!({"maxSurge": 0})),
            "maxUnavailable may not be 0",
        ),
        (
            strategy(json!({"maxSurge": "0%", "maxUnavailable": "0%"})),
            "maxUnavailable may not be 0",
        ),
        (strategy(json!({"maxSurge": -1})), "maxSurge must be"),
        (strategy(json!({"maxSurge": "101%"})), "maxSurge must be"),
        (
            strategy(json!({"maxUnavailable": "5"})),
            "maxUnavailable must be",
        ),
        (strategy(json!({"minReadySeconds": -1})), "minReadySeconds"),
        (with(json!({"maxAgeSeconds": 599})), "spec.maxAgeSeconds"),
        (
            with(json!({"limits": {"pricePerHour": "1,50"}})),
            "spec.limits.pricePerHour",
        ),
        (
            with(json!({"placements": [{"provider": "A_b"}]})),
            "spec.placements[0].provider",
        ),
        (
            with(json!({"placements": [{"machineType": ""}]})),
            "spec.placements[0].machineType",
        ),
        (
            with(json!({"placements": [{"pricePerHour": "-1"}]})),
            "spec.placements[0].pricePerHour",
        ),
    ] {
        let Err(refused) = dry_run(pools, "ProxyPool", &spec).await else {
            panic!("{spec} was accepted");
        };
        assert!(refused.contains(message), "{spec}: {refused}");
    }
}

async fn a_long_name_of_a_pool_is_refused(pools: &Api<DynamicObject>) {
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let spec = json!({"template": {"spec": {"provider": "local"}}});
    let long = object("ProxyPool", &"x".repeat(58), &spec);
    let refused = pools.create(&params, &long).await.unwrap_err().to_string();
    assert!(refused.contains("at most 57 characters"), "{refused}");
}

/// The spec of a pool whose members come from a list in a Secret. `template` is added to the spec
/// of the template, and `extra` to that of the pool.
fn listed(template: Value, extra: Value) -> Value {
    let template = merged(json!({"mode": "External"}), template);
    let spec = json!({
        "external": {"listFrom": {"secretRef": {"name": "vendor"}}},
        "template": {"spec": template},
    });
    merged(spec, extra)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_with_a_list_refuses_what_the_list_decides() {
    let client = cluster().await.client().await.unwrap();
    namespace(&client, "lists").await;
    let pools = untyped("lists", "ProxyPool").await;
    let session = exit_with_sessions();
    for spec in [
        listed(json!({}), json!({})),
        listed(json!({"exit": session, "maxLeases": 50}), json!({})),
    ] {
        assert_eq!(dry_run(&pools, "ProxyPool", &spec).await, Ok(()), "{spec}");
    }
    for (spec, message) in [
        (
            listed(json!({}), json!({"replicas": 3})),
            "has one member for each line of the list and cannot be scaled",
        ),
        (
            listed(json!({"mode": "Managed", "provider": "local"}), json!({})),
            "set template.spec.mode to External",
        ),
        (
            listed(json!({"endpoint": {"host": "h", "port": 1}}), json!({})),
            "template.spec.endpoint is forbidden with external.listFrom",
        ),
        (
            listed(json!({"auth": {"secretRef": {"name": "s"}}}), json!({})),
            "template.spec.auth is forbidden with external.listFrom",
        ),
        (
            listed(json!({}), json!({"placements": [{"provider": "a"}]})),
            "a placement cannot name a provider",
        ),
        (
            listed(json!({}), json!({"placements": [{"machineType": "a"}]})),
            "a placement cannot name a machineType",
        ),
        (
            listed(json!({}), json!({"maxAgeSeconds": 600})),
            "maxAgeSeconds, placements and limits are forbidden",
        ),
        (
            listed(json!({}), json!({"surplusTimeoutSeconds": 600})),
            "surplusTimeoutSeconds is forbidden with external.listFrom",
        ),
        (
            listed(json!({}), json!({"replaceBanned": {}})),
            "replaceBanned needs machines that the operator creates",
        ),
        (
            listed(json!({}), json!({"ipv6PrefixLength": 48})),
            "ipv6PrefixLength must be 64",
        ),
        (
            listed(json!({"exit": session}), json!({})),
            "maxLeases is required",
        ),
    ] {
        let refused = dry_run(&pools, "ProxyPool", &spec)
            .await
            .expect_err(&spec.to_string());
        assert!(refused.contains(message), "{spec}: {refused}");
    }

    let created = create(
        &pools,
        &object("ProxyPool", "vendor", &listed(json!({}), json!({}))),
    )
    .await;
    let list = &created.data["spec"]["external"]["listFrom"]["secretRef"];
    assert_eq!(list["key"], "proxies");
    let cluster = cluster().await;
    let scale = ["scale", "pxp/vendor", "-n", "lists", "--replicas=3"];
    let (ok, text) = try_kubectl(cluster, &scale);
    assert!(!ok, "{text}");
    assert!(text.contains("add or remove lines"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mode_and_provider_are_immutable_in_proxies_but_not_in_templates() {
    let client = cluster().await.client().await.unwrap();
    namespace(&client, "immutable").await;
    let proxies = untyped("immutable", "Proxy").await;
    let proxy = object("Proxy", "p", &json!({"provider": "local"}));
    create(&proxies, &proxy).await;
    let patch = async |change: Value| {
        let patch = Patch::Merge(json!({"spec": change}));
        let patched = proxies.patch("p", &PatchParams::default(), &patch).await;
        patched.map(drop).map_err(|error| error.to_string())
    };
    for change in [
        json!({"port": 8080, "paused": true}),
        json!({"scheme": "socks5"}),
        json!({"scheme": null}),
    ] {
        assert_eq!(patch(change).await, Ok(()));
    }
    let refused = patch(json!({"provider": "other"})).await.unwrap_err();
    assert!(refused.contains("provider is immutable"), "{refused}");
    let external = json!({
        "mode": "External", "provider": null, "endpoint": {"host": "h", "port": 1},
    });
    let refused = patch(external).await.unwrap_err();
    assert!(refused.contains("mode is immutable"), "{refused}");

    let pools = untyped("immutable", "ProxyPool").await;
    let spec = json!({"template": {"spec": {"provider": "local"}}});
    create(&pools, &object("ProxyPool", "pool", &spec)).await;
    let change = json!({"spec": {"template": {"spec": {"provider": "other"}}}});
    crate::support::patch(&pools, "pool", change).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kubectl_explains_and_lists_our_kinds() {
    let cluster = cluster().await;
    let client = cluster.client().await.unwrap();
    namespace(&client, "kubectl").await;
    for (path, sentence) in [
        ("proxy.spec", "maxLeases\t<integer>"),
        ("proxy.spec", "How many leases the proxy may have at once."),
        ("proxy.spec", "enum: Managed, External"),
        (
            "px.spec.healthCheck.probeUrl",
            "The URL to request through the proxy.",
        ),
        (
            "pxp.spec.template.spec.exit",
            "Whether the proxy has one exit IP or many",
        ),
    ] {
        // kube-apiserver publishes the schema of a new kind in the background.
        wait_for(&format!("{sentence:?} in explain {path}"), async || {
            let (ok, text) = try_kubectl(cluster, &["explain", path]);
            (ok && text.contains(sentence)).then_some(())
        })
        .await;
    }

    let sample = "config/samples/proxy_external.yaml";
    kubectl(cluster, &["apply", "-n", "kubectl", "-f", sample]);
    let api: Api<Proxy> = Api::namespaced(client, "kubectl");
    let endpoint = json!({"scheme": "http", "host": "gateway.vendor.example.com", "port": 8080});
    let status = Patch::Merge(json!({"status": {"phase": "Cordoned", "endpoint": endpoint}}));
    api.patch_status("vendor-0", &PatchParams::default(), &status)
        .await
        .unwrap();
    let text = kubectl(cluster, &["get", "px", "-n", "kubectl"]);
    let rows: Vec<Vec<_>> = text
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    let columns = ["MODE", "PROVIDER", "PHASE", "ADDRESS", "HEALTHY", "AGE"];
    assert_eq!(rows[0][1..], columns);
    let expected = [
        "vendor-0",
        "External",
        "Cordoned",
        "gateway.vendor.example.com",
    ];
    assert_eq!(rows[1][..4], expected);
    let text = kubectl(cluster, &["get", "crawl", "-n", "kubectl", "-o", "wide"]);
    for column in ["EXIT", "ZONE", "REASON"] {
        assert!(text.contains(column), "{text}");
    }

    for (selector, count) in [("spec.mode=External", 1), ("spec.mode=Managed", 0)] {
        let list = api
            .list(&ListParams::default().fields(selector))
            .await
            .unwrap();
        assert_eq!(list.items.len(), count, "{selector}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_samples_can_be_applied_strictly_and_without_warnings() {
    let cluster = cluster().await;
    let strict = ["apply", "--dry-run=server", "--validate=strict"];
    let flags = [&strict[..], &["-f", "config/samples/"]].concat();
    let (ok, text) = try_kubectl(cluster, &flags);
    assert!(ok, "{text}");
    assert!(!text.contains("Warning"), "{text}");
}

/// Returns true if the operator has this permission.
async fn is_allowed(verb: &str, group: &str, resource: &str, subresource: &str) -> bool {
    let client = cluster().await.client().await.unwrap();
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SubjectAccessReview",
        "metadata": {},
        "spec": {
            "user": "system:serviceaccount:proxy-operator:proxy-operator",
            "groups": ["system:serviceaccounts", "system:authenticated"],
            "resourceAttributes": {
                "verb": verb, "group": group, "resource": resource,
                "subresource": subresource, "namespace": "default",
            },
        },
    });
    let reviews: Api<SubjectAccessReview> = Api::all(client);
    let review = serde_json::from_value(review).unwrap();
    let answer = reviews
        .create(&PostParams::default(), &review)
        .await
        .unwrap();
    answer.status.unwrap().allowed
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operators_role_is_sufficient_and_does_not_include_all_secrets() {
    let ours = "crawl.example.com";
    let leases = "leases.crawl.example.com";
    for (verb, group, resource, subresource) in [
        ("update", ours, "proxies", "status"),
        ("update", ours, "proxypools", "status"),
        ("get", leases, "proxyendpoints", ""),
        ("list", leases, "proxyendpoints", ""),
        ("get", leases, "leasedemands", ""),
    ] {
        assert!(
            is_allowed(verb, group, resource, subresource).await,
            "{verb} {resource}"
        );
    }
    for (verb, group, resource) in [
        ("get", "", "secrets"),
        ("list", "", "pods"),
        ("get", "", "namespaces"),
        ("create", leases, "proxyleases"),
        ("update", ours, "proxypools"),
        ("delete", ours, "proxypools"),
    ] {
        assert!(
            !is_allowed(verb, group, resource, "").await,
            "{verb} {resource}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nonsense_in_fallback_pools_prices_and_budgets_is_refused_with_field_and_remedy() {
    namespace(&cluster().await.client().await.unwrap(), "costs").await;
    let pools = untyped("costs", "ProxyPool").await;
    let valid = json!({"fallbackPools": ["a", "b"], "pricePerGB": "0.01", "budgetPerDay": "0.5"});
    let valid = listed(json!({}), valid);
    for spec in [&valid, &listed(json!({}), json!({"pricePerGB": "0"}))] {
        assert_eq!(dry_run(&pools, "ProxyPool", spec).await, Ok(()));
    }
    for (field, value, remedy) in [
        // `dry_run` gives the pool the name `x`.
        ("fallbackPools", json!(["a", "x"]), "remove its own name"),
        ("fallbackPools", json!(["a", "b", "a"]), "each pool once"),
        ("fallbackPools", json!(["team/a"]), "without a namespace"),
        ("pricePerGB", json!("-1"), "a number from 0"),
        ("pricePerGB", json!("$4"), "without a currency"),
        ("pricePerGB", json!("0.00"), "set the price"),
        ("pricePerGB", Value::Null, "set the price"),
        ("budgetPerDay", json!("-20"), "a number above 0"),
        ("budgetPerDay", json!("0.0"), "leave it out for no limit"),
    ] {
        let mut spec = valid.clone();
        spec[field] = value;
        let refused = dry_run(&pools, "ProxyPool", &spec).await.unwrap_err();
        assert!(
            refused.contains(&format!("spec.{field}")),
            "{spec}: {refused}"
        );
        assert!(refused.contains(remedy), "{spec}: {refused}");
    }
}
