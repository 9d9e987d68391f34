//! Runs a server in a process of its own, so that a test can kill it. For that, the test program
//! starts itself again with the variable [`STORE`] set, and runs only the test in this file.
//! Without the variable, that test does nothing.

use std::io::{Read, Write};
use std::sync::Arc;

use aggregated_api::registry::HistoryLimits;
use aggregated_api::store::Store;
use aggregated_api::store::etcd::{self, EtcdStore};
use aggregated_api::store::redb::{self, RedbStore};
use axum::body::Body;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use runtime_kit::clock::SystemClock;
use tokio::net::TcpListener;

use crate::common::Server;

/// The environment variable with the child's store: `redb:PATH` or `etcd:URL`.
pub(crate) const STORE: &str = "STATEFUL_TEST_STORE";
/// The test that runs the server in the child.
pub(crate) const CHILD: &str = "child::serves_until_it_is_killed";

async fn store(store_url: &str) -> Arc<dyn Store> {
    match store_url.split_once(':').unwrap() {
        ("redb", path) => Arc::new(RedbStore::open(path, redb::Options::default()).unwrap()),
        (_, url) => {
            let options = etcd::Options::new(url, "/stateful");
            Arc::new(EtcdStore::connect(options).await.unwrap())
        },
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn serves_until_it_is_killed() {
    let Some(store_url) = std::env::var_os(STORE) else {
        return;
    };
    let store = store(store_url.to_str().unwrap()).await;
    let clock = SystemClock::shared();
    let server = Arc::new(Server::with(store, clock, HistoryLimits::default()).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let line = format!("\nlistens on {}\n", listener.local_addr().unwrap());
    std::io::stdout().lock().write_all(line.as_bytes()).unwrap();
    // Standard input is closed when the parent ends.
    let mut parent_ended = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0]));
    loop {
        let (stream, _) = tokio::select! {
            accepted = listener.accept() => accepted.unwrap(),
            _ = &mut parent_ended => return,
        };
        let server = Arc::clone(&server);
        drop(tokio::spawn(async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let server = Arc::clone(&server);
                async move {
                    let response = server.send(request.map(Body::new)).await;
                    Ok::<_, std::convert::Infallible>(response)
                }
            });
            // Fails if the client closes the connection.
            drop(
                Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), service)
                    .await,
            );
        }));
    }
}
