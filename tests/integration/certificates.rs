//! Tests that lease-apiserver and the kubectl plugin say what is wrong with a client certificate of
//! X.509 version 1, and that the remedy in docs/operate/troubleshooting.md works.

use std::path::Path;
use std::process::Command;

use crate::docs::code_blocks;
use crate::support::{cluster_with_lease_apiserver, kubectl, program, wait_for};

const PROBLEM: &str = "not of X.509 version 3";

/// Returns the output of a script.
fn bash(dir: &Path, script: &str) -> String {
    let output = Command::new("bash")
        .current_dir(dir)
        .args(["-ec", script])
        .output()
        .unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_1_certificate_is_refused_with_a_remedy_that_works() {
    let cluster = cluster_with_lease_apiserver().await;
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    // OpenSSL 3.2 and later write version 1 only with `req -x509v1`.
    let created = bash(
        dir,
        "key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        openssl req -x509 $key -subj /CN=ca -keyout ca.key -out ca.crt
        openssl req $key -subj /CN=old-client -keyout client.key -out client.csr
        sign='-in client.csr -CA ca.crt -CAkey ca.key -out client.crt'
        openssl req -x509v1 -config /dev/null $sign || openssl x509 -req $sign
        openssl x509 -in client.crt -text",
    );
    assert!(created.contains("Version: 1 "), "{created}");

    // lease-apiserver refuses the certificate, and logs why.
    let service = crawl_api::names::LEASES_API_SERVICE;
    let port = kubectl(
        cluster,
        &[
            "get",
            "apiservice",
            service,
            "-o=jsonpath={.spec.service.port}",
        ],
    );
    let response = bash(
        dir,
        &format!(
            "curl -sSk --noproxy '*' -m 30 --cert client.crt --key client.key https://127.0.0.1:{port}/apis"
        ),
    );
    assert!(response.contains("Unauthorized"), "{response}");
    wait_for("the warning", async || {
        let log = std::fs::read_to_string(cluster.dir().join("logs/lease-apiserver.log")).unwrap();
        let is_warning = |line: &str| {
            ["WARN", "old-client", PROBLEM]
                .iter()
                .all(|text| line.contains(text))
        };
        log.lines().any(is_warning).then_some(())
    })
    .await;

    // The plugin refuses it too, until the command from the docs has replaced it.
    let lease = format!(
        "'{}' x --kubeconfig '{}' --client-certificate client.crt --client-key client.key",
        program("kubectl-create-lease").await.display(),
        cluster.kubeconfig_path().display(),
    );
    let refused = bash(dir, &lease);
    assert!(refused.contains(PROBLEM), "{refused}");
    assert!(!refused.contains("private key"), "{refused}");

    let blocks = code_blocks("docs/operate/troubleshooting.md");
    let (_, remedy) = blocks
        .iter()
        .find(|(_, text)| text.starts_with("openssl"))
        .unwrap();
    bash(dir, remedy);
    // The request reaches kube-apiserver, which does not know this CA.
    let sent = bash(dir, &lease);
    assert!(sent.contains("Unauthorized"), "{sent}");
}
