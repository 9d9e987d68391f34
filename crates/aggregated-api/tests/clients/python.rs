//! Runs `python/client.py`, which tests Kubernetes' Python client against our sample server. That
//! script prints one line for each scenario that has passed.

use std::path::Path;

use tokio::process::Command;

use crate::test_cluster::{file, run, shared};

const NAMESPACE: &str = "python";
/// The number of scenarios in `python/client.py`.
const SCENARIOS: usize = 5;

#[test]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
fn the_python_client_writes_lists_watches_and_gets_errors() {
    run(async {
        let cluster = shared().await;
        cluster.namespace(NAMESPACE).await;
        // This script prints the folder of a Python that has Kubernetes' client installed.
        let setup = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../hack/setup/python.sh");
        let setup_output = Command::new(setup).output().await.unwrap();
        let folder = String::from_utf8(setup_output.stdout).unwrap();
        let output = Command::new(Path::new(folder.trim()).join("python3"))
            .arg(file("python/client.py"))
            .arg(NAMESPACE)
            .env("KUBECONFIG", cluster.control_plane.kubeconfig_path())
            .kill_on_drop(true)
            .output()
            .await
            .unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let stdout = text(&output.stdout);
        let stderr = text(&output.stderr);
        assert!(output.status.success(), "{stdout}{stderr}");
        assert_eq!(
            stdout.lines().count(),
            SCENARIOS,
            "every scenario was played: {stdout}"
        );
    });
}
