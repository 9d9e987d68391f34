//! The output formats of `kubectl create lease` and `kubectl px lease rotate`.

use lease_client::Lease;
use serde_json::Value;

use super::proxy_environment::{NoProxyFlags, build_variables, render_exports};
use super::resource_name;
use crate::error::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// proxylease.leases.crawl.example.com/NAME.
    Name,
    /// The lease as JSON.
    Json,
    /// The lease as YAML.
    Yaml,
    /// The URL of the proxy.
    Url,
    /// Shell commands that set HTTP_PROXY and similar variables.
    Env,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DryRun {
    /// Create the lease.
    #[default]
    None,
    /// Print the lease and send nothing.
    Client,
    /// Let the server validate the lease and create nothing.
    Server,
}

/// Writes a lease that has a proxy. `no_proxy` and the host `api_server` are needed only for
/// `NO_PROXY` in the format `env`.
pub(crate) fn render_lease(
    lease: &Lease,
    format: Option<OutputFormat>,
    dry_run: DryRun,
    no_proxy: &NoProxyFlags,
    api_server: Option<&str>,
) -> Result<String, Error> {
    match format {
        None | Some(OutputFormat::Name | OutputFormat::Json | OutputFormat::Yaml) => {
            let object = serde_json::to_value(&lease.object).map_err(encoding_error)?;
            render_object(&object, format, dry_run)
        },
        Some(OutputFormat::Url) => Ok(format!("{}\n", lease.proxy_url().map_err(Error::Lease)?)),
        Some(OutputFormat::Env) => {
            let variables = build_variables(
                Some(lease),
                lease.proxy_url().map_err(Error::Lease)?,
                no_proxy,
                api_server,
            );
            Ok(render_exports(&variables))
        },
    }
}

/// Writes a lease in the formats that need no proxy, so that it also works for a dry run.
pub(crate) fn render_object(
    object: &Value,
    format: Option<OutputFormat>,
    dry_run: DryRun,
) -> Result<String, Error> {
    let metadata = &object["metadata"];
    let name = metadata["name"]
        .as_str()
        .or_else(|| metadata["generateName"].as_str());
    let id = format!("{}/{}", resource_name(), name.unwrap_or_default());
    let suffix = match dry_run {
        DryRun::None => "",
        DryRun::Client => " (dry run)",
        DryRun::Server => " (server dry run)",
    };
    match format {
        None => Ok(format!("{id} created{suffix}\n")),
        Some(OutputFormat::Name) => Ok(format!("{id}\n")),
        Some(OutputFormat::Json) => {
            let text = serde_json::to_string_pretty(&sorted(object)).map_err(encoding_error)?;
            Ok(format!("{}\n", indent_by_four(&text)))
        },
        Some(OutputFormat::Yaml) => {
            serde_saphyr::to_string(&sorted(object)).map_err(encoding_error)
        },
        Some(OutputFormat::Url | OutputFormat::Env) => Err(Error::Usage(
            "a dry run has no proxy: use -o name, json or yaml".to_owned(),
        )),
    }
}

fn encoding_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Output(std::io::Error::other(error))
}

/// Sorts the keys of all objects alphabetically, as kubectl prints them.
fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut entries: Vec<_> = fields.iter().map(|(k, v)| (k.clone(), sorted(v))).collect();
            entries.sort_by(|(left, _), (right, _)| left.cmp(right));
            Value::Object(entries.into_iter().collect())
        },
        Value::Array(items) => Value::Array(items.iter().map(sorted).collect()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.clone(),
    }
}

/// Doubles the indentation of JSON from two spaces to the four that kubectl uses.
fn indent_by_four(text: &str) -> String {
    let indent = |line: &str| {
        let depth = line.len() - line.trim_start_matches(' ').len();
        format!("{}{line}", " ".repeat(depth))
    };
    text.lines().map(indent).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object() -> Value {
        json!({"kind": "ProxyLease", "apiVersion": "leases.crawl.example.com/v1alpha1",
            "metadata": {"name": "shop-0"}, "spec": {"ttlSeconds": 300, "schemes": ["http"]}})
    }

    fn render(format: Option<OutputFormat>, dry_run: DryRun) -> String {
        render_object(&object(), format, dry_run).expect("rendered")
    }

    #[test]
    fn the_default_output_is_that_of_kubectl_create() {
        let id = "proxylease.leases.crawl.example.com/shop-0";
        assert_eq!(render(None, DryRun::None), format!("{id} created\n"));
        assert_eq!(
            render(None, DryRun::Client),
            format!("{id} created (dry run)\n")
        );
        assert_eq!(
            render(None, DryRun::Server),
            format!("{id} created (server dry run)\n")
        );
        assert_eq!(
            render(Some(OutputFormat::Name), DryRun::Client),
            format!("{id}\n")
        );
    }

    #[test]
    fn objects_are_printed_with_sorted_keys() {
        assert_eq!(
            render(Some(OutputFormat::Yaml), DryRun::Client),
            "apiVersion: leases.crawl.example.com/v1alpha1\nkind: ProxyLease\nmetadata:\n  \
             name: shop-0\nspec:\n  schemes:\n  - http\n  ttlSeconds: 300\n"
        );
        let text = render(Some(OutputFormat::Json), DryRun::Client);
        assert!(
            text.starts_with("{\n    \"apiVersion\": \"leases."),
            "{text}"
        );
        assert!(text.contains("\n        \"name\": \"shop-0\"\n"), "{text}");
    }

    #[test]
    fn a_dry_run_has_no_url() {
        let error = render_object(&object(), Some(OutputFormat::Url), DryRun::Client)
            .expect_err("there is no proxy");
        assert!(error.to_string().contains("dry run"));
    }
}
