//! Tests the chart as other tools hand it to Helm: copied, as a dependency, and with the values of an older release.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::{chart, find, printed, render, template};
use crate::support::repository;

/// Copies a folder. It leaves out symbolic links, as Flux does.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy(&entry.path(), &target);
        } else if kind.is_file() {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[test]
fn a_copy_without_links_is_whole_and_one_without_crds_or_roles_fails() {
    let whole = |chart: &Path| printed(template(chart, &[]).arg("--include-crds"));
    let folder = tempfile::tempdir().unwrap();
    copy(&chart(), folder.path());
    assert_eq!(whole(folder.path()), whole(&chart()));
    for lost in ["rbac/", "crds/"] {
        fs::remove_dir_all(folder.path().join(lost)).unwrap();
        let output = template(folder.path(), &[]).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success(), "{error}");
        assert!(error.contains(lost), "{error}");
    }
}

/// `helm upgrade --reuse-values` puts the values of the installed release in the place of values.yaml.
#[test]
fn the_values_of_earlier_releases_get_the_defaults_of_today() {
    let folder = tempfile::tempdir().unwrap();
    copy(&chart(), folder.path());
    let values = [
        r#"image.repository="mine""#,
        "demo.enabled=true",
        "serviceMonitor.enabled=true",
        "networkPolicy.enabled=true",
        "operator.livenessProbe.timeoutSeconds=3",
        // Earlier releases had lower memory limits. Helm's --reuse-values keeps those, so users set the new ones themselves.
        r#"operator.resources.limits.memory="512Mi""#,
        r#"leaseApiserver.resources.limits.memory="768Mi""#,
    ];
    let installed = render(&values);
    for release in ["0.1.0", "last"] {
        let defaults = repository().join(format!("tests/released/{release}/default-values.yaml"));
        fs::copy(defaults, folder.path().join("values.yaml")).unwrap();
        let upgraded = printed(&mut template(folder.path(), &values));
        assert_eq!(upgraded, installed, "{release}");
    }
}

#[test]
fn values_reach_their_places_in_the_rendered_objects() {
    let cases: Vec<Value> = serde_saphyr::from_str(include_str!("effects_of_values.yaml")).unwrap();
    for case in cases {
        let values = tempfile::NamedTempFile::new().unwrap();
        fs::write(&values, case["values"].to_string()).unwrap();
        let all = printed(template(&chart(), &[]).arg("--values").arg(values.path()));
        for (key, kind) in [
            ("deployments", "Deployment"),
            ("clusterRoles", "ClusterRole"),
            ("priorityLevels", "PriorityLevelConfiguration"),
            ("networkPolicies", "NetworkPolicy"),
            ("prometheusRules", "PrometheusRule"),
        ] {
            for (name, texts) in case[key].as_object().into_iter().flatten() {
                let object = find(&all, kind, name).to_string();
                for text in texts.as_array().unwrap() {
                    let is_there = object.contains(text.as_str().unwrap());
                    assert!(is_there, "{text} in {object}");
                }
            }
        }
    }
}

#[test]
fn the_chart_works_as_a_dependency() {
    let folder = tempfile::tempdir().unwrap();
    let parent = folder.path();
    copy(&chart(), &parent.join("charts/proxy-operator"));
    let dependency =
        json!({"name": "proxy-operator", "version": "*", "condition": "proxy-operator.enabled"});
    let description = json!({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]});
    fs::write(parent.join("Chart.yaml"), description.to_string()).unwrap();
    fs::create_dir(parent.join("templates")).unwrap();
    let same_name = r#"{{ define "labels" }}from: parent{{ end }}"#;
    fs::write(parent.join("templates/_helpers.tpl"), same_name).unwrap();

    let global = r#"global={"imagePullSecrets": ["a", {"name": "b"}], "priorityClassName": "high", "other": 1}"#;
    let all = printed(&mut template(
        parent,
        &["proxy-operator.enabled=true", global],
    ));
    assert!(!all.contains("from: parent"));
    let pod = &find(&all, "Deployment", "lease-apiserver")["spec"]["template"]["spec"];
    assert_eq!(
        pod["imagePullSecrets"],
        json!([{"name": "a"}, {"name": "b"}])
    );
    assert_eq!(pod["priorityClassName"], "high");

    let off = printed(&mut template(parent, &["proxy-operator.enabled=false"]));
    assert_eq!(off.trim(), "");
    assert_eq!(render(&["enabled=false", "demo.enabled=true"]).trim(), "");
}
