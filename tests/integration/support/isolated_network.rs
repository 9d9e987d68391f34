//! Runs a test in a network namespace that has no route out.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use tempfile::NamedTempFile;

/// Set in the process that runs inside the namespace.
const INSIDE: &str = "TEST_IN_ISOLATED_NETWORK";

/// Starts the calling test again in a new network namespace, and runs `test` only there. The namespace has nothing but
/// a loopback device, which also gets these addresses.
pub(crate) fn run(addresses: &[IpAddr], test: impl FnOnce()) {
    if is_inside() {
        return test();
    }
    let mut script = vec![
        "PATH=$PATH:/usr/sbin:/sbin".to_owned(),
        "ip link set lo up".to_owned(),
    ];
    script.extend(addresses.iter().map(|ip| match ip {
        IpAddr::V4(ip) => format!("ip address add {ip}/32 dev lo"),
        IpAddr::V6(ip) => format!("ip address add {ip}/128 dev lo nodad"),
    }));
    script.push(r#"exec "$@""#.to_owned());
    let thread = std::thread::current();
    let output = Command::new("sh")
        // A user who is not root keeps their ID, because servers that start as root change to other users.
        .arg("-c")
        .arg(r#"[ "$(id -u)" = 0 ] || set -- --map-current-user --keep-caps "$@"; exec unshare --net --mount "$@""#)
        .args(["sh", "sh", "-ec", &script.join("\n"), "sh"])
        .arg(std::env::current_exe().unwrap())
        // The test harness names each thread after its test.
        .args(["--include-ignored", "--exact", thread.name().unwrap()])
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
