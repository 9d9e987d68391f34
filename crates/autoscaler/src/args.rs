//! The flags of the autoscaler.

use std::path::PathBuf;

use super::target::ScalableKind;

#[derive(Debug, clap::Args)]
#[group(id = "autoscale")]
pub struct Args {
    /// The Prometheus servers (YAML) that MetricProfiles name in `source`, see config/metric-sources. Without it, only
    /// metrics of the type LeaseDemand work.
    #[arg(long, value_name = "FILE")]
    pub metric_sources: Option<PathBuf>,

    /// The kinds that AutoScalers may scale, separated by commas. Each needs the permissions `get` and `update` for its
    /// subresource `scale`. With `get` for the kind itself, the operator also sees its ready replicas.
    #[arg(
        long,
        value_name = "KIND.GROUP,…",
        value_delimiter = ',',
        default_value = "Deployment.apps,StatefulSet.apps,ProxyPool.crawl.example.com"
    )]
    pub scalable_kinds: Vec<ScalableKind>,

    /// The highest `maxReplicas` that an AutoScaler may have.
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    pub max_replicas_limit: u32,
}
