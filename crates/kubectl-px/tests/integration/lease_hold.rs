//! Tests `kubectl px lease hold`, `report` and `rotate` as processes against a fake lease API. The
//! held commands are shell scripts, which create the file `started` or wait for the file `stop` to
//! keep in step with the test.

use crate::fake_lease_api::{Behaviour, FakeLeaseApi, Finished, NO_PROXY, URL, finish, send};
use nix::sys::signal::Signal;

async fn hold(fake: &FakeLeaseApi, command: &[&str]) -> Finished {
    finish(fake.hold(&[&["--pool", "eu", "--"], command].concat())).await
}

fn assert_released(fake: &FakeLeaseApi) {
    let api = fake.api.lock();
    assert!(api.leases.is_empty(), "no lease is left");
    assert_eq!(api.deleted.len(), 1);
}

#[tokio::test]
async fn the_command_finds_the_proxy_in_its_environment_and_its_status_is_passed_on() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let script = "printf '%s ' $HTTP_PROXY $HTTPS_PROXY $http_proxy $https_proxy $NO_PROXY; exit 3";
    let done = hold(&fake, &["/bin/sh", "-c", script]).await;
    assert_eq!(done.stdout, format!("{URL} {URL} {URL} {URL} {NO_PROXY} "));
    assert_eq!((done.code, done.stderr.as_str()), (Some(3), ""));
    assert_released(&fake);
}

#[tokio::test]
async fn a_url_that_bypasses_the_proxy_gives_a_warning_unless_no_proxy_is_set() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let print = [
        "sh",
        "-c",
        "echo \"NO_PROXY=$NO_PROXY\"",
        "https://127.0.0.1:1/",
    ];
    let done = hold(&fake, &print).await;
    assert!(
        done.stderr.contains("Warning: 127.0.0.1 is in NO_PROXY"),
        "{}",
        done.stderr
    );
    let all = [&["--pool", "eu", "--no-proxy", "", "--"], &print[..]].concat();
    let done = finish(fake.hold(&all)).await;
    assert_eq!(
        (done.stdout.as_str(), done.stderr.as_str()),
        ("NO_PROXY=\n", "")
    );
}

#[tokio::test]
async fn if_the_command_cannot_start_the_lease_is_released() {
    for (program, code) in [("no-such-program-anywhere", 127), ("/etc/passwd", 126)] {
        let fake = FakeLeaseApi::start(Behaviour::default()).await;
        let done = hold(&fake, &[program]).await;
        assert_eq!(done.code, Some(code), "{}", done.stderr);
        assert!(done.stderr.contains(program), "{}", done.stderr);
        assert_released(&fake);
    }
}

#[tokio::test]
async fn the_status_of_a_killed_command_is_128_plus_the_signal() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let done = hold(&fake, &["/bin/sh", "-c", "kill -KILL $$"]).await;
    assert_eq!(done.code, Some(137));
    assert_released(&fake);
}

#[tokio::test]
async fn signals_are_passed_on_to_the_command() {
    for (signal, name) in [(Signal::SIGTERM, "TERM"), (Signal::SIGHUP, "HUP")] {
        let fake = FakeLeaseApi::start(Behaviour::default()).await;
        let started = fake.path("started");
        let script = format!("trap 'exit 7' {name}; : >{started}; while :; do sleep 0.05; done");
        let child = fake.hold(&["--pool", "eu", "--", "/bin/sh", "-c", &script]);
        fake.wait_for_file("started").await;
        send(&child, signal);
        let done = finish(child).await;
        assert_eq!(done.code, Some(7), "{}", done.stderr);
        assert_released(&fake);
    }
}

#[tokio::test]
async fn the_lease_is_renewed_for_as_long_as_the_command_runs() {
    let fake = FakeLeaseApi::start(Behaviour {
        ttl_seconds: 2,
        ..Behaviour::default()
    })
    .await;
    let stop = fake.path("stop");
    let script = format!("until [ -e {stop} ]; do sleep 0.05; done");
    let child = fake.hold(&["--pool", "eu", "--", "/bin/sh", "-c", &script]);
    fake.wait_until("it is renewed", |api| api.renewals >= 2)
        .await;
    std::fs::write(&stop, "").expect("written");
    let done = finish(child).await;
    assert_eq!((done.code, done.stderr.as_str()), (Some(0), ""));
    assert_released(&fake);
}

#[tokio::test]
async fn another_exit_gives_one_warning() {
    let fake = FakeLeaseApi::start(Behaviour {
        ttl_seconds: 2,
        ..Behaviour::default()
    })
    .await;
    let child = fake.hold(&["--pool", "eu", "--", "sleep", "600"]);
    fake.wait_until("it is leased", |api| !api.leases.is_empty())
        .await;
    // `lastToken` rises whenever a lease gets another exit.
    fake.api.lock().leases[0]["status"]["lastToken"] = 2.into();
    let before = fake.api.lock().renewals;
    fake.wait_until("it is renewed", |api| api.renewals >= before + 3)
        .await;
    send(&child, Signal::SIGTERM);
    let stderr = finish(child).await.stderr;
    assert_eq!(stderr.matches("has another exit").count(), 1, "{stderr}");
}

#[tokio::test]
async fn a_lost_lease_terminates_the_command_and_the_status_is_not_0() {
    let fake = FakeLeaseApi::start(Behaviour {
        ttl_seconds: 2,
        ..Behaviour::default()
    })
    .await;
    let started = fake.path("started");
    let script = format!("trap 'exit 0' TERM; : >{started}; while :; do sleep 0.05; done");
    let child = fake.hold(&["--pool", "eu", "--", "/bin/sh", "-c", &script]);
    fake.wait_for_file("started").await;
    fake.api.lock().leases.clear();
    let done = finish(child).await;
    assert_eq!(done.code, Some(1));
    assert!(
        done.stderr
            .contains("is lost, its proxy may be used by others"),
        "{}",
        done.stderr
    );
}

#[tokio::test]
async fn with_on_loss_warn_the_command_outlives_its_lease() {
    let fake = FakeLeaseApi::start(Behaviour {
        ttl_seconds: 2,
        renewal_fails_with: Some(404),
        ..Behaviour::default()
    })
    .await;
    let stop = fake.path("stop");
    let script = format!("until [ -e {stop} ]; do sleep 0.05; done; exit 5");
    let child = fake.hold(&[
        "--pool",
        "eu",
        "--on-loss=warn",
        "--",
        "/bin/sh",
        "-c",
        &script,
    ]);
    fake.wait_until("a renewal fails", |api| api.renewals >= 1)
        .await;
    std::fs::write(&stop, "").expect("written");
    let done = finish(child).await;
    assert_eq!(done.code, Some(5));
}

#[tokio::test]
async fn a_renewal_that_fails_once_is_retried() {
    let fake = FakeLeaseApi::start(Behaviour {
        ttl_seconds: 10,
        renewal_fails_with: Some(503),
        ..Behaviour::default()
    })
    .await;
    let stop = fake.path("stop");
    let script = format!("until [ -e {stop} ]; do sleep 0.05; done");
    let child = fake.hold(&["--pool", "eu", "--", "/bin/sh", "-c", &script]);
    fake.wait_until("a renewal fails", |api| api.renewals >= 1)
        .await;
    fake.api.lock().renewal_fails_with = None;
    fake.wait_until("it is renewed", |api| api.renewals >= 2)
        .await;
    std::fs::write(&stop, "").expect("written");
    let done = finish(child).await;
    assert_eq!(done.code, Some(0));
    assert!(
        done.stderr.contains("cannot renew lease"),
        "{}",
        done.stderr
    );
    assert!(!done.stderr.contains("is lost"), "{}", done.stderr);
}

#[tokio::test]
async fn a_signal_while_waiting_for_a_proxy_deletes_the_lease() {
    let fake = FakeLeaseApi::start(Behaviour {
        pending: true,
        ..Behaviour::default()
    })
    .await;
    let child = fake.hold(&["--pool", "eu", "--wait", "5m", "--", "true"]);
    fake.wait_until("it is waiting", |api| !api.leases.is_empty())
        .await;
    send(&child, Signal::SIGTERM);
    let done = finish(child).await;
    assert_eq!(done.code, Some(143), "{}", done.stderr);
    assert_released(&fake);
}

#[tokio::test]
async fn a_signal_while_waiting_also_deletes_a_lease_that_the_user_has_named() {
    let fake = FakeLeaseApi::start(Behaviour {
        pending: true,
        ..Behaviour::default()
    })
    .await;
    let child = fake.hold(&["shop-0", "--pool", "eu", "--wait", "5m", "--", "true"]);
    fake.wait_until("it is waiting", |api| !api.leases.is_empty())
        .await;
    send(&child, Signal::SIGINT);
    let done = finish(child).await;
    assert_eq!(done.code, Some(130), "{}", done.stderr);
    assert_released(&fake);
}

#[tokio::test]
async fn without_a_lease_the_command_does_not_run() {
    let fake = FakeLeaseApi::start(Behaviour {
        deny: true,
        ..Behaviour::default()
    })
    .await;
    let ran = fake.path("ran");
    let done = hold(&fake, &["/bin/sh", "-c", &format!(": >{ran}")]).await;
    assert_eq!(done.code, Some(1));
    assert!(
        done.stderr
            .starts_with("Error from server (NoProxyAvailable): "),
        "{}",
        done.stderr
    );
    assert!(!std::path::Path::new(&ran).exists());
}

#[tokio::test]
async fn results_are_reported() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    fake.create(&["shop-0", "--pool", "eu"]).await;
    let report = async |args: &[&str]| fake.px(&[&["lease", "report"], args].concat()).await;
    let done = report(&["shop-0", "--result", "OK", "--http-status", "403"]).await;
    assert_eq!(
        (done.code, done.stdout.as_str(), done.stderr.as_str()),
        (
            Some(0),
            "proxylease.leases.crawl.example.com/shop-0 reported\n",
            ""
        )
    );
    let done = report(&["shop-0", "--result", "Error"]).await;
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    assert_eq!(
        fake.api.lock().reports,
        [
            serde_json::json!({"result": "OK", "httpStatus": 403}),
            serde_json::json!({"result": "Error"})
        ]
    );
    let done = report(&["gone", "--result", "OK"]).await;
    assert_eq!((done.code, done.stdout.as_str()), (Some(1), ""));
    assert!(done.stderr.contains("NotFound"), "{}", done.stderr);
}

#[tokio::test]
async fn a_rotated_lease_has_another_exit_and_no_complaint() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    fake.create(&["shop-0", "--pool", "eu"]).await;
    let done = fake.px(&["lease", "rotate", "shop-0", "-o", "url"]).await;
    assert_eq!(
        (done.code, done.stdout.as_str(), done.stderr.as_str()),
        (Some(0), "http://user:p%40ss@203.0.113.7:3128\n", "")
    );
    assert_eq!(
        fake.api.lock().reports,
        [serde_json::json!({"result": "OK", "then": "Replace"})]
    );
}
