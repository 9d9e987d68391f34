//! Tests that the generated pages of docs/reference are current and complete.

use std::process::Command;

use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};

use crate::support::{cluster_with_lease_apiserver, program, repository, wait_for};

#[tokio::test]
async fn the_reference_is_current() {
    let output = Command::new(repository().join("hack/generate/reference.py"))
        .arg("--check")
        .arg(program("schemas").await.parent().unwrap())
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reference_has_all_kinds_that_lease_apiserver_serves() {
    let client = cluster_with_lease_apiserver().await.client().await.unwrap();
    let version = format!("{LEASE_GROUP}/{LEASE_VERSION}");
    let served = wait_for("discovery", async || {
        client.list_api_group_resources(&version).await.ok()
    });
    let page = std::fs::read_to_string(repository().join("docs/reference/fields.md")).unwrap();
    let resources = served.await.resources;
    assert!(resources.len() > 8, "{resources:?}");
    for kind in resources.iter().map(|resource| &resource.kind) {
        assert!(
            page.contains(&format!("\n## {kind}\n")),
            "add {kind} to crates/crawl-api/src/bin/schemas.rs"
        );
    }
}
