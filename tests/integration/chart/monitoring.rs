//! Tests the chart's objects for monitoring: the PrometheusRule with the alerts, and the ConfigMap with the Grafana dashboard.

use clap::Parser;
use proxy_operator::args::Args;
use serde_json::Value;

use super::{ALERTS, find, render, run_helm};
use crate::monitoring::{dashboard, rules, rules_of};

fn rendered_rules(values: &[&str]) -> Vec<Value> {
    let all = render(&[&[ALERTS], values].concat());
    rules_of(&find(&all, "PrometheusRule", "proxy-operator")["spec"])
}

#[test]
fn the_objects_have_the_content_of_the_files() {
    assert_eq!(rendered_rules(&[]), rules());
    let all = render(&["grafanaDashboard.enabled=true"]);
    let config_map = find(&all, "ConfigMap", "proxy-operator-dashboard");
    assert_eq!(config_map["metadata"]["labels"]["grafana_dashboard"], "1");
    let text = config_map["data"]["proxy-operator.json"].as_str().unwrap();
    assert_eq!(serde_json::from_str::<Value>(text).unwrap(), dashboard());
}

#[test]
fn alerts_can_be_left_out_and_link_to_a_copy_of_the_manual() {
    let rules = rendered_rules(&[
        "proxies.enabled=false",
        r#"prometheusRule.disabled=["AutoScalerForbidden", "ProxyOperatorReconcileErrors"]"#,
        r#"prometheusRule.runbookURL="https://example.com/on-call""#,
    ]);
    let links = rules.iter().map(|rule| &rule["annotations"]["runbook_url"]);
    assert_eq!(
        links.collect::<Vec<_>>(),
        [
            "https://example.com/on-call#proxyoperatordown",
            "https://example.com/on-call#autoscalermetricsfailed",
            "https://example.com/on-call#autoscalercontested",
        ]
    );
    let misspelled = run_helm(&[ALERTS, r#"prometheusRule.disabled=["LeaseApiDown"]"#]);
    let error = String::from_utf8(misspelled.stderr).unwrap();
    assert!(error.contains("prometheusRule.disabled"), "{error}");
}

#[test]
fn single_proxies_have_metrics_unless_the_value_turns_them_off() {
    let is_off = |values: &[&str]| {
        let operator = find(&render(values), "Deployment", "proxy-operator");
        let container = &operator["spec"]["template"]["spec"]["containers"][0];
        let flags = container["args"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(Value::as_str);
        let args = Args::try_parse_from(["proxy-operator"].into_iter().chain(flags));
        args.unwrap().operator.health.no_per_proxy_metrics
    };
    assert!(!is_off(&[]));
    assert!(is_off(&["operator.perProxyMetrics=false"]));
}
