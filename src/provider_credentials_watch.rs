//! Watches the credentials files of providers. When one changes, the Proxies whose calls were
//! refused because of the old credentials are retried immediately. Otherwise they would wait for
//! minutes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy::Proxy;
use kube::runtime::reflector::ObjectRef;
use providers::{Middleware, Provider, Providers};
use runtime_kit::Clock;
use runtime_kit::reloading_file::Fingerprint;
use tokio::sync::mpsc;

use crate::proxy::Context;

/// The time between two reads of the files.
const INTERVAL: Duration = Duration::from_secs(2);

/// Sends the Proxies to retry. Ends when the receiver is dropped, or if no provider has a
/// credentials file.
pub async fn run(
    ctx: Arc<Context>,
    providers: Providers,
    clock: Arc<dyn Clock>,
    retry: mpsc::UnboundedSender<ObjectRef<Proxy>>,
) {
    let with_file = |(name, provider): (&str, &Arc<Middleware>)| {
        let file = provider.credentials_file()?.to_owned();
        Some((name.to_owned(), file))
    };
    let files: Vec<_> = providers.iter().filter_map(with_file).collect();
    let mut fingerprints = BTreeMap::new();
    while !files.is_empty() {
        for (provider, file) in &files {
            let paths = vec![file.clone()];
            let read = tokio::task::spawn_blocking(move || Fingerprint::of(&paths)).await;
            // While a mounted Secret is replaced, the file is missing for a moment.
            let Ok(Ok(fingerprint)) = read else {
                continue;
            };
            // The first read counts as a change, because the file may have changed since the
            // operator started.
            let previous = fingerprints.insert(provider, fingerprint);
            if previous == Some(fingerprint) {
                continue;
            }
            for proxy in ctx.end_backoff_for_credentials(provider) {
                let sent = retry.send(proxy);
                if sent.is_err() {
                    return;
                }
            }
        }
        clock.sleep(INTERVAL).await;
    }
}
