//! Tests that the informers of client-go keep up with our sample server while it restarts and compacts its history. The
//! objects are flunders, the kind of Kubernetes' sample-apiserver.
//!
//! The program in `go/` runs the informers. One copy starts with a list, and one with a *watch-list*, in which a watch
//! sends the initial objects. client-go checks that a watch-list has the same objects as a list, and panics otherwise.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use devcluster::Options;
use kube::api::ListParams;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::test_cluster::{TestCluster, file, run};
use crate::write_flunders::write_flunders;

const NAMESPACE: &str = "client-go";
/// The longest wait for a line of the program. It is longer than the program's own timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(2);

/// A running copy of the program.
struct Informers {
    process: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Informers {
    fn start(program: &Path, cluster: &TestCluster, uses_watch_list: bool) -> Self {
        let mut process = Command::new(program)
            .arg(NAMESPACE)
            .env("KUBECONFIG", cluster.control_plane.kubeconfig_path())
            .env("KUBE_FEATURE_WatchListClient", uses_watch_list.to_string())
            .env("KUBE_WATCHLIST_INCONSISTENCY_DETECTOR", "true")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, answers }
    }

    /// Reads the next line that the program prints.
    async fn answer(&mut self) -> String {
        let line = tokio::time::timeout(ANSWER_TIMEOUT, self.answers.next_line()).await;
        match line.expect("an answer in time").unwrap() {
            Some(line) => line,
            None => unreachable!("it ended: {}", self.log().await),
        }
    }

    /// Reads the program's standard error until the program ends.
    async fn log(&mut self) -> String {
        let mut log = String::new();
        let stderr = self.process.stderr.as_mut().unwrap();
        stderr.read_to_string(&mut log).await.unwrap();
        log
    }

    /// Waits until all informers have the server's objects. The program then prints the count of each of its four
    /// informers, of which every second one has a label selector.
    async fn agree(&mut self, cluster: &TestCluster) {
        let stdin = self.process.stdin.as_mut().unwrap();
        stdin.write_all(b"check\n").await.unwrap();
        let api = cluster.flunders(NAMESPACE);
        let all = api.list(&ListParams::default()).await.unwrap().items.len();
        let selected = ListParams::default().labels("app=x");
        let selected = api.list(&selected).await.unwrap().items.len();
        assert!(0 < selected && selected < all, "{selected} of {all}");
        assert_eq!(
            self.answer().await,
            format!("same {all} {selected} {all} {selected}")
        );
    }

    /// Ends the program and returns its log.
    async fn end(mut self) -> String {
        drop(self.process.stdin.take());
        let log = self.log().await;
        let status = self.process.wait().await.unwrap();
        assert!(status.success(), "{status}: {log}");
        log
    }
}

/// Builds the program. The packages that the control plane also has come from Go's cache.
async fn build(folder: &Path) -> PathBuf {
    let program = folder.join("informers");
    let output = Command::new("go")
        .args(["build", "-trimpath", "-ldflags=-s -w", "-o"])
        .arg(&program)
        .arg(".")
        .current_dir(file("go"))
        .env("GOWORK", "off")
        .env("GOFLAGS", "-mod=readonly")
        .env("CGO_ENABLED", "0")
        .output()
        .await
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    program
}

#[test]
#[ignore = "group: conformance; needs: go, pinned-kubernetes"]
fn informers_agree_with_the_server_after_restarts_and_compaction() {
    run(async {
        let cluster = TestCluster::start(Options::default()).await;
        cluster.namespace(NAMESPACE).await;
        let api = cluster.flunders(NAMESPACE);
        let program = build(cluster.control_plane.dir()).await;
        write_flunders(&api, "seed", 40).await;
        let mut programs = [true, false]
            .map(|uses_watch_list| Informers::start(&program, &cluster, uses_watch_list));
        for informers in &mut programs {
            assert_eq!(informers.answer().await, "synchronised");
        }
        for compacts in [false, true] {
            tokio::join!(
                write_flunders(&api, "a", 100),
                write_flunders(&api, "b", 100),
                cluster.restart(async {
                    if compacts {
                        cluster.compact().await;
                    }
                })
            );
            for informers in &mut programs {
                informers.agree(&cluster).await;
            }
        }
        // Only the copy with the watch-list has run the check of client-go.
        let [with_watch_list, with_list] = programs;
        let watch_list_log = with_watch_list.end().await;
        let list_log = with_list.end().await;
        assert!(
            watch_list_log.contains("data consistency check for "),
            "{watch_list_log}"
        );
        assert!(
            !list_log.contains("data consistency check for "),
            "{list_log}"
        );
    });
}
