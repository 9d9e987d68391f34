//! Tests of the etcd store on a real etcd, and their helpers. The *contract* is the set of checks
//! that every store must pass. The other tests are about what is true of etcd only.

mod access;
mod faults;
mod large;
mod network;
mod proxy;
mod replicas;
mod restored;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use devcluster::Authority;
use futures::StreamExt;

use crate::etcd::{Etcd, TIMEOUT};
use aggregated_api::store::etcd::{EtcdStore, Options, Tls};
use aggregated_api::store::{Compare, Error, Event, Op, Outcome, Revision, Store, contract};

fn put(key: &str, value: &str) -> Op {
    Op::Put(Arc::from(key), Bytes::copy_from_slice(value.as_bytes()))
}

/// Carries out one operation without conditions, and returns its revision.
async fn commit(store: &EtcdStore, op: Op) -> Revision {
    match store.txn(Vec::new(), vec![op]).await.unwrap() {
        Outcome::Committed(revision) => revision,
        Outcome::Conflict => panic!("there was nothing to conflict with"),
    }
}

/// The events after a revision and up to another one.
async fn events(store: &EtcdStore, prefix: &str, after: Revision, upto: Revision) -> Vec<Event> {
    let mut watch = store.watch(prefix, after);
    let mut events = Vec::new();
    let mut reached = after;
    while reached < upto {
        let batch = tokio::time::timeout(TIMEOUT, watch.next())
            .await
            .expect("the watch continues")
            .unwrap()
            .unwrap();
        assert!(batch.revision >= reached);
        reached = batch.revision;
        events.extend(batch.events);
    }
    events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_etcd_backend_keeps_the_contract() {
    let etcd = Etcd::start(&[]).await;
    let number = AtomicUsize::new(0);
    contract::run(async || {
        let number = number.fetch_add(1, Ordering::Relaxed);
        // The timeout is long, because one check queues thousands of transactions on a few keys.
        let options = Options {
            timeout: TIMEOUT,
            ..etcd.options(&format!("/test/{number}"))
        };
        EtcdStore::connect(options).await.unwrap()
    })
    .await;
}

#[tokio::test]
async fn tls_needs_the_authority_and_the_client_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new("etcd").unwrap();
    let ca_file = folder.path().join("ca.crt");
    std::fs::write(&ca_file, authority.pem()).unwrap();
    let server = authority
        .serving(&["127.0.0.1"])
        .unwrap()
        .write(folder.path(), "server")
        .unwrap();
    let client = authority
        .client("store", &[])
        .unwrap()
        .write(folder.path(), "client")
        .unwrap();
    let tls = Tls {
        ca_file: ca_file.clone(),
        client: Some((client.cert, client.key)),
    };
    let arguments = [
        "--client-cert-auth".to_owned(),
        format!("--trusted-ca-file={}", ca_file.display()),
        format!("--cert-file={}", server.cert.display()),
        format!("--key-file={}", server.key.display()),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let etcd = Etcd::start_members(1, &arguments, Some(tls)).await;
    let store = etcd.connect("/test").await;
    let revision = commit(&store, put("a", "one")).await;
    assert_eq!(events(&store, "", revision - 1, revision).await.len(), 1);

    // The connection fails without a client certificate, with a wrong CA, and without the CA's
    // file.
    let anonymous = Tls {
        ca_file: ca_file.clone(),
        client: None,
    };
    let other = Authority::new("other").unwrap();
    let other_file = folder.path().join("other.crt");
    std::fs::write(&other_file, other.pem()).unwrap();
    let with_wrong_ca = Tls {
        ca_file: other_file,
        client: None,
    };
    let missing = Tls {
        ca_file: folder.path().join("missing.crt"),
        client: None,
    };
    for (tls, expected) in [
        (anonymous, "etcd at"),
        (with_wrong_ca, "no connection to etcd"),
        (missing, "missing.crt"),
    ] {
        let options = Options {
            tls: Some(tls),
            ..etcd.options("/test")
        };
        let error = EtcdStore::connect(options).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error:?}");
    }
}

#[tokio::test]
async fn invalid_endpoints_are_refused_with_the_reason() {
    for (endpoint, expected) in [
        ("https://127.0.0.1:1", "http://"),
        ("127.0.0.1:1", "http://"),
        ("http://[", "http://["),
    ] {
        let error = EtcdStore::connect(Options::new(endpoint, "/p"))
            .await
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    let options = Options {
        timeout: Duration::from_secs(1),
        ..Options::new("http://127.0.0.1:1", "/p")
    };
    let error = EtcdStore::connect(options).await.unwrap_err();
    assert!(
        error.to_string().contains("no connection to etcd"),
        "{error}"
    );
}
