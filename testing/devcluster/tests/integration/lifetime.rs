//! Tests that the processes of a cluster end with their *owner*, which is the `Cluster` value or
//! the program that has started them. Also tests what is shown and kept after a failure.

use std::path::Path;
use std::process::Command;

use devcluster::{Cluster, Options, ProcessGroup, wait_for};
use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use kube::api::PostParams;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::support::{TIMEOUT, cluster};

/// Whether the process exists and is no zombie.
fn is_alive(pid: i32) -> bool {
    // The state follows the name of the process, which is in parentheses. `Z` means zombie.
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| {
        !stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .trim_start()
            .starts_with('Z')
    })
}

async fn wait_until_gone(pids: &[i32]) {
    wait_for("the processes to be gone", TIMEOUT, async || {
        Ok((!pids.iter().any(|&pid| is_alive(pid))).then_some(()))
    })
    .await
    .unwrap();
}

fn sleeper() -> Command {
    let mut command = Command::new("sleep");
    command.arg("1000");
    command
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn two_clusters_run_at_the_same_time_and_end_when_dropped() {
    let first = Cluster::start(Options::default().durable()).await.unwrap();
    let second = cluster().await;
    let namespaces = |client| Api::<Namespace>::all(client);
    let object = serde_json::from_value(json!({ "metadata": { "name": "only-here" } })).unwrap();
    namespaces(first.client().await.unwrap())
        .create(&PostParams::default(), &object)
        .await
        .unwrap();
    let of_second = namespaces(second.client().await.unwrap());
    assert!(of_second.get_opt("only-here").await.unwrap().is_none());

    // Dropping the first cluster ends its components, a program that was added to it, and the leader
    // of its process group, whose ID is that of the group. The second cluster keeps running.
    let own = first.spawn("own-program", sleeper()).unwrap();
    let mut pids: Vec<i32> = first
        .processes()
        .iter()
        .map(devcluster::Process::pid)
        .collect();
    pids.extend([own.pid(), first.group().id()]);
    assert!(pids.iter().all(|&pid| is_alive(pid)));
    let dir = first.dir().to_owned();
    drop(first);
    wait_until_gone(&pids).await;
    assert!(own.exit_status().unwrap().is_some());
    assert!(!dir.exists());
    assert!(of_second.get_opt("default").await.unwrap().is_some());
}

/// How a run of the command `devcluster` has ended.
#[derive(Debug)]
struct Outcome {
    succeeded: bool,
    stdout: String,
    stderr: String,
}

/// Runs the command `devcluster` for the cluster in `dir`.
fn run_devcluster(dir: &Path, args: &[&str]) -> Outcome {
    let output = Command::new(env!("CARGO_BIN_EXE_devcluster"))
        .arg("--dir")
        .arg(dir)
        .args(args)
        .output()
        .unwrap();
    Outcome {
        succeeded: output.status.success(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Reads the process IDs that the owner has written.
fn components(dir: &Path) -> Vec<i32> {
    let pids = std::fs::read_to_string(dir.join("pids")).unwrap();
    let pid = |line: &str| line.split(' ').next().unwrap().parse().unwrap();
    pids.lines().map(pid).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_cluster_started_by_the_command_ends_with_its_owner_and_can_restart() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let too_early = run_devcluster(dir, &["kubeconfig"]);
    assert!(!too_early.succeeded, "{too_early:?}");
    assert!(too_early.stderr.contains("devcluster up"), "{too_early:?}");

    let start = run_devcluster(dir, &["up"]);
    assert!(start.succeeded, "{start:?}");
    let first_pids = components(dir);
    assert!(first_pids.len() >= 3, "{first_pids:?}");
    assert!(
        first_pids.iter().all(|&pid| is_alive(pid)),
        "{first_pids:?}"
    );

    // Killing the owner ends all components, and the cluster can then be started again.
    let owner = std::fs::read_to_string(dir.join("pid")).unwrap();
    kill(Pid::from_raw(owner.parse().unwrap()), Signal::SIGKILL).unwrap();
    wait_until_gone(&first_pids).await;
    let restart = run_devcluster(dir, &["up"]);
    assert!(restart.succeeded, "{restart:?}");
    let second_pids = components(dir);

    // The other subcommands find the running cluster.
    let needless = run_devcluster(dir, &["up"]);
    assert!(needless.succeeded, "{needless:?}");
    assert!(
        needless.stdout.starts_with("Already running"),
        "{needless:?}"
    );
    let kubeconfig = run_devcluster(dir, &["kubeconfig"]).stdout;
    assert!(restart.stdout.contains(kubeconfig.trim()), "{restart:?}");
    assert!(Path::new(kubeconfig.trim()).is_file(), "{kubeconfig}");
    let log = run_devcluster(dir, &["logs", "kube-apiserver"]).stdout;
    assert!(log.contains("Serving securely"), "{log}");
    let unknown = run_devcluster(dir, &["logs", "kubelet"]);
    assert!(!unknown.succeeded, "{unknown:?}");
    assert!(
        unknown.stderr.contains("kube-controller-manager"),
        "{unknown:?}"
    );

    let stop = run_devcluster(dir, &["down", "--purge"]);
    assert!(stop.succeeded, "{stop:?}");
    assert!(!dir.exists(), "{stop:?}");
    wait_until_gone(&second_pids).await;
    let second_stop = run_devcluster(dir, &["down"]);
    assert!(second_stop.succeeded, "{second_stop:?}");
    assert!(
        second_stop.stdout.starts_with("No control plane runs"),
        "{second_stop:?}"
    );
}

#[tokio::test]
#[ignore = "group: own-control-plane"]
async fn a_group_whose_owner_is_gone_is_killed_and_its_data_deleted() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let group = ProcessGroup::start(&data.join("logs"), Some(&data)).unwrap();
    let sleeper = group.spawn("sleeper", sleeper()).unwrap();
    // This closes the pipe to the leader of the group, just as the death of the owner would. The
    // leader then stops all processes, and deletes `data`.
    drop(group);
    sleeper.wait(TIMEOUT).await.unwrap();
    wait_for("the data to be removed", TIMEOUT, async || {
        Ok((!data.exists()).then_some(()))
    })
    .await
    .unwrap();
}

#[tokio::test]
#[ignore = "group: own-control-plane"]
async fn processes_can_be_stopped_and_errors_show_their_logs() {
    let folder = tempfile::tempdir().unwrap();
    let group = ProcessGroup::start(folder.path(), None).unwrap();
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    };
    let graceful = group
        .spawn(
            "graceful",
            shell("trap 'exit 7' TERM; echo up; while :; do sleep 0.1; done"),
        )
        .unwrap();
    graceful.wait_for_log("up", TIMEOUT).await.unwrap();
    assert_eq!(graceful.terminate().await.unwrap().code(), Some(7));
    // A process that has exited gets no second signal, and keeps its status.
    assert_eq!(graceful.terminate().await.unwrap().code(), Some(7));

    let stubborn = group.spawn("stubborn", sleeper()).unwrap();
    assert!(!stubborn.kill9().unwrap().success());

    // The process exits without printing "never", so the wait fails, and quotes its log.
    let broken = group
        .spawn("broken", shell("echo no disk; exit 3"))
        .unwrap();
    let failed = broken.wait_for_log("never", TIMEOUT).await.unwrap_err();
    assert!(failed.to_string().contains("no disk"), "{failed}");

    group.end();
    assert!(matches!(
        group.spawn("late", sleeper()),
        Err(devcluster::Error::Ended { .. })
    ));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn the_error_of_a_failed_component_has_its_log() {
    let folder = tempfile::tempdir().unwrap();
    let broken = Options::default()
        .dir(folder.path())
        .apiserver_arg("--no-such-flag");
    let message = Cluster::start(broken).await.unwrap_err().to_string();
    assert!(
        message.starts_with("kube-apiserver exited") && message.contains("no-such-flag"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_panic_shows_the_logs_and_keeps_the_data_of_the_cluster() {
    let folder = tempfile::tempdir().unwrap();
    // The test below panics in a process of its own. TMPDIR puts its cluster into `folder`, where
    // the files must still be afterwards.
    let test = std::env::current_exe().unwrap();
    let output = Command::new(test)
        .args([
            "--exact",
            "--ignored",
            "--nocapture",
            "lifetime::panics_with_a_cluster",
        ])
        .env("TMPDIR", folder.path())
        .output()
        .unwrap();
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("--- end of the log of own-program"), "{said}");
    assert!(
        said.contains("said before the panic") && said.contains("data and logs are kept in"),
        "{said}"
    );
    let kept = std::fs::read_dir(folder.path())
        .unwrap()
        .filter_map(Result::ok)
        .any(|entry| {
            entry.path().join("logs/kube-apiserver.log").is_file()
                && entry.path().join("kubeconfig").is_file()
        });
    assert!(kept);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the test above runs it in a process of its own"]
async fn panics_with_a_cluster() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let mut command = Command::new("echo");
    command.arg("said before the panic");
    let program = cluster.spawn("own-program", command).unwrap();
    program.wait_for_log("said", TIMEOUT).await.unwrap();
    panic!("as planned");
}
