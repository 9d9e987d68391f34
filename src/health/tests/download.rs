//! Tests downloads from URLs that users chose. `hunter2` stands for a secret, which no error and no other server may see.

use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::Harness;
use crate::health::allowed_addresses::AllowedAddresses;
use crate::health::download::{DownloadError, Downloader, File};

const LIST: &str = "200 OK\r\nContent-Length: 4\r\n\r\nlist";

/// Always gives this response. Returns its address and the requests for `/list`.
///
/// The port may have belonged to a server of another test, whose clients still call it.
async fn serve(ip: &str, response: &str) -> (SocketAddr, UnboundedReceiver<String>) {
    let listener = TcpListener::bind((ip, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (record, requests) = unbounded_channel();
    let response = format!("HTTP/1.1 {response}");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            // The head ends with an empty line, which has only the two bytes of its line break.
            while stream.read_line(&mut head).await.unwrap_or(0) > 2 {}
            if head.starts_with("GET /list") {
                record.send(head).ok();
            }
            stream.write_all(response.as_bytes()).await.ok();
        }
    });
    (address, requests)
}

fn redirect(location: &str) -> String {
    format!("302 Found\r\nLocation: {location}\r\n\r\n")
}

async fn get(downloader: &Downloader, origin: String) -> Result<File, DownloadError> {
    let url = format!("{origin}/list?key=hunter2").parse().unwrap();
    downloader
        .get(&url, Some(&"Token hunter2".parse().unwrap()))
        .await
}

fn allowing(network: &str) -> Downloader {
    Downloader {
        allowed: AllowedAddresses::public_and(vec![network.parse().unwrap()]),
        tls: None,
    }
}

#[tokio::test]
async fn the_address_rules_hold_for_names_and_redirects() {
    let (private, mut requests) = serve("127.0.0.1", LIST).await;
    let downloader = allowing("127.0.0.2/32");
    for host in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"] {
        let direct = format!("http://{host}:{}", private.port());
        let (vendor, _) = serve("127.0.0.2", &redirect(&format!("{direct}/list"))).await;
        for origin in [direct, format!("http://{vendor}")] {
            assert_eq!(
                get(&downloader, origin).await,
                Err(DownloadError::AddressNotAllowed)
            );
        }
    }
    assert_eq!(requests.try_recv().ok(), None);
}

#[tokio::test]
async fn a_redirect_to_another_server_is_followed_without_the_key() {
    let (storage, mut at_storage) = serve("127.0.0.1", LIST).await;
    let (vendor, mut at_vendor) =
        serve("127.0.0.1", &redirect(&format!("http://{storage}/list"))).await;
    let file = get(&allowing("127.0.0.1/32"), format!("http://{vendor}")).await;
    assert_eq!(file.unwrap().content, b"list");
    let first = at_vendor.try_recv().unwrap();
    assert!(first.contains("authorization: Token hunter2"), "{first}");
    let second = at_storage.try_recv().unwrap();
    assert!(!second.contains("hunter2"), "{second}");
}

#[tokio::test]
async fn only_a_complete_response_counts() {
    for (response, cause) in [
        (
            "200 OK\r\nContent-Length: 99\r\n\r\nlist".to_owned(),
            "end of file",
        ),
        ("206 hunter2\r\n\r\nlist".to_owned(), "206 Partial Content"),
        (
            format!("200 OK\r\n\r\n{}", "x".repeat((4 << 20) + 1)),
            "4 MiB",
        ),
        (
            "200 OK\r\nLink: </>; rel=first, </?hunter2>; rel=\"next\"\r\n\r\nlist".to_owned(),
            "another page",
        ),
        (
            "200 OK\r\nLink: </?hunter2>; rel = next\r\n\r\nlist".to_owned(),
            "another page",
        ),
        (redirect("/hunter2"), "more than 5 times"),
        (redirect("data:,hunter2"), "invalid URL"),
    ] {
        let (vendor, _) = serve("127.0.0.1", &response).await;
        let error = get(&allowing("127.0.0.1/32"), format!("http://{vendor}"))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(cause), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn the_server_needs_a_certificate_that_probes_trust() {
    let harness = Harness::new().await;
    let url = format!("https://{}/?nonce=0123456789abcdef", harness.echo)
        .parse()
        .unwrap();
    let body = harness.engine.downloader().get(&url, None).await.unwrap();
    assert!(
        String::from_utf8(body.content)
            .unwrap()
            .contains("0123456789abcdef")
    );
    let error = allowing("127.0.0.1/32").get(&url, None).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
}

/// RFC 9112, section 6.3.
#[tokio::test]
async fn a_response_without_a_length_or_chunks_may_be_cut_off() {
    for (response, may_be_cut_off) in [
        (LIST, false),
        (
            "200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nlist\r\n0\r\n\r\n",
            false,
        ),
        ("200 OK\r\n\r\nlist", true),
    ] {
        let (vendor, _) = serve("127.0.0.1", response).await;
        let file = get(&allowing("127.0.0.1/32"), format!("http://{vendor}")).await;
        let content = b"list".to_vec();
        assert_eq!(
            file,
            Ok(File {
                content,
                may_be_cut_off
            })
        );
    }
}
