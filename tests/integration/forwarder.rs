//! Tests the forwarder, `kubectl px connect`, with the real control plane, lease-apiserver, the operator and the mock cloud.
//!
//! A client chooses its lease with the proxy user name. A name such as `account-7` is a sticky session, and `site=…` names the
//! site that the lease is for.
//!
//! Unless a test changes it, the pool has three proxies with five slots each, and an exit takes only one lease for the same
//! site. A lease is *busy* while it has an open tunnel, and otherwise *idle*.

mod bans;
mod failures;
mod full_pool;
mod limited_sites;
mod logins;
mod new_addresses;
mod pacing;
mod rotation;
mod rust_client;
mod scaling;
mod setup;
mod spreading;
mod turns;

use std::collections::BTreeSet;
use std::path::PathBuf;

use futures::future::join_all;
use serde_json::json;

use self::setup::{ANONYMOUS, Fleet, site};
use crate::docs::Commands;
use crate::support::{echo, program, wait_for};

/// The page is docs/crawlers/forwarder.md.
#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_page_work() {
    let fleet = Fleet::start("forwarder-page", |_| {}).await;
    run_commands_of_page(&fleet).await;
}

/// The server withholds the second exit for some seconds after the rotation, so the last command has to wait for it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn the_commands_of_the_page_work_if_only_the_banned_exit_is_free() {
    let fleet = Fleet::start("forwarder-page-small", |pool| pool.replicas = Some(2)).await;
    run_commands_of_page(&fleet).await;
}

/// Returns the commands of docs/crawlers/forwarder.md as one script, with the echo target in place of the page's site,
/// and with a forwarder at `address`.
fn script_of_page(address: &str, echo_url: &str) -> String {
    // The page starts the forwarder with `&`. In its place, the script also keeps the forwarder's output apart, stops it
    // at the end, and waits until it listens.
    let in_background = format!(
        "--listen {address} >&2 &
trap 'kill $!' EXIT
for _ in $(seq 600); do kubectl px connect --check --listen {address} && break; sleep 0.1; done
"
    );
    let mut commands = Commands::of(&["docs/crawlers/forwarder.md"]);
    // tests/e2e/test_forwarder_retries.py runs this block.
    commands.take("kubectl px connect --pool eu --rotate");
    // All commands must name the same site, because a lease for another one may get the banned exit.
    commands
        .take_all()
        .concat()
        .replace("&\n", &in_background)
        .replace("127.0.0.1:3128", address)
        .replace(
            "https://shop.example.com/",
            &format!("{echo_url}/ip -w '\\n'"),
        )
        .replace("--forward", "--forward --no-proxy ''")
        .replace("shop.example.com", "127.0.0.1")
}

/// Runs the page's commands as a crawler, and checks the exits that they print.
async fn run_commands_of_page(fleet: &Fleet) {
    let cluster = fleet.env.cluster;
    let echo = echo(cluster).await;
    let address = format!("127.0.0.1:{}", cluster.free_port().unwrap());
    let script = script_of_page(&address, &echo.url());
    let programs = [
        program("kubectl-px").await,
        cluster.kubectl_path().unwrap().to_owned(),
    ];
    let folders = programs
        .iter()
        .map(|program| program.parent().unwrap().to_owned());
    let path =
        std::env::join_paths(folders.chain(["/usr/bin", "/bin"].map(PathBuf::from))).unwrap();
    let output = tokio::process::Command::new("bash")
        .args(["-e", "-c", &script])
        .env_clear()
        .env("PATH", path)
        .env("KUBECONFIG", &fleet.kubeconfig)
        .env("CURL_CA_BUNDLE", echo.ca_file())
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<_> = stdout.lines().filter(|line| !line.is_empty()).collect();
    // The script prints an exit, the response to its ban, the next exit, the response to its
    // rotation, and the exit of a held lease.
    let [first, report, second, rotation, held] = lines[..] else {
        panic!("{stdout}");
    };
    assert_ne!(first, second);
    assert_ne!(first, held);
    for (exit, response) in [(first, report), (second, rotation)] {
        assert!(
            response.contains(&format!("\"exitIP\":\"{exit}\"")),
            "{stdout}"
        );
    }
    fleet.proxy_with(held).await;
    fleet.wait_for_leases(0).await;
}

/// A client that names a session or a site has one lease for all hosts, so 50 domains get the same exit. An anonymous
/// client wants a lease for each domain, but the pool has only six slots, so its domains have to share leases.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn a_page_with_50_domains_has_one_exit_and_a_crawl_of_them_fits_into_a_small_pool() {
    let fleet = Fleet::start("forwarder-domains", |pool| {
        pool.template.spec.max_leases = 2;
    })
    .await;
    let sites = join_all((1..=50).map(site)).await;
    for user in [
        "account-7",
        "site=shop.example.com",
        "session=account-8,site=shop.example.com",
    ] {
        let forwarder = fleet.forwarder(&[]).await;
        let tunnels = join_all(sites.iter().map(|site| forwarder.open(user, *site))).await;
        let exits: BTreeSet<_> = tunnels.iter().map(|tunnel| &tunnel.exit).collect();
        assert_eq!(exits.len(), 1, "{user}");
        assert_eq!(fleet.leases().await.len(), 1, "{user}");
        assert!(forwarder.process.terminate().await.unwrap().success());
        assert!(fleet.leases().await.is_empty());
    }

    // The anonymous client holds all 50 tunnels at once, as with keep-alive.
    let forwarder = fleet.forwarder(&["--release-after=1h"]).await;
    let tunnels = join_all(sites.iter().map(|site| forwarder.open(ANONYMOUS, *site))).await;
    drop(tunnels);
    // Seven sessions do not fit into six slots, and no lease is released for its age within the hour. So the forwarder has to
    // give up idle leases to make room.
    for number in 0..7 {
        forwarder.open(&format!("account-{number}"), sites[0]).await;
    }
}

/// A lease serves hosts that it does not name, so the forwarder has to check each host against the proxy's `deniedTargets`
/// and `allowedTargets`. It refuses only that connection, and keeps the lease.
#[tokio::test(flavor = "multi_thread")]
async fn no_host_escapes_the_target_lists_of_the_proxy() {
    let shop = site(1).await;
    let listed = site(2).await;
    let fleet = Fleet::start("forwarder-lists", |pool| {
        pool.template.spec.denied_targets = vec![listed.ip().to_string()];
    })
    .await;
    let forwarder = fleet.forwarder(&["--ttl=30s"]).await;
    let excluded = "NoProxyAvailable TargetNotAllowed";
    for user in ["site=shop.example.com", "account-7", ANONYMOUS] {
        let mut open = forwarder.open(user, shop).await;
        forwarder.assert_refuses(user, listed, excluded).await;
        assert!(open.works().await);
        assert_eq!(forwarder.open(user, shop).await.exit, open.exit);
    }

    // While a lease is held, `listed` changes from the only denied site to the only allowed one.
    let user = "site=other.example";
    let open = forwarder.open(user, shop).await;
    let lists = json!({"spec": {"template": {"spec": {"deniedTargets": [], "allowedTargets": [listed.ip().to_string()]}}}});
    crate::support::patch(&fleet.env.pools(), "eu", lists).await;
    wait_for("the new lists", async || {
        forwarder.try_open(user, listed).await.ok()
    })
    .await;
    forwarder.assert_refuses(user, shop, excluded).await;
    assert_eq!(forwarder.open(user, listed).await.exit, open.exit);
    // A session's lease usually names no site, and a proxy with `allowedTargets` takes no such lease. A new session must get
    // through all the same.
    wait_for("a new session", async || {
        forwarder.try_open("account-8", listed).await.ok()
    })
    .await;
}

/// The status line of a refusal says why there is no lease: first because the only slot is busy, and then because the
/// forwarder's ServiceAccount may not lease.
#[tokio::test(flavor = "multi_thread")]
async fn permissions_and_a_full_pool_are_refusals_with_their_reasons() {
    let fleet = Fleet::start("forwarder-refusals", |pool| {
        pool.replicas = Some(1);
        pool.template.spec.max_leases = 1;
    })
    .await;
    let shop = site(1).await;
    let forwarder = fleet.forwarder(&["--wait=1s"]).await;
    let open = forwarder.open("account-1", shop).await;
    forwarder
        .assert_refuses("account-2", shop, "NoProxyAvailable AtCapacity")
        .await;
    fleet.wait_for_leases(1).await;

    // A connection that waits gets the proxy when it is free. The second lease is the waiting one, and the first forwarder
    // releases its own when it ends.
    let patient = fleet.forwarder(&["--wait=1m"]).await;
    let release = async {
        fleet.wait_for_leases(2).await;
        forwarder.process.terminate().await.unwrap();
    };
    let (waited, ()) = tokio::join!(patient.open("account-3", shop), release);
    assert_eq!(waited.exit, open.exit);

    // This account has no role.
    fleet.kubectl(&["create", "serviceaccount", "stranger"]);
    let Fleet { env, .. } = &fleet;
    let kubeconfig = env
        .cluster
        .service_account_kubeconfig(env.namespace, "stranger")
        .await
        .unwrap();
    let stranger = fleet
        .forwarder(&["--kubeconfig", kubeconfig.to_str().unwrap()])
        .await;
    let head = stranger
        .assert_refuses("account-1", shop, "LeaseRefused Forbidden")
        .await;
    assert!(head.contains("stranger"), "{head}");
    assert!(head.contains("cannot create"), "{head}");
}

/// The namespace may have only one lease. Anonymous tunnels to two sites share it, but a session needs its own, so it is
/// refused until those tunnels have closed and the forwarder can release the idle lease.
#[tokio::test(flavor = "multi_thread")]
async fn at_the_quota_idle_leases_make_room_and_busy_ones_are_shared_only_without_a_session() {
    let fleet = Fleet::start("forwarder-quota", |pool| pool.replicas = Some(1)).await;
    fleet.kubectl(&[
        "create",
        "quota",
        "leases",
        "--hard=count/proxyleases.leases.crawl.example.com=1",
    ]);
    let shop = site(1).await;
    let other = site(2).await;
    let forwarder = fleet.forwarder(&["--wait=2s", "--release-after=1h"]).await;
    let open = (
        forwarder.open(ANONYMOUS, shop).await,
        forwarder.open(ANONYMOUS, other).await,
    );
    forwarder
        .assert_refuses("account-7", shop, "QuotaExceeded")
        .await;
    drop(open);
    wait_for("room", async || {
        forwarder.try_open("account-7", shop).await.ok()
    })
    .await;
    assert_eq!(
        fleet.leases().await[0].spec.session.as_deref(),
        Some("account-7")
    );
}

/// The server counts denied leases in the pool's `LeaseDemand`, for which an AutoScaler adds proxies. A session that was
/// denied and then served needs no further proxy, so it must not stay in that count.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_got_its_proxy_after_a_denial_is_no_longer_demand() {
    let fleet = Fleet::start("forwarder-demand", |pool| {
        pool.replicas = Some(1);
        pool.template.spec.max_leases = 1;
    })
    .await;
    let forwarder = fleet.forwarder(&[]).await;
    let shop = site(1).await;
    drop(forwarder.open("first", shop).await);
    // The second session is denied until the forwarder has released the idle lease of the first.
    let _second = forwarder.open("second", shop).await;
    let denied = ["get", "leasedemand", "eu", "-o=jsonpath={.status.denied}"];
    assert_eq!(fleet.kubectl(&denied), "0");
}
