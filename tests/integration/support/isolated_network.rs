//! Runs a test in a network namespace that has no route out.
//!
//! The other tests share this process, so it cannot enter the namespace itself. Instead, `unshare` starts the test program again
//! with only the calling test. That second process comes to the same call of [`run`], and there runs the body of the test.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::NamedTempFile;

/// Set in the process that runs inside the namespace.
const INSIDE: &str = "TEST_IN_ISOLATED_NETWORK";

/// A shell script that runs its arguments in new network and mount namespaces. A user who is not root
/// keeps their ID, because servers that start as root change to other users.
const UNSHARE: &str = r#"
[ "$(id -u)" = 0 ] || set -- --map-current-user --keep-caps "$@"
exec unshare --net --mount "$@"
"#;

/// Returns a shell script that gives the loopback device these addresses, and then runs its arguments.
fn network_script(addresses: &[IpAddr]) -> String {
    let mut lines = vec![
        "PATH=$PATH:/usr/sbin:/sbin".to_owned(),
        "ip link set lo up".to_owned(),
    ];
    lines.extend(addresses.iter().map(|ip| match ip {
        IpAddr::V4(ip) => format!("ip address add {ip}/32 dev lo"),
        IpAddr::V6(ip) => format!("ip address add {ip}/128 dev lo nodad"),
    }));
    lines.push(r#"exec "$@""#.to_owned());
    lines.join("\n")
}

/// Starts the calling test again in a new network namespace, and runs `test` only there. The namespace has nothing but
/// a loopback device, which also gets these addresses.
pub(crate) fn run(addresses: &[IpAddr], test: impl FnOnce()) {
    if is_inside() {
        return test();
    }
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test_name = thread.name().unwrap();
    // Three commands are nested here, and each runs the next. The word after a script is its `$0`.
    let output = Command::new("sh")
        .args(["-c", UNSHARE, "sh"])
        .args(["sh", "-ec", &network_script(addresses), "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["--include-ignored", "--exact", test_name])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    // The summary is left out, because the runner would count it.
    let details = text.split("test result:").next().unwrap_or_default();
    assert!(text.contains("ok. 1 passed"), "{details}");
}

/// Returns an empty file that the processes in the namespace find at `path`. The rest of the machine sees no change.
pub(crate) fn replace_file(path: &Path) -> NamedTempFile {
    assert!(is_inside(), "only a test inside `run` may replace a file");
    let file = NamedTempFile::new().unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let mut mount = Command::new("mount");
    mount.arg("--bind").arg(file.path()).arg(path);
    assert!(mount.status().unwrap().success());
    file
}

pub(crate) fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}
