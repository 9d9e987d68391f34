//! Runs one of the fake clouds of `testing/fake-clouds` as a process. A fake serves the API of a
//! real cloud to the provider under test. Below `/fake/`, a test can inject faults and read what
//! the fake has received.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bytes::Bytes;
use fake_clouds::faults::Script;
use http::Method;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::fake_gce::key_file;
use crate::support::{fake_digitalocean, fake_ec2, program};

/// An instance that exists or has been deleted.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct CloudInstance {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) created: Timestamp,
    /// `None` while it exists.
    pub(crate) deleted: Option<Timestamp>,
}

/// Returns the entry of the providers file for the fake at `url`, and writes its credentials into `dir`. Whichever fake it
/// is, the provider has the name `cloud`.
pub(crate) fn account_of(cloud: &str, url: &str, dir: &Path) -> Value {
    let key = dir.join("key");
    match cloud {
        "ec2" => fake_ec2::account("cloud", url, dir),
        "digitalocean" => fake_digitalocean::account("cloud", url, dir),
        "hetzner" => {
            std::fs::write(&key, "token").unwrap();
            let block = json!({"tokenFile": key, "locations": ["fsn1"], "endpoint": url});
            json!({"name": "cloud", "type": "hetzner", "hetzner": block})
        },
        "gce" => {
            std::fs::write(&key, key_file("key-1")).unwrap();
            let block = json!({"project": "p-1", "zones": ["europe-west1-b"], "credentialsFile": key, "endpoint": url});
            json!({"name": "cloud", "type": "gcp", "gcp": block})
        },
        other => panic!("unknown cloud {other}"),
    }
}

/// Lifts the rate limits of an entry of the providers file, and shortens its consistency delay.
pub(crate) fn without_limits(mut account: Value, delay_seconds: u64) -> Value {
    let block = account["type"].as_str().unwrap().to_owned();
    account[block]["consistencyDelaySeconds"] = json!(delay_seconds);
    account["callsPerHour"] = json!(10_000_000);
    account["createsPerMinute"] = json!(100_000);
    account
}

/// The process of a fake cloud. It ends when this is dropped.
pub(crate) struct FakeCloud {
    process: Child,
    cloud: &'static str,
    pub(crate) url: String,
}

impl Drop for FakeCloud {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl FakeCloud {
    pub(crate) async fn start(cloud: &'static str, flags: &[&str]) -> Self {
        // The program fake-hetzner also plays the clouds that have no program of their own.
        let (name, selection) = match cloud {
            "gce" | "hetzner" => (cloud, None),
            _ => ("hetzner", Some(format!("--cloud={cloud}"))),
        };
        let mut process = Command::new(program(&format!("fake-{name}")).await)
            .args(selection)
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let mut out = BufReader::new(process.stdout.take().unwrap());
        out.read_line(&mut line).unwrap();
        let url = line
            .trim()
            .strip_prefix("listening on ")
            .unwrap()
            .to_owned();
        Self {
            process,
            cloud,
            url,
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.url.strip_prefix("http://").unwrap().parse().unwrap()
    }

    /// Calls a path below `/fake/`.
    pub(crate) async fn call(&self, method: Method, path: &str, body: String) -> Value {
        self.send(method, &format!("fake/{path}"), body).await
    }

    pub(crate) async fn send(&self, method: Method, path: &str, body: String) -> Value {
        let client = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{}/{path}", self.url))
            .header("authorization", "Bearer anybody")
            .body(Full::new(body.into()))
            .unwrap();
        let answer = client.request(request).await.unwrap();
        let ok = answer.status().is_success();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8_lossy(&body);
        assert!(ok, "{path}: {text}");
        serde_json::from_str(&text).unwrap()
    }

    /// Applies a script from `testing/fake-clouds/scripts/CLOUD`.
    pub(crate) async fn run_script(&self, script: &str) {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testing/fake-clouds/scripts");
        let path = folder.join(self.cloud).join(format!("{script}.yaml"));
        let text = std::fs::read_to_string(path).unwrap();
        self.call(Method::PUT, "script", text).await;
    }

    /// Applies a script, which sets the cloud's faults and delays.
    pub(crate) async fn apply(&self, script: Value) {
        let script: Script = serde_json::from_value(script).unwrap();
        let text = serde_json::to_string(&script).unwrap();
        self.call(Method::PUT, "script", text).await;
    }

    /// Returns the fake's record of each instance that was created, as JSON. It includes deleted
    /// ones.
    pub(crate) async fn created(&self) -> Vec<Value> {
        let created = self.call(Method::GET, "created", String::new()).await;
        created.as_array().unwrap().clone()
    }

    /// Returns all instances, including deleted ones, the oldest first.
    pub(crate) async fn instances(&self) -> Vec<CloudInstance> {
        serde_json::from_value(self.created().await.into()).unwrap()
    }

    /// Counts the calls of one method of the cloud's API, such as `RunInstances`.
    pub(crate) async fn calls(&self, method: &str) -> u64 {
        let calls = self.call(Method::GET, "calls", String::new()).await;
        calls[method].as_u64().unwrap_or_default()
    }

    /// Returns the invalid requests and responses.
    pub(crate) async fn violations(&self) -> Value {
        self.call(Method::GET, "violations", String::new()).await
    }
}

/// Starts a faulty cloud API that answers every request with this body, and returns its address.
pub(crate) fn always_answer(body: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let length = body.len();
    let answer =
        format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4_096];
            let _length = stream.read(&mut request).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
        }
    });
    address
}
