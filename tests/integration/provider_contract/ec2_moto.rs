//! Tests the provider `ec2` against moto, an independent imitation of AWS. It checks the wire format and the signatures, and
//! allows only the actions of the policy in `docs/providers/ec2.md`.

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use providers::{Error, GoneCause, InstanceState};
use runtime_kit::{Classify, ErrorClass};
use serde_json::{Value, json};

use super::ec2::build_entry;
use super::suite::{cluster_tag, request, request_in};
use crate::docs::code_blocks;
use crate::support::crawler::python_folder;
use crate::support::{fake_ec2, repository};

/// The actions that the IAM policy in docs/providers/ec2.md allows.
pub(crate) fn documented_actions() -> Vec<String> {
    let mut blocks = code_blocks("docs/providers/ec2.md").into_iter();
    let (_, text) = blocks.find(|(language, _)| language == "json").unwrap();
    let policy: Value = serde_json::from_str(&text).unwrap();
    let statements = policy["Statement"].as_array().unwrap().iter();
    let actions = statements.flat_map(|statement| statement["Action"].as_array().unwrap());
    actions
        .map(|action| action.as_str().unwrap().into())
        .collect()
}

/// The process of moto. It ends when this is dropped.
pub(crate) struct Moto(Child);

impl Drop for Moto {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// A program of the Python environment that sees no AWS settings of this machine.
fn isolated(program: &str, home: &Path) -> Command {
    let mut command = Command::new(python_folder().join(program));
    let variables = command.env_clear().env("HOME", home);
    variables.env("AWS_EC2_METADATA_DISABLED", "true");
    command
}

/// Runs `moto_account.py`.
pub(crate) fn run_boto(dir: &Path, url: &str, arguments: &[String]) -> Value {
    let script = repository().join("tests/integration/provider_contract/moto_account.py");
    let mut python = isolated("python", dir);
    let output = python
        .arg(script)
        .arg(url)
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The script that starts moto.
///
/// moto would give its instances real addresses of AWS, which no test may probe. They get those of the file `addresses` instead.
const SERVE_WITH_LOOPBACK_ADDRESSES: &str = "
import itertools, pathlib, moto.server
from moto.ec2.models import elastic_network_interfaces as interfaces
def read():
    file = pathlib.Path.home() / 'addresses'
    return file.read_text().split() if file.exists() else ['127.8.0.1']
numbers = itertools.count()
assert interfaces.random_public_ip
interfaces.random_public_ip = lambda: read()[next(numbers) % len(read())]
moto.server.main()
";

/// Starts moto with three Debian images, and returns its process and its URL.
pub(crate) async fn start_moto(dir: &Path) -> (Moto, String) {
    let image = |id: &str, name: &str, architecture: &str| {
        json!({
            "ami_id": id, "name": format!("debian-12-{name}-20260101-1"), "owner_id": "136693071363",
            "architecture": architecture, "state": "available", "public": true, "description": name,
            "root_device_type": "ebs", "root_device_name": "/dev/xvda",
        })
    };
    let images = json!([
        image("ami-000000a1", "arm64", "arm64"),
        image("ami-000000a2", "amd64", "x86_64"),
        image("ami-000000a3", "backports-arm64", "arm64"),
    ]);
    let images_file = dir.join("images.json");
    let log = dir.join("moto.log");
    std::fs::write(&images_file, images.to_string()).unwrap();
    let process = isolated("python", dir)
        .args(["-c", SERVE_WITH_LOOPBACK_ADDRESSES])
        .args(["--host", "127.0.0.1", "--port", "0"])
        .env("MOTO_AMIS_PATH", images_file)
        .env("MOTO_ENABLE_AMI_VALIDATION", "true")
        .stdout(std::process::Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn();
    let moto = Moto(process.unwrap());
    let url = devcluster::wait_for("moto to listen", Duration::from_mins(5), async || {
        let log = std::fs::read_to_string(&log).unwrap();
        let line = log
            .split_once("Running on ")
            .and_then(|(_, rest)| rest.split_once('\n'));
        Ok(line.map(|(url, _)| url.to_owned()))
    });
    (moto, url.await.unwrap())
}

/// Repeats a call as the controllers do. moto loads much on its first calls, which may take longer than the provider waits.
async fn patiently<T>(call: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    for _ in 0..30 {
        match call().await {
            Err(error)
                if [ErrorClass::Transient, ErrorClass::RateLimited].contains(&error.class()) =>
            {
                tokio::time::sleep(Duration::from_secs(1)).await;
            },
            result => return result,
        }
    }
    call().await
}

#[tokio::test]
#[ignore = "group: cloud-emulators"]
async fn moto_accepts_the_requests_and_the_provider_reads_its_responses() {
    let dir = tempfile::tempdir().unwrap();
    let (_moto, url) = start_moto(dir.path()).await;
    let with_boto = |arguments: &[String]| run_boto(dir.path(), &url, arguments);
    let account = with_boto(&documented_actions());
    let file = dir.path().join("credentials");
    let store = |secret: &str| {
        let text = fake_ec2::credentials(account["key"].as_str().unwrap(), secret);
        std::fs::write(&file, text).unwrap();
    };
    let block = json!({"credentialsFile": file, "endpoint": url, "regions": account["regions"]});
    store("wrong");
    let provider = build_entry(json!({"name": "under-test", "type": "ec2", "ec2": block})).await;
    let refused = patiently(async || provider.list(&cluster_tag()).await)
        .await
        .unwrap_err();
    assert_eq!(refused.class(), ErrorClass::Unauthenticated, "{refused:?}");
    store(account["secret"].as_str().unwrap());
    patiently(|| provider.check()).await.unwrap();

    let mut spot = request_in("b", "us-east-2b");
    spot.placement.spot = true;
    spot.placement.machine_type = Some("t3.nano".into());
    spot.cloud_init = Some("#cloud-config\n# ü & + ~ ???>>>\n".into());
    let mut ids = Vec::new();
    for request in [request("a"), spot.clone()] {
        let id = patiently(|| provider.create(&request))
            .await
            .unwrap()
            .instance
            .id;
        assert_eq!(provider.warning(&request), None);
        let running = patiently(|| provider.get(&id)).await.unwrap().unwrap();
        assert_eq!(running.name, request.name);
        assert_eq!(running.tags, request.tags);
        assert_eq!(running.ip.as_deref(), Some("127.8.0.1"));
        let listed = patiently(|| provider.list(&request.tags)).await.unwrap();
        assert!(listed.contains(&running), "{listed:?}");
        assert!(listed.iter().all(|instance| instance.name == request.name));
        assert!(patiently(|| provider.console(&id)).await.unwrap().is_some());
        assert!(
            patiently(|| provider.operation_error(&id))
                .await
                .unwrap()
                .is_none()
        );
        ids.push(id);
    }
    // With an instance, the check also tries the permission to delete it.
    patiently(|| provider.check()).await.unwrap();
    let seen = with_boto(&[]);
    let plain = request("a").cloud_init;
    let unusual = spot.cloud_init;
    // Each instance has its image, type, zone, lifecycle, user data and state.
    let wanted = json!({
        "a": ["ami-000000a1", "t4g.nano", "eu-west-1a", null, plain, "running"],
        "b": ["ami-000000a2", "t3.nano", "us-east-2b", "spot", unusual, "running"],
    });
    assert_eq!(seen, wanted);

    for id in &ids {
        patiently(|| provider.delete(id)).await.unwrap();
        let gone = patiently(|| provider.get(id)).await.unwrap().unwrap();
        assert_eq!(gone.state, InstanceState::Gone(GoneCause::Other));
    }
    let listed = patiently(async || provider.list(&cluster_tag()).await)
        .await
        .unwrap();
    assert!(listed.iter().all(|instance| !ids.contains(&instance.id)));
    let unknown = "ec2://eu-west-1/eu-west-1a/i-00000000000000001";
    assert_eq!(patiently(|| provider.get(unknown)).await.unwrap(), None);
    patiently(|| provider.delete(unknown)).await.unwrap();
}
