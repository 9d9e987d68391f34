//! Tests that what was released still exists. `tests/released/` has lists of the released flags, metrics, names and fields.

use std::path::Path;
use std::process::Command;

use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};

use crate::support::crawler::python_folder;
use crate::support::{cluster_with_lease_apiserver, program, repository, wait_for};

/// Compares one of the lists with today's code. `input` is the file or folder from which that is read, if the script needs one.
fn check(list: &str, input: Option<&Path>) {
    let output = Command::new(python_folder().join("python"))
        .current_dir(repository())
        .args(["-B", "tests/released/check.py", list])
        .args(input)
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
}

#[tokio::test]
async fn commands_and_flags_stay() {
    check("flags", program("kubectl-px").await.parent());
}

#[test]
fn chart_values_stay() {
    check("chart-values", None);
}

#[test]
fn metrics_and_their_labels_stay() {
    check("metrics", None);
}

#[test]
fn names_of_the_npm_package_stay() {
    check("npm", None);
}

#[test]
fn python_names_and_parameters_stay() {
    check("python", None);
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_and_fields_of_the_lease_api_stay() {
    let cluster = cluster_with_lease_apiserver().await;
    let client = cluster.client().await.unwrap();
    let path = format!("/openapi/v3/apis/{LEASE_GROUP}/{LEASE_VERSION}");
    let document = wait_for("the OpenAPI document", async || {
        let request = http::Request::get(&path).body(Vec::new()).unwrap();
        client.request_text(request).await.ok()
    });
    let file = cluster.dir().join("lease-api.json");
    std::fs::write(&file, document.await).unwrap();
    check("lease-api", Some(&file));
}
