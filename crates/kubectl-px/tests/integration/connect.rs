//! Tests `kubectl px connect` as a process, between a fake lease API and a scripted proxy.
//!
//! The proxy's tunnels echo what they get and add "bye" at the end, so "pingbye" shows that a
//! tunnel works in both directions. `forwarder.seen` has the requests that the proxy has received,
//! and `ACCOUNT` is the login header for the session `account-7`. The forwarder leases from the
//! pool `eu`. Its port `with_auth` demands a user name, and `without_auth` does not.
//! `forwarder.stop` also checks that it exits with 0, leaves no lease and has printed no password.

use std::sync::Arc;

use nix::sys::signal::Signal;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::fake_lease_api::finish;
use crate::scripted_proxy::{
    ACCOUNT, Forwarder, LEASED, ask, ask_again, ask_once, assert_status, connect, ping, read_bytes,
    start_proxy,
};

const SCHEMES: [&str; 3] = ["http", "https", "socks5"];

#[tokio::test]
async fn tunnels_of_both_protocols_go_through_proxies_of_each_scheme_and_can_be_half_closed() {
    for scheme in SCHEMES {
        let forwarder = Forwarder::start(scheme, &[]).await;
        let request = connect("shop.example.com:443", ACCOUNT) + "early ";
        let (head, stream) = ask(forwarder.with_auth, &request).await;
        assert_status(&head, "200");
        assert_eq!(ping(stream).await, "early pingbye", "{scheme}");

        let mut stream = TcpStream::connect(forwarder.with_auth).await.unwrap();
        // SOCKS5 in one piece: the greeting, the login account-7:x, and CONNECT cdn.example:443.
        let request = b"\x05\x02\0\x02\x01\x09account-7\x01x\x05\x01\0\x03\x0bcdn.example\x01\xbb";
        stream.write_all(request).await.unwrap();
        // The replies begin with the chosen method, the accepted login, and the success.
        assert_eq!(read_bytes(&mut stream, 14).await[..6], [5, 2, 1, 0, 5, 0]);
        assert_eq!(ping(stream).await, "pingbye", "{scheme}");

        let seen = forwarder.seen.lock().clone();
        assert!(seen[0].contains(" shop.example.com:443"), "{seen:?}");
        assert!(seen[1].contains(" cdn.example:443"), "{seen:?}");
        let creates = forwarder.fake.api.lock().creates.clone();
        let expected = json!({"poolRef": {"name": "eu"}, "session": "account-7", "ttlSeconds": 300,
            "schemes": SCHEMES, "waitSeconds": 0, "sessionWaits": true});
        assert_eq!(creates.len(), 1);
        assert_eq!(creates[0].lease["spec"], expected);
        forwarder.stop(Signal::SIGTERM).await;
    }
}

#[tokio::test]
async fn a_user_name_replaces_the_pool_or_the_selector_of_the_forwarder() {
    let (eu, us) = (json!({"name": "eu"}), json!({"name": "us"}));
    let shared = json!({"namespace": "fleet", "name": "dc"});
    let in_eu = json!({"matchLabels": {"geo": "eu"}});
    let in_us = json!({"matchLabels": {"geo": "us", "tier": "gold"}});
    // The defaults, and the poolRef and selector of a lease for each of the user names below.
    for (pool, selector, expected) in [
        ("eu", "", json!([[eu, null], [us, null], [null, in_us]])),
        (
            "",
            "geo=eu",
            json!([[null, in_eu], [us, null], [null, in_us]]),
        ),
        (
            "eu",
            "geo=eu",
            json!([[eu, in_eu], [us, in_eu], [eu, in_us]]),
        ),
        (
            "fleet/dc",
            "",
            json!([[shared, null], [us, null], [shared, in_us]]),
        ),
    ] {
        let variables = [("PX_POOL", pool), ("PX_SELECTOR", selector)];
        let forwarder = Forwarder::start_with("http", &[], &variables).await;
        // "a:x", "pool=us,session=a:x" and "selector=geo=us,selector=tier=gold,session=a:x"
        let users = [
            "YTp4",
            "cG9vbD11cyxzZXNzaW9uPWE6eA==",
            "c2VsZWN0b3I9Z2VvPXVzLHNlbGVjdG9yPXRpZXI9Z29sZCxzZXNzaW9uPWE6eA==",
        ];
        for (user, expected) in users.into_iter().zip(expected.as_array().unwrap()) {
            let header = format!("Proxy-Authorization: Basic {user}\r\n");
            let request = connect("shop.example.com:443", &header);
            assert_status(&ask_once(forwarder.with_auth, &request).await, "200");
            let spec = forwarder.fake.api.lock().creates.last().unwrap().lease["spec"].clone();
            assert_eq!(&json!([spec["poolRef"], spec["selector"]]), expected);
        }
        forwarder.stop(Signal::SIGTERM).await;
    }
}

#[tokio::test]
async fn a_forwarder_does_not_start_with_an_unusable_selector() {
    let (fake, _) = start_proxy("http").await;
    let args = ["connect", "--listen=127.0.0.1:0", "-lgeo=e@u"];
    let mut command = fake.command(env!("CARGO_BIN_EXE_kubectl-px"), &args);
    let done = finish(command.env("PX_SELECTOR", "geo=eu").spawn().unwrap()).await;
    assert_ne!(done.code, Some(0), "{}", done.stderr);
    assert!(done.stderr.contains("is invalid"), "{}", done.stderr);
}

#[tokio::test]
async fn plain_http_keeps_order_and_case_of_headers_and_loses_those_of_the_hop() {
    // The site answers with the header x-SITE, which must stay, and with a forged Px-Exit and
    // Proxy-Status, which must go. An HTTP proxy gets the whole URL and the leased login, whereas
    // behind SOCKS5 the site itself gets the request.
    for scheme in SCHEMES {
        let forwarder = Forwarder::start(scheme, &[]).await;
        let request = format!(
            "GET http://shop.example.com/a?b HTTP/1.1\r\nHost: other\r\n{ACCOUNT}Connection: x-hop\r\nX-Hop: 1\r\n\
             zEBRA: 1\r\naccept: */*\r\n\r\n"
        );
        let (head, mut stream) = ask(forwarder.with_auth, &request).await;
        assert_status(&head, "204");
        assert!(head.contains("x-SITE: 1\r\n"), "{head}");
        assert!(head.contains("Px-Exit: px-"), "{head}");
        assert!(!head.contains("forged"), "{head}");
        let (origin, login) = if scheme == "socks5" {
            ("", "")
        } else {
            ("http://shop.example.com", LEASED)
        };
        let expected = format!(
            "GET {origin}/a?b HTTP/1.1\r\nHost: shop.example.com\r\nzEBRA: 1\r\naccept: */*\r\n{login}\r\n"
        );
        assert_eq!(forwarder.seen.lock().last(), Some(&expected));

        // The same connection takes an upload to another host, and then a tunnel.
        let upload = format!(
            "POST http://b.example/ HTTP/1.1\r\n{ACCOUNT}Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"
        );
        assert_status(&ask_again(&mut stream, &upload).await, "204");
        assert_eq!(
            forwarder.seen.lock().last().unwrap(),
            "2\r\nhi\r\n0\r\n\r\n"
        );
        let has_own_tunnel = forwarder
            .seen
            .lock()
            .contains(&"SOCKS5 b.example:80".to_owned());
        assert_eq!(has_own_tunnel, scheme == "socks5");
        assert_status(
            &ask_again(&mut stream, &connect("c.example:443", ACCOUNT)).await,
            "200",
        );
        assert_eq!(ping(stream).await, "pingbye");
        forwarder.stop(Signal::SIGINT).await;
    }
}

#[tokio::test]
async fn a_websocket_works_also_if_the_proxy_refuses_a_tunnel_to_its_port() {
    // The HTTP proxy refuses tunnels to port 80, as squid does, so the upgrade has to go through
    // it as a plain request.
    for scheme in ["http", "socks5"] {
        let forwarder = Forwarder::start(scheme, &[]).await;
        let request = "GET http://shop.example.com/ HTTP/1.1\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\r\n";
        let (head, stream) = ask(forwarder.without_auth, request).await;
        assert_status(&head, "101");
        assert!(head.contains("Upgrade: websocket\r\n"), "{head}");
        assert!(head.contains("Connection: Upgrade\r\n"), "{head}");
        assert_eq!(ping(stream).await, "pingbye");
    }
}

#[tokio::test]
async fn the_user_name_overrides_the_environment_in_which_empty_means_unset() {
    let variables = [
        ("PX_POOL", "fleet/eu"),
        ("PX_SESSION", ""),
        ("PX_SITE", "https://Shop.example.com/"),
    ];
    let forwarder = Forwarder::start_with("http", &[], &variables).await;
    // pool=us,session=a:x
    for login in [
        "",
        "Proxy-Authorization: Basic cG9vbD11cyxzZXNzaW9uPWE6eA==\r\n",
    ] {
        let (head, _) = ask(forwarder.without_auth, &connect("cdn.example:443", login)).await;
        assert_status(&head, "200");
    }
    let creates = forwarder.fake.api.lock().creates.clone();
    let requested = creates
        .iter()
        .map(|create| ["poolRef", "session", "target"].map(|field| &create.lease["spec"][field]));
    let expected = json!([
        [{"name": "eu", "namespace": "fleet"}, null, "shop.example.com"],
        [{"name": "us"}, "a", "shop.example.com"],
    ]);
    assert_eq!(json!(requested.collect::<Vec<_>>()), expected);
}

#[tokio::test]
async fn connections_that_come_together_share_one_create_and_an_idle_lease_is_released() {
    let forwarder = Forwarder::start("http", &["--release-after=1s"]).await;
    let open = async |number| {
        ask(
            forwarder.with_auth,
            &connect(&format!("site{number}.example:443"), ACCOUNT),
        )
        .await
    };
    let tunnels = futures::future::join_all((0..50).map(open)).await;
    assert!(
        tunnels
            .iter()
            .all(|(head, _)| head.starts_with("HTTP/1.1 200"))
    );
    assert_eq!(forwarder.fake.api.lock().creates.len(), 1);
    drop(tunnels);
    forwarder
        .fake
        .wait_until("it is released", |api| api.leases.is_empty())
        .await;
}

#[tokio::test]
async fn a_new_password_of_the_proxy_is_fetched_and_its_407_never_reaches_the_client() {
    // The lease first has a wrong password, which the client sees as a 503. Once the lease API has
    // the right one, the forwarder must fetch it by itself.
    let get = format!("GET http://a.example/ HTTP/1.1\r\n{ACCOUNT}\r\n");
    let get_from_port = get.replace("a.example", "a.example:8080");
    // Each row has a request, the wrong password that its lease has at first, and the status once
    // the password is right. The proxy refuses `tiny` with 401, as tinyproxy does.
    for (request, wrong, status) in [
        (connect("a.example:443", ACCOUNT), "hunter2", "200"),
        (get, "hunter2", "204"),
        (get_from_port, "tiny", "204"),
    ] {
        let forwarder = Forwarder::start("http", &[]).await;
        let right = forwarder.fake.api.lock().proxy_url.clone();
        forwarder.fake.api.lock().proxy_url =
            right.as_ref().map(|url| url.replace("p%40ss", wrong));
        let (head, _) = ask(forwarder.with_auth, &request).await;
        assert_status(&head, "503 ProxyAuthFailed");
        assert!(!head.contains("hunter2"));
        forwarder.fake.api.lock().proxy_url = right;
        let works = async {
            loop {
                let head = ask_once(forwarder.with_auth, &request).await;
                if head.starts_with(&format!("HTTP/1.1 {status}")) {
                    break;
                }
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), works)
            .await
            .unwrap();
        forwarder.stop(Signal::SIGTERM).await;
    }
}

#[tokio::test]
async fn a_request_that_was_sent_is_not_repeated_and_a_dead_site_moves_no_session() {
    let forwarder = Forwarder::start("http", &[]).await;
    // The proxy refuses a tunnel to port 80, and closes the connection for the path /drop.
    let (head, _) = ask(forwarder.with_auth, &connect("a.example:80", ACCOUNT)).await;
    assert_status(&head, "503 TargetUnreachable");
    let request = format!("GET http://a.example/drop HTTP/1.1\r\n{ACCOUNT}\r\n");
    assert_status(
        &ask_once(forwarder.with_auth, &request).await,
        "503 NoResponse",
    );
    assert_eq!(forwarder.seen.lock().len(), 2);
    // Each of those two was sent once. The site answers /login with 401, and /challenge with a 407
    // that must not reach the client. The session keeps its one lease through all of this.
    for (path, status) in [
        ("login", "401"),
        ("challenge", "503 NoResponse"),
        ("", "204"),
    ] {
        let request = format!("GET http://a.example/{path} HTTP/1.1\r\n{ACCOUNT}\r\n");
        assert_status(&ask_once(forwarder.with_auth, &request).await, status);
    }
    assert_eq!(forwarder.fake.api.lock().creates.len(), 1);
}

#[tokio::test]
async fn a_report_names_target_and_binding_also_from_inside_a_tunnel_but_not_from_a_page() {
    // The first report fails because the session has no exit yet, and the second because its
    // header Origin shows that a web page has sent it. The third is accepted, and bans the exit
    // for the site of the session's tunnel.
    let forwarder = Forwarder::start("http", &[]).await;
    // Clients send their reports to the forwarder itself, as the host px.invalid.
    let report =
        |headers: &str| format!("POST http://px.invalid/report HTTP/1.1\r\n{ACCOUNT}{headers}\r\n");
    assert_status(
        &ask_once(forwarder.with_auth, &report("")).await,
        "404 UnknownExit",
    );
    let (_, mut tunnel) = ask(
        forwarder.with_auth,
        &connect("www.shop.example:443", ACCOUNT),
    )
    .await;
    let (head, _) = ask(
        forwarder.with_auth,
        &report("Origin: http://shop.example\r\n"),
    )
    .await;
    assert_status(&head, "400 InvalidRequest");

    let (_, mut control) = ask(forwarder.with_auth, &connect("px.invalid:80", ACCOUNT)).await;
    let head = ask_again(&mut control, "POST /report?httpStatus=403 HTTP/1.1\r\n\r\n").await;
    assert_status(&head, "200");
    let expected = json!({"result": "Banned", "target": "shop.example", "httpStatus": 403, "then": "Replace",
        "binding": {"proxyUID": "u", "token": 1}, "inTraffic": true, "onlyBans": true});
    assert_eq!(forwarder.fake.api.lock().reports, [expected]);
    // The forwarder has closed the tunnel through the banned exit.
    assert_eq!(tunnel.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(
        forwarder.seen.lock().len(),
        1,
        "the proxy sees nothing of px.invalid"
    );
}

#[tokio::test]
async fn a_tunnel_counts_as_a_success_whose_response_nobody_has_seen() {
    let forwarder = Forwarder::start("http", &[]).await;
    let (_, tunnel) = ask(forwarder.with_auth, &connect("a.example:443", ACCOUNT)).await;
    assert_eq!(ping(tunnel).await, "pingbye");
    for (path, status) in [("", "204"), ("login", "401"), ("busy", "503")] {
        let request = format!("GET http://a.example/{path} HTTP/1.1\r\n{ACCOUNT}\r\n");
        assert_status(&ask_once(forwarder.with_auth, &request).await, status);
    }
    let api = Arc::clone(&forwarder.fake.api);
    forwarder.stop(Signal::SIGTERM).await;
    let totals = api.lock().totals.clone();
    // The tunnel, the 204 and the 401 are successes, and the 503 is a refusal.
    assert_eq!(totals["ok"], 3, "{totals}");
    assert_eq!(totals["tunnels"], 1, "{totals}");
    assert_eq!(totals["refusals"], 1, "{totals}");
}

#[tokio::test]
async fn a_lease_that_waits_is_deleted_when_its_client_hangs_up() {
    let forwarder = Forwarder::start("http", &["--wait=1h"]).await;
    forwarder.fake.api.lock().is_full = true;
    let mut stream = TcpStream::connect(forwarder.with_auth).await.unwrap();
    stream
        .write_all(connect("a.example:443", ACCOUNT).as_bytes())
        .await
        .unwrap();
    forwarder
        .fake
        .wait_until("a lease waits", |api| api.leases.len() == 1)
        .await;
    drop(stream);
    forwarder
        .fake
        .wait_until("it is deleted", |api| api.leases.is_empty())
        .await;
}

#[tokio::test]
async fn a_report_can_name_its_connection_by_the_local_port() {
    // The port names the earlier of two tunnels, so the report is about shop.example. A client
    // without the login of that tunnel's session cannot report on it.
    let forwarder = Forwarder::start("http", &[]).await;
    let (_, shop) = ask(forwarder.with_auth, &connect("shop.example:443", ACCOUNT)).await;
    let (_, _later) = ask(forwarder.with_auth, &connect("cdn.example:443", ACCOUNT)).await;
    let port = shop.local_addr().unwrap().port();
    let report =
        |login: &str| format!("POST http://px.invalid/report?port={port} HTTP/1.1\r\n{login}\r\n");
    let (head, _) = ask(forwarder.without_auth, &report("")).await;
    assert_status(&head, "404 UnknownExit");
    assert_status(
        &ask_once(forwarder.with_auth, &report(ACCOUNT)).await,
        "200",
    );
    assert_eq!(
        forwarder.fake.api.lock().reports[0]["target"],
        "shop.example"
    );
}

#[tokio::test]
async fn closing_the_terminal_releases_the_leases() {
    // The forwarder respects `nohup`, and would inherit it from whoever runs the tests. A caught signal is not inherited.
    let _caught = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
    let forwarder = Forwarder::start("http", &[]).await;
    let (head, _open) = ask(forwarder.with_auth, &connect("a.example:443", ACCOUNT)).await;
    assert_status(&head, "200");
    forwarder.stop(Signal::SIGHUP).await;
}

#[tokio::test]
async fn a_required_session_is_asked_for_only_by_leases_with_a_session() {
    let forwarder = Forwarder::start("http", &["--session-policy=required"]).await;
    for login in [ACCOUNT, ""] {
        let (head, _) = ask(forwarder.without_auth, &connect("a.example:443", login)).await;
        assert_status(&head, "200");
    }
    let creates = forwarder.fake.api.lock().creates.clone();
    let policies: Vec<_> = creates
        .iter()
        .map(|create| &create.lease["spec"]["sessionPolicy"])
        .collect();
    assert_eq!(json!(policies), json!(["Required", null]));
}

#[tokio::test]
async fn the_log_has_a_line_for_each_connection_and_the_metrics_have_the_totals() {
    let flags = ["--log-connections", "--metrics-listen=127.0.0.1:0"];
    let forwarder = Forwarder::start("http", &flags).await;
    let (_, tunnel) = ask(
        forwarder.with_auth,
        &connect("www.shop.example:443", ACCOUNT),
    )
    .await;
    let port = tunnel.local_addr().unwrap().port();
    assert_eq!(ping(tunnel).await, "pingbye");
    let (head, _) = ask(forwarder.with_auth, &connect("a.example:80", ACCOUNT)).await;
    assert_status(&head, "503 TargetUnreachable");

    let (_, mut scrape) = ask(forwarder.metrics.unwrap(), "GET /metrics HTTP/1.1\r\n\r\n").await;
    let mut metrics = String::new();
    scrape.read_to_string(&mut metrics).await.unwrap();
    for line in [
        "px_forwarder_connections_total{outcome=\"Connected\"} 1\n",
        "px_forwarder_connections_total{outcome=\"TargetUnreachable\"} 1\n",
        "px_forwarder_sent_bytes_total 4\n",
    ] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
    assert!(!metrics.contains("example") && !metrics.contains("account-7"));

    let stderr = forwarder.stop(Signal::SIGTERM).await.stderr;
    let mut lines: Vec<serde_json::Value> = stderr
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    lines.sort_by_key(|line| line["outcome"].to_string());
    let fields = [
        "outcome",
        "site",
        "session",
        "proxy",
        "sentBytes",
        "receivedBytes",
    ];
    let logged: Vec<_> = lines
        .iter()
        .map(|line| fields.map(|field| &line[field]))
        .collect();
    let expected = json!([
        ["Connected", "shop.example", "account-7", "eu-1", 4, 7],
        ["TargetUnreachable", "a.example", "account-7", "eu-1", 0, 0],
    ]);
    assert_eq!(json!(logged), expected);
    assert_eq!(lines[0]["port"], json!(port));
}

#[tokio::test]
async fn hold_gives_its_command_a_forwarder_with_a_password() {
    let (fake, seen) = start_proxy("socks5").await;
    // The script prints the status with its own URL, with a wrong password, and without one.
    let script = r#"status() { curl -s -o /dev/null -w '%{http_code} ' "$@" http://shop.example.com/; }
        status; status -x "http://-:wrong@${http_proxy#*@}"; status -x "http://${http_proxy#*@}"; exit 3"#;
    let flags = [
        "--pool",
        "eu",
        "--site",
        "shop.example.com",
        "--forward",
        "--",
        "sh",
        "-c",
        script,
    ];
    let done = finish(fake.hold(&flags)).await;
    assert_eq!(
        (done.code, &*done.stdout),
        (Some(3), "204 407 407 "),
        "{}",
        done.stderr
    );
    assert_eq!(seen.lock()[0], "SOCKS5 shop.example.com:80");
    let api = fake.api.lock();
    let spec = &api.creates[0].lease["spec"];
    assert_eq!(spec["target"], "shop.example.com");
    assert!(spec["session"].is_null());
    assert!(api.leases.is_empty());
}
