//! Runs the commands of docs/scale/autoscaler.md, and checks that `kubectl px autoscaler why`
//! prints what that page shows.

use std::path::Path;
use std::process::Command;

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use crate::docs::code_blocks;
use crate::support::{cluster, program};

#[tokio::test(flavor = "multi_thread")]
async fn the_first_dry_run_works_as_the_docs_say() {
    let cluster = cluster().await;
    let environment = Environment::new(cluster, "production", 2, QueryAnswer::number(900.0)).await;
    let _operator = environment.operator().await;
    let plugin = program("kubectl-px").await;
    let folders = [cluster.kubectl_path().unwrap(), &plugin]
        .map(|program| program.parent().unwrap())
        .into_iter()
        .chain([Path::new("/usr/bin"), Path::new("/bin")]);
    let path = std::env::join_paths(folders).unwrap();

    let blocks = code_blocks("docs/scale/autoscaler.md");
    let scripts = blocks.iter().filter(|(language, _)| language == "bash");
    let mut explanation = String::new();
    for (_, script) in scripts {
        let output = Command::new("bash")
            .args(["-e", "-u", "-o", "pipefail", "-c", script])
            .env_clear()
            .env("PATH", &path)
            .env("HOME", cluster.dir())
            .env("KUBECONFIG", cluster.kubeconfig_path())
            .output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{script}\n{stderr}");
        if script.contains("kubectl px autoscaler why") {
            explanation = String::from_utf8(output.stdout).unwrap();
        }
    }

    assert!(!explanation.contains("ATTENTION"), "{explanation}");
    // No kubelet runs here, so the output has a remark about unready pods that the page lacks.
    let printed = explanation.replace("; none is ready yet", "");
    let shown = blocks.iter().find(|(language, _)| language == "text");
    let (_, shown) = shown.unwrap();
    for line in shown.lines().filter(|line| !line.starts_with("DECISION")) {
        assert!(printed.contains(line), "{line:?} is not in {printed}");
    }
}
