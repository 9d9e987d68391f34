//! Watches how many proxies accept leases during a rolling update.

use std::pin::pin;
use std::sync::Arc;

use crawl_api::proxy::{Phase, Proxy};
use futures::StreamExt;
use kube::Api;
use kube::runtime::{WatchStreamExt, reflector, watcher};
use parking_lot::Mutex;

pub(crate) fn is_serving(proxy: &Proxy) -> bool {
    proxy.phase() == Phase::Ready && proxy.accepts_leases().is_ok()
}

/// Records the fewest proxies that accept leases from now on.
#[expect(
    clippy::disallowed_methods,
    reason = "the test writes these objects itself"
)]
pub(crate) async fn record_fewest_serving(proxies: Api<Proxy>) -> Arc<Mutex<usize>> {
    let fewest = Arc::new(Mutex::new(usize::MAX));
    let (store, writer) = reflector::store();
    let recorded = Arc::clone(&fewest);
    let seen = store.clone();
    tokio::spawn(async move {
        let events = watcher(proxies, watcher::Config::default()).default_backoff();
        let mut events = pin!(events.reflect(writer));
        while let Some(event) = events.next().await {
            if matches!(
                event,
                Ok(watcher::Event::Apply(_) | watcher::Event::Delete(_))
            ) {
                let serving = seen
                    .state()
                    .iter()
                    .filter(|proxy| is_serving(proxy))
                    .count();
                let mut recorded = recorded.lock();
                *recorded = serving.min(*recorded);
            }
        }
    });
    store.wait_until_ready().await.unwrap();
    fewest
}
