//! Tests how `kubectl px connect` forwards plain HTTP: what RFC 9110 and RFC 9112 ask of a proxy,
//! and what real sites and clients need beyond that. The path of a request chooses the response of
//! the scripted proxy.

use crate::scripted_proxy::{
    ACCOUNT, Forwarder, ask, ask_again, ask_once, assert_status, read_head,
};

fn request(method: &str, path: &str, headers: &str) -> String {
    format!("{method} http://a.example{path} HTTP/1.1\r\n{ACCOUNT}{headers}\r\n")
}

/// A login with the user name `site=a.example`, for which the failures of the site itself are not
/// retried.
const ONE_SITE: &str = "Proxy-Authorization: Basic c2l0ZT1hLmV4YW1wbGU6eA==\r\n";

#[tokio::test]
async fn the_headers_of_a_sloppy_site_are_repaired() {
    let forwarder = Forwarder::start("socks5", &[]).await;
    let (head, _) = ask(forwarder.with_auth, &request("GET", "/sloppy", "")).await;
    assert_status(&head, "204");
    assert!(
        head.contains("\r\nX-Powered-By: php\r\n") && head.contains("\r\nX-Long: a b\r\n"),
        "{head}"
    );
}

#[tokio::test]
async fn quotes_in_a_url_are_encoded_in_the_first_request_and_in_later_ones() {
    let forwarder = Forwarder::start("http", &[]).await;
    let quoted = request("GET", "/?q=\"a\"", "X-Text: \"a\"\r\n");
    let (head, mut stream) = ask(forwarder.with_auth, &quoted).await;
    assert_status(&head, "204");
    assert_status(&ask_again(&mut stream, &quoted).await, "204");
    let seen = forwarder.seen.lock().clone();
    let is_encoded = |head: &&String| {
        head.starts_with("GET http://a.example/?q=%22a%22 ") && head.contains("X-Text: \"a\"")
    };
    assert_eq!(seen.iter().filter(is_encoded).count(), 2, "{seen:?}");
}

#[tokio::test]
async fn early_hints_are_passed_on_and_a_refused_upload_is_not_asked_for() {
    let forwarder = Forwarder::start("http", &[]).await;
    let (head, mut stream) = ask(forwarder.with_auth, &request("GET", "/hints", "")).await;
    assert_status(&head, "103");
    assert!(head.contains("</a.css>"), "{head}");
    assert_status(&read_head(&mut stream).await, "204");

    let upload = request(
        "PUT",
        "/full",
        "Expect: 100-continue\r\nContent-Length: 9\r\n",
    );
    assert_status(&ask_again(&mut stream, &upload).await, "413");
}

#[tokio::test]
async fn max_forwards_is_counted_down_and_ends_at_the_forwarder() {
    let forwarder = Forwarder::start("http", &[]).await;
    for (hops, status) in [(0, "200"), (2, "204")] {
        let options = request("OPTIONS", "/", &format!("Max-Forwards: {hops}\r\n"));
        assert_status(&ask_once(forwarder.with_auth, &options).await, status);
    }
    let seen = forwarder.seen.lock().clone();
    assert_eq!(seen.len(), 1, "{seen:?}");
    assert!(seen[0].contains("Max-Forwards: 1\r\n"), "{seen:?}");
}

#[tokio::test]
async fn the_limit_for_headers_also_applies_to_a_second_request() {
    let forwarder = Forwarder::start("http", &[]).await;
    let (_, mut stream) = ask(forwarder.with_auth, &request("GET", "/", "")).await;
    let large = request("GET", "/", &format!("X-Large: {}\r\n", "x".repeat(70_000)));
    assert_status(&ask_again(&mut stream, &large).await, "431");
}

#[tokio::test]
async fn after_the_error_page_of_a_proxy_only_a_safe_request_without_a_session_tries_another_exit()
{
    // /flaky gets the proxy's own error page the first time, and /busy a 503 of the site.
    // `attempts` is the number of requests that should reach the proxy.
    for (method, path, login, status, attempts) in [
        ("GET", "flaky", "", "204", 2),
        ("POST", "flaky", "", "503 No\r\n", 1),
        ("GET", "flaky", ACCOUNT, "503 No\r\n", 1),
        ("GET", "busy", ONE_SITE, "503 Busy", 1),
    ] {
        let forwarder = Forwarder::start("http", &[]).await;
        let request = format!("{method} http://a.example/{path} HTTP/1.1\r\n{login}\r\n");
        let (head, _) = ask(forwarder.without_auth, &request).await;
        assert_status(&head, status);
        assert_eq!(forwarder.seen.lock().len(), attempts, "{request}");
        let first_lease = forwarder.fake.api.lock().creates[0].lease["metadata"]["name"].clone();
        let first_exit = format!("Px-Exit: {}.", first_lease.as_str().unwrap());
        assert_eq!(head.contains(&first_exit), attempts == 1, "{head}");
    }
}
