//! Clients that keep all slots of the pool in use, and write what they are told into the ledger.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use futures::future::try_join_all;
use http::Method;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, interval, sleep};

use crate::api::{Api, Lease, PATIENCE, PAUSE, Response};
use crate::ledger::Ledger;
use crate::setup::POOL;

const CLIENTS: usize = 64;
const TTL: Duration = Duration::from_hours(1);

pub(crate) struct Clients {
    pub(crate) api: Api,
    pub(crate) ledger: Mutex<Ledger>,
    /// Names of the leases and when they were asked for, oldest first.
    held: Mutex<VecDeque<(String, Instant)>>,
    names: AtomicU64,
}

impl Clients {
    pub(crate) fn new(api: Api, max_leases: usize) -> Self {
        Self {
            api,
            ledger: Mutex::new(Ledger::new(max_leases)),
            held: Mutex::default(),
            names: AtomicU64::new(0),
        }
    }

    /// Asks for a lease, and returns whether the pool had a slot.
    async fn create(&self) -> Result<bool> {
        let name = format!("lease-{}", self.names.fetch_add(1, Ordering::Relaxed));
        let body = json!({
            "apiVersion": format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            "kind": "ProxyLease",
            "metadata": {"name": name},
            "spec": {"poolRef": {"name": POOL}, "target": "shop.example.com", "ttlSeconds": TTL.as_secs()},
        });
        let asked = Instant::now();
        self.ledger.lock().ask(&name);
        let request = (Method::POST, "", body.to_string().into());
        let unanswered = || self.ledger.lock().create_unanswered(&name);
        let Response::Success(body) = self
            .api
            .call(request, "NoProxyAvailable", unanswered)
            .await?
        else {
            self.ledger.lock().ended(&name);
            return Ok(false);
        };
        let grant = serde_json::from_slice::<Lease>(&body)?.grant();
        let grant = grant.with_context(|| format!("{name} was created, and is not bound"))?;
        self.ledger.lock().granted(&name, grant);
        self.held.lock().push_back((name, asked));
        Ok(true)
    }

    /// Returns whether the lease existed, or may have until an earlier attempt.
    async fn delete(&self, name: &str) -> Result<bool> {
        let (path, mut was_repeated) = (format!("/{name}"), false);
        let request = (Method::DELETE, &*path, Bytes::new());
        let response = self
            .api
            .call(request, "NotFound", || was_repeated = true)
            .await?;
        Ok(was_repeated || matches!(response, Response::Success(_)))
    }

    async fn release_oldest(&self) -> Result<()> {
        let Some((name, asked)) = self.held.lock().pop_front() else {
            return Ok(());
        };
        ensure!(
            asked.elapsed() < TTL / 2,
            "leases would expire at this rate: raise SOAK_RATE, or lower SOAK_PROXIES"
        );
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

    /// Takes all slots. Fails if some stay unavailable.
    pub(crate) async fn fill(&self, slots: usize) -> Result<()> {
        let mut last_grant = (0, Instant::now());
        loop {
            let until_refused = async || {
                // A server that grants too many must not keep this running.
                while self.held.lock().len() <= slots && self.create().await? {}
                anyhow::Ok(())
            };
            try_join_all((0..CLIENTS).map(|_| until_refused())).await?;
            self.audit().await?;
            let held = self.ledger.lock().held();
            if held >= slots {
                return Ok(());
            }
            if held > last_grant.0 {
                last_grant = (held, Instant::now());
            }
            ensure!(
                last_grant.1.elapsed() < PATIENCE,
                "clients hold {held} leases, and get none of the other {} slots",
                slots - held
            );
            sleep(PAUSE * 10).await;
        }
    }

    /// Replaces the oldest lease `rate` times a second until `end`, and catches up after an outage. One more client asks
    /// without releasing, so a server that has forgotten a lease gives its slot away.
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
                if !self.create().await? {
                    sleep(PAUSE).await;
                }
            }
            anyhow::Ok(())
        };
        tokio::try_join!(try_join_all((0..CLIENTS).map(|_| replace())), ask_for_more)?;
        Ok(())
    }

    /// Compares a list of all leases with the ledger, and deletes those of late creates.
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
