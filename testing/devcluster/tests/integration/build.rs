//! Tests how `devcluster build` builds the control plane's binaries, and what it says when that
//! fails. A shell script stands in for the `go` command.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};

/// Prepares the command `devcluster build` with its cache in `folder`. Its PATH has nothing but the
/// shell script `go`, if one is given. Without curl, it cannot download the binaries.
fn build(folder: &Path, go: Option<&str>) -> Command {
    let bin = folder.join("bin");
    fs::create_dir_all(&bin).unwrap();
    if let Some(script) = go {
        let path = bin.join("go");
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_devcluster"));
    command
        .arg("build")
        .env("PATH", &bin)
        .env("PROXY_OPERATOR_CACHE", folder.join("cache"))
        .env_remove("KUBEBUILDER_ASSETS");
    command
}

/// Runs a build that must fail, and returns its standard error.
fn failure(go: Option<&str>) -> String {
    let folder = tempfile::tempdir().unwrap();
    let output = build(folder.path(), go).output().unwrap();
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns a `go` script whose `go build` runs the script `build`. The output file is `$out`.
fn good_go(build: &str) -> String {
    format!(
        r#"if [ "$1" = env ]; then echo go1.26.8; exit; fi
while [ "$1" != -o ]; do shift; done
out=$2
{build}"#
    )
}

#[test]
fn without_go_the_error_names_version_binaries_and_alternative() {
    let stderr = failure(None);
    for part in [
        "Go 1.26",
        "kube-apiserver",
        "https://go.dev/dl/",
        "KUBEBUILDER_ASSETS",
    ] {
        assert!(stderr.contains(part), "{stderr}");
    }
}

#[test]
fn an_old_go_is_refused_with_its_version() {
    let stderr = failure(Some("echo go1.22.4"));
    assert!(
        stderr.contains("Go 1.26 or newer") && stderr.contains("found go1.22.4"),
        "{stderr}"
    );
}

#[test]
fn the_error_of_a_go_without_toolchain_download_is_shown() {
    let stderr = failure(Some(
        "echo 'go.mod requires go >= 1.26.0 (running go 1.24)' >&2; exit 1",
    ));
    assert!(
        stderr.contains("Go 1.26 or newer") && stderr.contains("running go 1.24"),
        "{stderr}"
    );
}

#[test]
fn without_a_network_the_error_names_goproxy() {
    let stderr = failure(Some(&good_go(
        "echo 'dial tcp: lookup proxy: no such host' >&2; exit 1",
    )));
    assert!(
        stderr.contains("building etcd needs Go modules") && stderr.contains("GOPROXY"),
        "{stderr}"
    );
}

#[test]
fn other_errors_of_go_are_shown() {
    let stderr = failure(Some(&good_go("echo 'x.go:1: syntax error' >&2; exit 1")));
    assert!(
        stderr.contains("building etcd failed") && stderr.contains("syntax error"),
        "{stderr}"
    );
}

#[test]
fn several_processes_build_each_binary_once_and_show_progress() {
    let folder = tempfile::tempdir().unwrap();
    let built = folder.path().join("built");
    let script = good_go(&format!(
        "echo \"$out\" >> {}; echo binary > \"$out\"",
        built.display()
    ));
    let mut running: Vec<_> = Vec::new();
    for _ in 0..3 {
        // Only the first call writes the script, which the other processes then find.
        let go = running.is_empty().then_some(script.as_str());
        let mut command = build(folder.path(), go);
        command
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped());
        running.push(command.spawn().unwrap());
    }
    let outputs: Vec<Output> = running
        .into_iter()
        .map(|child| child.wait_with_output().unwrap())
        .collect();
    assert!(
        outputs.iter().all(|output| output.status.success()),
        "{outputs:?}"
    );
    let all = devcluster::binaries::Binary::ALL.len();
    assert_eq!(fs::read_to_string(&built).unwrap().lines().count(), all);
    let stderr: String = outputs
        .iter()
        .map(|output| String::from_utf8_lossy(&output.stderr))
        .collect();
    let first = format!("[1/{all}] building etcd with go1.26.8");
    assert!(stderr.contains(&first), "{stderr}");
    for path in String::from_utf8_lossy(&outputs[2].stdout).lines() {
        assert!(Path::new(path).is_file(), "{path}");
    }
}
