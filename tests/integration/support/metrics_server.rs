//! Debian's Prometheus or VictoriaMetrics on loopback, with scrape targets that a test can change at any time.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use devcluster::{Cluster, Process};
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Prometheus,
    VictoriaMetrics,
}

pub(crate) struct MetricsServer {
    pub(crate) address: SocketAddr,
    cluster: &'static Cluster,
    name: String,
    backend: Backend,
    scrape_seconds: u32,
    process: parking_lot::Mutex<Option<Process>>,
}

impl MetricsServer {
    /// Starts a server without targets. `name` must be unique in the cluster. The server answers a moment later.
    pub(crate) fn start(
        cluster: &'static Cluster,
        name: &str,
        backend: Backend,
        scrape_seconds: u32,
    ) -> Self {
        let server = Self {
            address: SocketAddr::from(([127, 0, 0, 1], cluster.free_port().unwrap())),
            cluster,
            name: format!("{name}-metrics"),
            backend,
            scrape_seconds,
            process: parking_lot::Mutex::default(),
        };
        let config = json!({
            "global": {"scrape_interval": format!("{scrape_seconds}s")},
            "scrape_configs": [{"job_name": "pods", "file_sd_configs": [{"files": ["targets/*.json"]}]}],
        });
        std::fs::create_dir_all(server.folder().join("targets")).unwrap();
        std::fs::write(server.folder().join("config.yml"), config.to_string()).unwrap();
        server.start_empty();
        server
    }

    fn folder(&self) -> PathBuf {
        self.cluster.dir().join(&self.name)
    }

    /// Kills the server.
    pub(crate) fn stop(&self) {
        *self.process.lock() = None;
    }

    /// Starts the server at its address, without the samples that it had before.
    pub(crate) fn start_empty(&self) {
        self.stop();
        let data = self.folder().join("data");
        if data.exists() {
            std::fs::remove_dir_all(data).unwrap();
        }
        let mut command;
        match self.backend {
            Backend::Prometheus => {
                command = Command::new("prometheus");
                command
                    .args(["--config.file=config.yml", "--storage.tsdb.path=data"])
                    .arg(format!("--web.listen-address={}", self.address));
            },
            Backend::VictoriaMetrics => {
                // Queries are evaluated this far in the past: 30 s by default, and less in tests with short intervals.
                let offset = self.scrape_seconds.saturating_mul(2).min(30);
                command = Command::new("victoria-metrics");
                command
                    .args(["-promscrape.config=config.yml", "-storageDataPath=data"])
                    .args(["-promscrape.fileSDCheckInterval=2s", "-loggerLevel=ERROR"])
                    .arg("-memory.allowedBytes=256MiB")
                    .arg(format!("-search.latencyOffset={offset}s"))
                    .arg(format!("-httpListenAddr={}", self.address));
            },
        }
        command.current_dir(self.folder());
        *self.process.lock() = Some(self.cluster.spawn(&self.name, command).unwrap());
    }

    /// Replaces the targets of a group. Each has an address and an object of labels. The server notices within about ten seconds.
    pub(crate) fn set_targets(&self, group: &str, targets: &[(SocketAddr, Value)]) {
        let entries = targets
            .iter()
            .map(|(address, labels)| json!({"targets": [address], "labels": labels}));
        // The server must never read half a file.
        let draft = self.folder().join(format!("{group}.draft"));
        std::fs::write(&draft, entries.collect::<Value>().to_string()).unwrap();
        std::fs::rename(draft, self.folder().join(format!("targets/{group}.json"))).unwrap();
    }

    /// Returns the value of the first series of a query, or `None` if there is none or the server does not answer.
    pub(crate) async fn query(&self, query: &str) -> Option<f64> {
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]);
        let url = format!("http://{}/api/v1/query", self.address);
        let request = client.build().unwrap().get(url).query(&[("query", query)]);
        let body = request.send().await.ok()?.bytes().await.ok()?;
        let body: Value = serde_json::from_slice(&body).ok()?;
        body["data"]["result"][0]["value"][1].as_str()?.parse().ok()
    }
}
