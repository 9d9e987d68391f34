//! The clients of the soak test. They keep all slots of the pool in use, and report pages for their leases. They write every
//! answer into the [`Ledger`], which finds leases that the server has lost or granted twice.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use crawl_api::lease_report::MAX_BATCH_ITEMS;
use futures::future::try_join_all;
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, interval, sleep};

use crate::api::{Api, LEASES, Lease, PATIENCE, PAUSE, Response};
use crate::ledger::Ledger;
use crate::reports::{self, Totals};
use crate::setup::POOL;

const CLIENTS: usize = 64;
/// The number of leases that report in each batch. A batch follows the previous one after [`PAUSE`].
const LEASES_IN_BATCH: usize = 50;
const TTL: Duration = Duration::from_hours(1);

pub(crate) struct Clients {
    pub(crate) api: Api,
    pub(crate) ledger: Mutex<Ledger>,
    /// The leases that the clients hold, oldest first. Each has the totals of its pages, and the
    /// time of its create.
    held: Mutex<VecDeque<(Totals, Instant)>>,
    /// The number in the name of the next lease.
    next_lease_number: AtomicU64,
    /// The pages of all leases so far.
    pages: AtomicU64,
}

impl Clients {
    pub(crate) fn new(api: Api, max_leases: usize) -> Self {
        Self {
            api,
            ledger: Mutex::new(Ledger::new(max_leases)),
            held: Mutex::default(),
            next_lease_number: AtomicU64::new(0),
            pages: AtomicU64::new(0),
        }
    }

    /// Asks for a lease, and returns whether the pool had a slot.
    async fn create(&self) -> Result<bool> {
        let name = format!(
            "lease-{}",
            self.next_lease_number.fetch_add(1, Ordering::Relaxed)
        );
        let body = json!({
            "apiVersion": format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            "kind": "ProxyLease",
            "metadata": {"name": name},
            "spec": {"poolRef": {"name": POOL}, "target": "shop.example.com", "ttlSeconds": TTL.as_secs()},
        });
        let asked_at = Instant::now();
        self.ledger.lock().ask(&name);
        let request = (Method::POST, LEASES, body.to_string().into());
        let unanswered = || self.ledger.lock().create_unanswered(&name);
        let Response::Success(body) = self
            .api
            .call(request, "NoProxyAvailable", unanswered)
            .await?
        else {
            self.ledger.lock().ended(&name);
            return Ok(false);
        };
        let grant = serde_json::from_slice::<Lease>(&body)?
            .grant()
            .with_context(|| format!("{name} was created, and is not bound"))?;
        self.ledger.lock().granted(&name, grant.clone());
        let totals = Totals::new(name, grant);
        self.held.lock().push_back((totals, asked_at));
        Ok(true)
    }

    /// Deletes a lease. Returns whether it existed, or may have existed until an earlier attempt deleted it.
    async fn delete(&self, name: &str) -> Result<bool> {
        let path = format!("{LEASES}/{name}");
        let mut was_repeated = false;
        let request = (Method::DELETE, &*path, Bytes::new());
        let response = self
            .api
            .call(request, "NotFound", || was_repeated = true)
            .await?;
        Ok(was_repeated || matches!(response, Response::Success(_)))
    }

    /// Reports the last page of the oldest lease, and deletes that lease.
    async fn release_oldest(&self) -> Result<()> {
        let Some((mut totals, asked_at)) = self.held.lock().pop_front() else {
            return Ok(());
        };
        ensure!(
            asked_at.elapsed() < TTL / 2,
            "leases would expire at this rate: raise SOAK_RATE, or lower SOAK_PROXIES"
        );
        let is_last = true;
        let last_report = self.count_page(&mut totals, is_last);
        reports::send(&self.api, vec![last_report]).await?;
        let name = totals.lease;
        self.ledger.lock().release(&name);
        let existed = self.delete(&name).await?;
        let mut ledger = self.ledger.lock();
        ledger.ended(&name);
        if !existed {
            ledger
                .lost
                .push(format!("{name} was not found by its delete"));
        }
        Ok(())
    }

    /// Counts one more page for a lease, and returns the item of a batch that reports it.
    fn count_page(&self, totals: &mut Totals, is_last: bool) -> Value {
        self.pages.fetch_add(1, Ordering::Relaxed);
        totals.pages += 1;
        totals.report(is_last)
    }

    /// Sends batches of reports until `end`. The held leases take turns, and each reports one more
    /// page.
    async fn keep_reporting(&self, end: Instant) -> Result<()> {
        let mut next = 0;
        while Instant::now() < end {
            let items: Vec<_> = {
                let mut held = self.held.lock();
                next = if next < held.len() { next } else { 0 };
                let due = held.iter_mut().skip(next).take(LEASES_IN_BATCH);
                let is_last = false;
                due.map(|(totals, _)| self.count_page(totals, is_last))
                    .collect()
            };
            next += items.len();
            reports::send(&self.api, items).await?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Repeats the last report of each held lease, and checks that the server's usage has exactly
    /// the pages of all leases. Returns the number of those pages.
    pub(crate) async fn check_usage(&self) -> Result<u64> {
        let is_last = false;
        let repeat = |(totals, _): &(Totals, _)| (totals.pages > 0).then(|| totals.report(is_last));
        let items: Vec<_> = self.held.lock().iter().filter_map(repeat).collect();
        for batch in items.chunks(MAX_BATCH_ITEMS) {
            reports::send(&self.api, batch.to_vec()).await?;
        }
        let pages = self.pages.load(Ordering::Relaxed);
        reports::check_usage(&self.api, pages).await?;
        Ok(pages)
    }

    /// Creates leases until the clients hold all `slots`. Fails if they get no further lease for
    /// [`PATIENCE`].
    pub(crate) async fn fill(&self, slots: usize) -> Result<()> {
        let mut most_held = 0;
        let mut last_progress = Instant::now();
        loop {
            let until_refused = async || {
                // The bound ends the loop even if a faulty server grants more leases than there are
                // slots.
                while self.held.lock().len() <= slots {
                    let is_granted = self.create().await?;
                    if !is_granted {
                        break;
                    }
                }
                anyhow::Ok(())
            };
            try_join_all((0..CLIENTS).map(|_| until_refused())).await?;
            self.audit().await?;
            let held = self.ledger.lock().held();
            if held >= slots {
                return Ok(());
            }
            if held > most_held {
                most_held = held;
                last_progress = Instant::now();
            }
            ensure!(
                last_progress.elapsed() < PATIENCE,
                "clients hold {held} leases, and get none of the other {} slots",
                slots - held
            );
            sleep(PAUSE * 10).await;
        }
    }

    /// Replaces the oldest lease `rate` times a second until `end`, and catches up after an outage.
    /// One more client keeps asking for leases without releasing any. If the server has forgotten a
    /// lease, this client gets that slot, and the ledger notices.
    pub(crate) async fn run(&self, rate: u32, end: Instant) -> Result<()> {
        let ticks = tokio::sync::Mutex::new(interval(Duration::from_secs(1) / rate));
        let replace = async || {
            while ticks.lock().await.tick().await < end && Instant::now() < end {
                self.release_oldest().await?;
                self.create().await?;
            }
            anyhow::Ok(())
        };
        let ask_for_more = async {
            while Instant::now() < end {
                let is_granted = self.create().await?;
                if !is_granted {
                    sleep(PAUSE).await;
                }
            }
            anyhow::Ok(())
        };
        let replacing = try_join_all((0..CLIENTS).map(|_| replace()));
        tokio::try_join!(replacing, ask_for_more, self.keep_reporting(end))?;
        Ok(())
    }

    /// Compares a list of all leases with the ledger. It deletes the leases of creates that the server has carried out after
    /// their client had moved on.
    pub(crate) async fn audit(&self) -> Result<()> {
        let begun = self.ledger.lock().next_step();
        let listed = self.api.list().await?;
        let late = self.ledger.lock().compare(begun, &listed);
        for name in late {
            self.delete(&name).await?;
        }
        Ok(())
    }
}
