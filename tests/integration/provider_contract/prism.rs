//! Checks the wire format of the provider `digitalocean` against Prism, an OpenAPI mock server that we did not write.
//! It validates each request against an extract of DigitalOcean's description, and answers with the examples there.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use providers::{InstanceState, Tags};
use regex::Regex;
use serde_json::json;

use crate::provider_contract::digitalocean::build_for;
use crate::provider_contract::suite::{cluster_tag, request};
use crate::support::installed::Software;
use crate::support::{repository, wait_for};

/// Prism needs several seconds of processor time to start.
const TIMEOUT: Duration = Duration::from_mins(10);

/// The process ends when this is dropped.
struct Prism(Child);

impl Drop for Prism {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Starts Prism, and returns its process and its URL.
async fn start_prism(log: &Path) -> (Prism, String) {
    // This comes first, because the script would only say that it does not find npm.
    let mut node = Software::Node.command();
    let modules = Command::new(repository().join("hack/setup/node-modules.sh"))
        .output()
        .unwrap();
    assert!(
        modules.status.success(),
        "{}",
        String::from_utf8_lossy(&modules.stderr)
    );
    let modules = String::from_utf8(modules.stdout).unwrap();
    let process = node
        .arg(Path::new(modules.trim()).join("@stoplight/prism-cli/dist/index.js"))
        .args([
            "mock",
            "--errors",
            "--multiprocess=false",
            "--host=127.0.0.1",
            "--port=0",
        ])
        .arg(repository().join("testing/fake-clouds/data/digitalocean-openapi.json"))
        .env("FORCE_COLOR", "0")
        .stdout(File::create(log).unwrap())
        .spawn();
    let mut prism = Prism(process.unwrap());
    let listening = Regex::new(r"listening on (http://127\.0\.0\.1:\d+)\s").unwrap();
    let url = devcluster::wait_for("Prism to listen", TIMEOUT, async || {
        let text = std::fs::read_to_string(log).unwrap();
        assert!(prism.0.try_wait().unwrap().is_none(), "{text}");
        Ok(listening.captures(&text).map(|found| found[1].to_owned()))
    });
    let url = url.await.unwrap();
    (prism, url)
}

/// Repeats a call that timed out, because Prism compiles its validators during the first requests.
macro_rules! answered {
    ($call:expr) => {
        devcluster::wait_for("Prism to answer", TIMEOUT, async || match $call.await {
            Err(error) if is_late(&error) => Ok(None),
            answer => Ok(Some(answer)),
        })
        .await
        .unwrap()
    };
}

fn is_late(error: &providers::Error) -> bool {
    let text = runtime_kit::chain(error).to_string();
    text.contains("no response within") || text.contains("not answer")
}

#[tokio::test]
#[ignore = "group: cloud-emulators; needs: npm"]
async fn prism_accepts_every_request_and_its_responses_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("prism.log");
    let (_prism, url) = start_prism(&log).await;
    let provider = build_for(&url, &dir, &json!({"regions": ["ams3"]})).await;

    let mut request = request("a");
    request.placement.network = Some("760e09ef-dc84-11e8-981e-3cfdfeaae000".into());
    let created = answered!(provider.create(&request)).unwrap();
    let id = created.instance.id;
    assert_eq!(id, "digitalocean://nyc3/3164444");
    let operation = created.operation.unwrap();
    assert_eq!(operation, "ams3/7515");
    assert!(
        answered!(provider.operation_error(&operation))
            .unwrap()
            .is_none()
    );
    let found = answered!(provider.get(&id)).unwrap().unwrap();
    assert_eq!(found.state, InstanceState::Provisioning);
    assert_eq!(found.tags["env"], "prod");
    assert_eq!(answered!(provider.list(&Tags::new())).unwrap(), [found]);
    assert_eq!(answered!(provider.list(&cluster_tag())).unwrap(), []);
    answered!(provider.delete(&id)).unwrap();
    assert_eq!(answered!(provider.list_unused_tags()).unwrap(), []);
    answered!(provider.delete_tag("crawl-instance:cluster-1:uid-a::::")).unwrap();

    // The check reads every response, and the firewall of the example has no tags.
    let error = answered!(provider.check()).unwrap_err().to_string();
    assert!(
        error.starts_with("no firewall applies to the tag"),
        "{error}"
    );
    // Prism does validate: it refuses the check's attempts to create and delete a droplet.
    wait_for("Prism to log the invalid requests", async || {
        // The check does not report it if one of these attempts times out.
        provider.check().await.unwrap_err();
        let text = std::fs::read_to_string(&log).unwrap();
        let refusals = [
            "must have required property 'size'",
            "droplet_id must be >= 1",
        ];
        refusals
            .iter()
            .all(|refusal| text.contains(refusal))
            .then_some(())
    })
    .await;
}
