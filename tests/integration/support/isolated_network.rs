//! Runs a test in a network namespace that has no route out.

use std::net::Ipv4Addr;
use std::process::Command;

/// Set in the process that runs inside the namespace.
const INSIDE: &str = "TEST_IN_ISOLATED_NETWORK";

/// Starts the calling test again in a new network namespace, and runs `test` only there. The namespace has nothing but
/// a loopback device, which also gets these addresses.
pub(crate) fn run(addresses: &[Ipv4Addr], test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        return test();
    }
    let mut script = vec![
        "PATH=$PATH:/usr/sbin:/sbin".to_owned(),
        "ip link set lo up".to_owned(),
    ];
    script.extend(
        addresses
            .iter()
            .map(|ip| format!("ip address add {ip}/32 dev lo")),
    );
    script.push(r#"exec "$@""#.to_owned());
    let thread = std::thread::current();
    let output = Command::new("sh")
        // A user who is not root keeps their ID, because servers that start as root change to other users.
        .arg("-c")
        .arg(r#"[ "$(id -u)" = 0 ] || set -- --map-current-user --keep-caps "$@"; exec unshare --net "$@""#)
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
