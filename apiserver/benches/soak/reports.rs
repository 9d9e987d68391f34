//! The reports of the soak test. Each has the running totals of its lease's pages, so it is safe to
//! repeat. In the end, the usage that the server has counted must be exactly the sum of all totals.

use anyhow::{Result, ensure};
use bytes::Bytes;
use crawl_api::lease_report::BATCH_NAME;
use crawl_api::usage::{ProxyUsage, UsageTotals};
use http::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::api::{Api, LEASES, PATIENCE};
use crate::ledger::Grant;

const PAGE_BYTES: u64 = 50_000;

/// What a client has counted for one lease.
pub(crate) struct Totals {
    pub(crate) lease: String,
    grant: Grant,
    /// The pages so far. Each new report has one more page, so this is also the sequence number of
    /// the last report.
    pub(crate) pages: u64,
}

impl Totals {
    pub(crate) fn new(lease: String, grant: Grant) -> Self {
        Self {
            lease,
            grant,
            pages: 0,
        }
    }

    /// Returns the item of a batch that reports these totals. `is_last` says that the lease is
    /// deleted next.
    pub(crate) fn report(&self, is_last: bool) -> Value {
        let totals = json!({"ok": self.pages, "bytes": self.pages * PAGE_BYTES});
        let spec = json!({
            "result": "OK",
            "inTraffic": true,
            "binding": {"proxyUID": self.grant.proxy, "token": self.grant.token},
            "sender": {"id": self.grant.uid, "sequence": self.pages, "totals": totals, "last": is_last},
        });
        json!({"name": self.lease, "subresource": "report", "body": {"spec": spec}})
    }
}

/// Sends a batch, and repeats the items that have failed.
pub(crate) async fn send(api: &Api, mut items: Vec<Value>) -> Result<()> {
    let path = format!("{LEASES}/{BATCH_NAME}/report");
    let give_up = Instant::now() + PATIENCE;
    while !items.is_empty() {
        let body = json!({"items": items}).to_string().into();
        let answers: Vec<Value> = api.items((Method::POST, &path, body)).await?;
        ensure!(answers.len() == items.len(), "a batch lacks answers");
        // 404 is no failure: another client may have deleted the lease meanwhile, after it had sent
        // higher totals.
        let is_done = |answer: &Value| answer["code"] == 201 || answer["code"] == 404;
        items = items
            .into_iter()
            .zip(&answers)
            .filter(|(_, answer)| !is_done(answer))
            .map(|(item, _)| item)
            .collect();
        if let Some(answer) = answers.iter().find(|answer| !is_done(answer)) {
            let cause = format!("{} for an item of a batch", answer["code"]);
            api.pause_before_repeat(cause, give_up).await?;
        }
    }
    Ok(())
}

/// Fails unless the server has counted exactly `pages` pages, with their bytes.
pub(crate) async fn check_usage(api: &Api, pages: u64) -> Result<()> {
    let request = (Method::GET, "proxyusages", Bytes::new());
    let days: Vec<ProxyUsage> = api.items(request).await?;
    let mut counted = UsageTotals::default();
    for status in days.into_iter().filter_map(|day| day.status) {
        counted.add(status.total);
    }
    let bytes = pages * PAGE_BYTES;
    ensure!(
        (counted.pages, counted.bytes) == (pages, bytes),
        "the clients have reported {pages} pages and {bytes} bytes, but the usage has {} and {}",
        counted.pages,
        counted.bytes
    );
    Ok(())
}
