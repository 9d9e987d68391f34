//! Tests of a Proxy's defaults and CEL rules, and of which proxies accept leases.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::*;
use crate::conditions::{self, ConditionUpdate};
use crate::endpoint::Scheme;

fn proxy(spec: Value) -> Proxy {
    Proxy::new("p", serde_json::from_value(spec).unwrap())
}

fn managed() -> Value {
    json!({"mode": "Managed", "provider": "local"})
}

fn external() -> Value {
    json!({"mode": "External", "endpoint": {"host": "203.0.113.7", "port": 3128}})
}

/// Replaces top-level fields of `base`; null removes a field.
fn with(base: Value, changes: &Value) -> Value {
    let mut merged = base;
    for (key, value) in changes.as_object().unwrap() {
        let object = merged.as_object_mut().unwrap();
        if value.is_null() {
            object.remove(key);
        } else {
            object.insert(key.clone(), value.clone());
        }
    }
    merged
}

#[test]
fn omitted_fields_take_the_documented_defaults() {
    let spec: ProxySpec = serde_json::from_value(json!({"provider": "local"})).unwrap();
    assert_eq!(spec, ProxySpec::managed("local"));
    assert_eq!(
        serde_json::to_value(&spec).unwrap(),
        json!({
            "mode": "Managed",
            "provider": "local",
            "exit": {"mode": "Static"},
            "port": 3128,
            "maxLeases": 5,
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
}

#[test]
fn zero_max_leases_survives_a_round_trip() {
    let spec: ProxySpec =
        serde_json::from_value(with(managed(), &json!({"maxLeases": 0}))).unwrap();
    assert_eq!(serde_json::to_value(&spec).unwrap()["maxLeases"], json!(0));
}

#[test]
fn valid_specs_pass_the_rules() {
    for spec in [
        managed(),
        external(),
        with(managed(), &json!({"scheme": "socks5"})),
        with(
            managed(),
            &json!({"cloudInit": {"inline": "#cloud-config"}}),
        ),
        with(
            managed(),
            &json!({"cloudInit": {"secretRef": {"name": "ci"}}}),
        ),
        with(
            managed(),
            &json!({"auth": {"generate": true, "rotateSeconds": 3600}}),
        ),
        with(
            external(),
            &json!({"auth": {"secretRef": {"name": "vendor"}}}),
        ),
        with(
            external(),
            &json!({"auth": {"allowedCIDRs": ["198.51.100.0/24", "2001:db8::/32"]}}),
        ),
        with(
            external(),
            &json!({
                "exit": {"mode": "Session", "session": {"usernameTemplate": "c-{{session}}"}},
                "auth": {"secretRef": {"name": "vendor"}},
                "healthCheck": {"expect": {"country": "US"}},
            }),
        ),
        with(external(), &json!({"exit": {"mode": "Rotating"}})),
        with(
            external(),
            &json!({"endpoint": {"scheme": "socks5", "host": "gw.example.com", "port": 1080}}),
        ),
        with(
            external(),
            &json!({"endpoint": {"host": "2001:db8::7", "port": 1080}}),
        ),
    ] {
        let result = proxy(spec.clone()).validate_cel();
        assert!(result.is_ok(), "{spec}: {result:?}");
    }
}

#[test]
fn errors_of_rules_say_what_to_do() {
    for (spec, message) in [
        (json!({"mode": "Managed"}), "provider is required"),
        (
            with(external(), &json!({"provider": "local"})),
            "provider is forbidden",
        ),
        (json!({"mode": "External"}), "endpoint is required"),
        (
            with(
                managed(),
                &json!({"endpoint": {"host": "203.0.113.7", "port": 1}}),
            ),
            "endpoint is forbidden",
        ),
        (
            with(external(), &json!({"scheme": "socks5"})),
            "scheme is forbidden when mode is External: set endpoint.scheme",
        ),
        (
            with(
                external(),
                &json!({"endpoint": {"host": "u:p@203.0.113.7", "port": 1}}),
            ),
            "host must be a DNS name or an IP address",
        ),
        (
            with(managed(), &json!({"cloudInit": {}})),
            "exactly one of inline and secretRef",
        ),
        (
            with(
                managed(),
                &json!({"cloudInit": {"inline": "x", "secretRef": {"name": "y"}}}),
            ),
            "exactly one of inline and secretRef",
        ),
        (
            with(managed(), &json!({"cloudInit": {"inline": " \n"}})),
            "inline is empty, and an instance without a configuration runs no proxy",
        ),
        (
            with(
                managed(),
                &json!({"auth": {"generate": true, "secretRef": {"name": "y"}}}),
            ),
            "secretRef and generate exclude each other",
        ),
        (
            with(managed(), &json!({"auth": {"perLease": true}})),
            "perLease needs a key",
        ),
        (
            with(
                managed(),
                &json!({"auth": {"perLease": true, "generate": true}, "scheme": "socks5"}),
            ),
            "auth.perLease is forbidden with the scheme socks5",
        ),
        (
            with(
                managed(),
                &json!({"auth": {"perLease": true, "generate": true}, "maxLeases": 1001}),
            ),
            "maxLeases must be at most 1000",
        ),
        (
            with(
                external(),
                &json!({"auth": {"perLease": true, "secretRef": {"name": "s"}}, "exit": {"mode": "Rotating"}, "maxLeases": 5}),
            ),
            "a vendor's gateway cannot check such logins",
        ),
        (
            with(managed(), &json!({"auth": {"rotateSeconds": 3600}})),
            "rotateSeconds needs generate",
        ),
        (
            with(external(), &json!({"auth": {"generate": true}})),
            "auth.generate is forbidden",
        ),
        (
            with(
                managed(),
                &json!({"auth": {"allowedCIDRs": ["198.51.100.7"]}}),
            ),
            "must be networks in CIDR notation",
        ),
        (
            with(external(), &json!({"exit": {"mode": "Session"}})),
            "session is required",
        ),
        (
            with(
                external(),
                &json!({"exit": {"mode": "Session", "session": {"usernameTemplate": "c-{{session}}"}}}),
            ),
            "auth.secretRef is required when exit.mode is Session",
        ),
        (
            with(managed(), &json!({"exit": {"mode": "Rotating"}})),
            "exit.mode must be Static when mode is Managed",
        ),
        (
            with(
                external(),
                &json!({
                    "exit": {"mode": "Rotating"},
                    "healthCheck": {"expect": {"exitIP": "203.0.113.7"}},
                }),
            ),
            "healthCheck.expect.exitIP is forbidden",
        ),
        (
            with(
                external(),
                &json!({"exit": {"session": {"usernameTemplate": "c-{{session}}"}}}),
            ),
            "session is forbidden unless",
        ),
        (
            with(
                external(),
                &json!({"exit": {"mode": "Session", "session": {"usernameTemplate": "customer-x-y"}}}),
            ),
            "must contain {{session}}",
        ),
        (
            with(
                managed(),
                &json!({"healthCheck": {"intervalSeconds": 5, "timeoutSeconds": 6}}),
            ),
            "timeoutSeconds must not exceed intervalSeconds",
        ),
        (
            with(managed(), &json!({"healthCheck": {"probeUrl": "ftp://x"}})),
            "probeUrl must be an http:// or https:// URL",
        ),
        (
            with(managed(), &json!({"healthCheck": {"probeUrl": ""}})),
            "probeUrl must be an http:// or https:// URL",
        ),
        (
            with(
                managed(),
                &json!({"healthCheck": {"probeUrl": "https://user@host/"}}),
            ),
            "without user name",
        ),
    ] {
        let errors = proxy(spec.clone())
            .validate_cel()
            .expect_err(&spec.to_string());
        assert!(errors.to_string().contains(message), "{spec}: {errors}");
    }
}

#[test]
fn sessions_have_the_length_and_the_characters_that_the_vendor_accepts() {
    let session =
        json!({"usernameTemplate": "{{username}}-s-{{session}}", "length": 6, "alphabet": "01"});
    let session: ExitSession = serde_json::from_value(session).unwrap();
    // The bytes 0, 1, 2, … pick the two characters of the alphabet in turn.
    let seed = std::array::from_fn(|index| u8::try_from(index).unwrap());
    assert_eq!(session.session(&seed), "010101");
    assert_eq!(
        session.username("customer-x", "010101"),
        "customer-x-s-010101"
    );
    assert!(session.needs_username());
}

#[test]
fn mode_and_provider_are_immutable_and_other_fields_are_not() {
    let old = proxy(managed());
    let changed = proxy(with(
        managed(),
        &json!({"scheme": "socks5", "port": 8080, "maxLeases": 0, "cordoned": true}),
    ));
    assert!(changed.validate_cel_update(&old).is_ok());

    let other_provider = proxy(with(managed(), &json!({"provider": "gcp"})));
    let errors = other_provider
        .validate_cel_update(&old)
        .unwrap_err()
        .to_string();
    assert!(errors.contains("provider is immutable"), "{errors}");

    let errors = proxy(external())
        .validate_cel_update(&old)
        .unwrap_err()
        .to_string();
    assert!(errors.contains("mode is immutable"), "{errors}");
    assert!(errors.contains("provider is immutable"), "{errors}");
}

#[test]
fn probes_replace_probe_url() {
    let mut check = HealthCheck::default();
    assert_eq!(check.probe_urls(), ["https://www.gstatic.com/generate_204"]);
    assert!(!check.has_custom_probe_urls());
    check.probes = vec![
        "https://a.example.com".into(),
        "https://b.example.com".into(),
    ];
    assert_eq!(
        check.probe_urls(),
        ["https://a.example.com", "https://b.example.com"]
    );
    assert!(check.has_custom_probe_urls());
}

/// A healthy proxy with an address.
fn ready() -> Proxy {
    let mut proxy = proxy(managed());
    let mut status = ProxyStatus {
        endpoint: Some(Endpoint {
            scheme: Scheme::Http,
            host: "127.1.0.1".into(),
            port: 3128,
        }),
        ..ProxyStatus::default()
    };
    let healthy = ConditionUpdate::new(
        conditions::HEALTHY,
        true,
        conditions::REASON_PROBE_SUCCEEDED,
        "",
    );
    conditions::set(&mut status.conditions, healthy, None, Timestamp::UNIX_EPOCH);
    proxy.status = Some(status);
    proxy
}

#[test]
fn a_proxy_that_does_not_accept_leases_has_a_reason() {
    assert_eq!(ready().accepts_leases(), Ok(()));

    let mut cordoned = ready();
    cordoned.spec.cordoned = true;
    assert_eq!(cordoned.accepts_leases(), Err(NotAccepting::Cordoned));

    let mut unleasable = ready();
    unleasable.spec.max_leases = 0;
    assert_eq!(unleasable.accepts_leases(), Err(NotAccepting::Unleasable));

    assert_eq!(
        proxy(managed()).accepts_leases(),
        Err(NotAccepting::Unhealthy)
    );

    let mut without_address = ready();
    without_address.status.as_mut().unwrap().endpoint = None;
    assert_eq!(
        without_address.accepts_leases(),
        Err(NotAccepting::Unhealthy)
    );
    assert_eq!(NotAccepting::Unhealthy.reason(), "Unhealthy");
}

#[test]
fn a_proxy_is_drained_because_of_its_deletion_its_spec_or_its_condition() {
    let mut deleted = ready();
    deleted.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    assert_eq!(deleted.accepts_leases(), Err(NotAccepting::Draining));

    let mut drained_by_spec = ready();
    drained_by_spec.spec.drain = true;
    drained_by_spec.spec.cordoned = true;
    assert_eq!(
        drained_by_spec.accepts_leases(),
        Err(NotAccepting::Draining)
    );

    // The condition Drained stops new leases whether it is False or True.
    for status in [false, true] {
        let mut replaced = ready();
        let drained =
            ConditionUpdate::new(conditions::DRAINED, status, conditions::REASON_DRAINING, "");
        let list = &mut replaced.status.as_mut().unwrap().conditions;
        conditions::set(list, drained, None, Timestamp::UNIX_EPOCH);
        assert_eq!(replaced.accepts_leases(), Err(NotAccepting::Draining));
    }
}

#[test]
fn the_secret_of_generated_credentials_is_named_after_the_proxy() {
    assert_eq!(proxy(managed()).credentials_secret(), None);
    let own = proxy(with(
        managed(),
        &json!({"auth": {"secretRef": {"name": "s"}}}),
    ));
    assert_eq!(own.credentials_secret().as_deref(), Some("s"));
    let generated = proxy(with(managed(), &json!({"auth": {"generate": true}})));
    assert_eq!(
        generated.credentials_secret().as_deref(),
        Some("p-proxy-auth")
    );
}

#[test]
fn a_placeholder_that_does_not_exist_is_named() {
    // Each row has a template of the user name, and the placeholder that the message must name.
    for (template, unknown) in [
        ("{{username}}-session-{{session}}", None),
        ("{{username}}-{{country}}-{{session}}", Some("{{country}}")),
        ("{username}-{{session}}-{city}", Some("{username}")),
        ("{{ username }}-{{session}}", Some("{{ username }}")),
        ("{{password}}-{{session}}", Some("{{password}}")),
        ("{{session}}-{{grün\n", Some(r"{{grün\n")),
        ("{{session}}}-x", Some("}")),
    ] {
        let session = ExitSession {
            username_template: template.into(),
            ..ExitSession::default()
        };
        let message = session.describe_unknown_placeholder();
        let named = message
            .as_ref()
            .and_then(|text| text.split(" is no ").next());
        assert_eq!(named, unknown, "{template}");
    }
}
