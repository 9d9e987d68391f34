//! The MetricProfiles and AutoScalers of the closed-loop tests. They come from where a user would copy them: the docs, the
//! sample, or the output of `kubectl px autoscaler import`.

use devcluster::Cluster;
use regex::Regex;
use serde_json::{Value, json};

use crate::docs::code_blocks;
use crate::support::{program, repository};

/// A MetricProfile and an AutoScaler that uses it.
pub(super) struct Manifests {
    pub(super) profile: Value,
    pub(super) scaler: Value,
}

impl Manifests {
    /// The first example of docs/scale/autoscaler.md.
    pub(super) fn first_example() -> Self {
        let blocks = code_blocks("docs/scale/autoscaler.md");
        let applied = blocks.iter().filter_map(|(_, script)| {
            let (_, rest) = script.split_once("<<'END'\n")?;
            let (yaml, _) = rest.split_once("\nEND\n")?;
            Some(yaml)
        });
        Self::parse(&applied.collect::<Vec<_>>().join("\n---\n"))
    }

    /// The first example with a profile that is still stored in clusters: its coverage misses pods that are not scraped.
    pub(super) fn old_example() -> Self {
        let labels = r#"{namespace="{{namespace}}", app="{{name}}"}"#;
        let mut example = Self::first_example();
        example.profile["spec"] = json!({
            "source": "main",
            "kind": "Total",
            "query": format!("sum(rate(http_requests_total{labels}[1m]))"),
            "freshness": {"query": format!("min(timestamp(http_requests_total{labels}))"), "maxAgeSeconds": 60},
            "staleMayScaleUp": true,
            "coverage": {"query": format!("avg(up{labels})"), "minimum": 1},
        });
        example
    }

    /// The sample, without its scheduled minimums, which would make the result depend on the time of day.
    pub(super) fn sample() -> Self {
        let path = repository().join("config/samples/autoscaler.yaml");
        let mut sample = Self::parse(&std::fs::read_to_string(path).unwrap());
        sample.scaler["spec"]["floors"] = json!([]);
        sample
    }

    /// What `kubectl px autoscaler import` prints for an HPA.
    pub(super) async fn import(cluster: &Cluster, namespace: &str, hpa: &str) -> Self {
        let output = tokio::process::Command::new(program("kubectl-px").await)
            .args([
                "autoscaler",
                "import",
                "-n",
                namespace,
                &format!("hpa/{hpa}"),
            ])
            .env("KUBECONFIG", cluster.kubeconfig_path())
            .output()
            .await
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        Self::parse(&String::from_utf8(output.stdout).unwrap())
    }

    fn parse(yaml: &str) -> Self {
        let objects: Vec<Value> = serde_saphyr::from_multiple(yaml).unwrap();
        let first = |kind: &str| {
            objects
                .iter()
                .find(|object| object["kind"] == kind)
                .unwrap()
                .clone()
        };
        Self {
            profile: first("MetricProfile"),
            scaler: first("AutoScaler"),
        }
    }

    /// The query of the load of a workload.
    pub(super) fn query(&self, namespace: &str, name: &str) -> String {
        let query = self.profile["spec"]["query"].as_str().unwrap();
        query
            .replace("{{namespace}}", namespace)
            .replace("{{name}}", name)
    }

    /// Changes the names to those of a workload, and ends the dry run. The preset is removed, because benches/README.md has the times
    /// of the default settings.
    pub(super) fn apply_to(&mut self, namespace: &str, name: &str) {
        let profile = format!("{namespace}-{name}");
        self.profile["metadata"] = json!({"name": profile});
        self.profile["spec"]["allowedNamespaces"] = json!({"names": [namespace]});
        self.scaler["metadata"] = json!({"name": name});
        let spec = &mut self.scaler["spec"];
        spec["targetRef"]["name"] = json!(name);
        spec["metrics"][0]["metricProfileRef"] = json!(profile);
        spec["dryRun"] = json!(false);
        spec["preset"] = Value::Null;
    }

    /// Shortens all times, and halves the number of steps down. The range and the age of samples stay long enough to
    /// bridge a stall of the machine.
    pub(super) fn shorten(&mut self) {
        let text = self.profile.to_string();
        let query = self.profile["spec"]["query"].as_str().unwrap();
        let range = Regex::new(r"\[\d+[sm]\]").unwrap().find(query).unwrap();
        self.profile = serde_json::from_str(&text.replace(range.as_str(), "[20s]")).unwrap();
        self.profile["spec"]["freshness"]["maxAgeSeconds"] = json!(30);
        let spec = &mut self.scaler["spec"];
        spec["metrics"][0]["maxAgeSeconds"] = json!(30);
        spec["pollIntervalSeconds"] = json!(5);
        spec["behavior"]["scaleDownStabilizationSeconds"] = json!(20);
        spec["behavior"]["scaleDownMinIntervalSeconds"] = json!(0);
        spec["behavior"]["scaleDownMaxStep"] = json!("25%");
    }
}
