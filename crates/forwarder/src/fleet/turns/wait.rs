//! Lets a page wait for its backoff, the circuit breaker of its host, a lease and a turn, in this order.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial::Reason;
use lease_client::PoolRef;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::client::POLL_INTERVAL;
use super::{Attempts, Restart};
use crate::destination::Destination;
use crate::fleet::pace::{LOOK_INTERVAL, PATIENCE, take_turn};
use crate::fleet::usage::{Usage, choose_exit};
use crate::plan::{Connection, LeaseId, Obstacle, RouteKey};
use crate::refusal::Refusal;

/// What the page's next request needs a lease for.
pub(super) struct Wanted {
    key: RouteKey,
    to: Destination,
    client_port: u16,
    tried: Vec<LeaseId>,
    preferred_exit: Option<String>,
    can_retry: bool,
}

impl Wanted {
    fn connection(&self) -> Connection<'_> {
        Connection {
            to: &self.to,
            client_port: self.client_port,
            retry: None,
            tried: Some(&self.tried),
            preferred_exit: self.preferred_exit.as_deref(),
            can_retry: self.can_retry,
        }
    }
}

impl Attempts {
    /// `pool` is a fallback pool.
    pub(super) fn wanted(&self, pool: Option<&str>) -> Wanted {
        let mut selection = self.selection.clone();
        if let Some(name) = pool.map(str::to_owned) {
            let own = selection
                .pool
                .as_ref()
                .or(self.fleet.config.lease.pool_ref.as_ref());
            let namespace = own.and_then(|it| it.namespace.clone());
            selection.pool = Some(PoolRef { name, namespace });
        }
        let needs_other = pool.is_some() || self.needs_other_lease();
        let tried = self
            .tried
            .iter()
            .filter(|it| needs_other && it.0 == self.redirects.len());
        Wanted {
            key: RouteKey::new(selection, &self.to.domain),
            to: self.to.clone(),
            client_port: self.client_port,
            tried: tried.map(|it| it.1).collect(),
            preferred_exit: self
                .redirects
                .last()
                .filter(|_| self.restart == Restart::HopThroughRedirectedExit)
                .map(|it| it.address.clone()),
            can_retry: !self.is_post,
        }
    }

    /// A host that fails through all leases needs no further one. Nor does one that may be dead, while other pages have none.
    fn needs_other_lease(&self) -> bool {
        let host = &self.host.lock().rule;
        let may_be_dead =
            !host.has_worked() && !host.streak().has_responded() && host.streak().failures > 0;
        let is_contested = || self.fleet.table.lock().state.waiting_connections() > 0;
        !(host.is_open() || (may_be_dead && is_contested()))
    }

    /// Returns when the next request may start.
    pub(super) async fn take_turn(&mut self, pool: Option<&str>) -> Option<Result<Usage, Refusal>> {
        if let Some(usage) = self.first_turn.take() {
            return Some(Ok(usage));
        }
        if self
            .client
            .own_deadline
            .is_some_and(|it| it < self.not_before)
        {
            return None;
        }
        loop {
            let backoff = self.not_before.saturating_sub(self.fleet.clock.elapsed());
            if !backoff.is_zero() {
                self.client.pause(backoff, json!({})).await?;
                continue;
            }
            if !self.is_probe && pool.is_none() {
                self.pass_circuit_breaker().await?;
            }
            let wanted = self.wanted(pool);
            let can_wait = self.client.can_wait;
            let (fleet, host, is_exempt) = (
                Arc::clone(&self.fleet),
                Arc::clone(&self.host),
                self.is_probe || pool.is_some(),
            );
            let find_obstacle = || {
                let found = fleet.table.lock().state.find_obstacle(
                    &wanted.key,
                    wanted.connection(),
                    fleet.clock.elapsed(),
                );
                // Other pages would find the own pool full, too.
                found.filter(|it| match it {
                    Obstacle::Backoff(_) => true,
                    Obstacle::Pause(_) | Obstacle::Denied(_) => can_wait,
                    Obstacle::Full(_) => can_wait && pool.is_some(),
                })
            };
            match find_obstacle() {
                Some(Obstacle::Backoff(time) | Obstacle::Pause(time)) => {
                    self.client.pause(time, json!({})).await?;
                    continue;
                },
                Some(Obstacle::Denied(refusal) | Obstacle::Full(refusal)) => {
                    let fields = json!({"message": refusal.to_string()});
                    if let Err(refusal) = self.await_lease(pool, fields).await? {
                        return Some(Err(refusal));
                    }
                },
                None => self.client.resume().await?,
            }
            let is_held = || {
                !is_exempt
                    && host
                        .lock()
                        .rule
                        .holds_pages(fleet.clock.elapsed().as_secs_f64())
            };
            let interruption = async {
                fleet.clock.sleep(LOOK_INTERVAL).await;
                while !is_held() && find_obstacle().is_none() {
                    fleet.clock.sleep(LOOK_INTERVAL).await;
                }
            };
            let turn = async {
                tokio::select! {
                    biased;
                    taken = take_turn(&fleet, &wanted.key, wanted.connection()) => Some(taken),
                    () = interruption => None,
                }
            };
            match self.client.unless_gone(turn).await? {
                Some(Ok(usage)) if is_held() || self.backs_off(&usage) => {},
                Some(Err(refusal)) if self.outlasts(&refusal) => {
                    self.client.pause(LOOK_INTERVAL, json!({})).await?;
                },
                Some(taken) => return Some(taken),
                None => {},
            }
        }
    }

    /// Waits while the circuit breaker holds the pages of the host, or the rule spaces them.
    async fn pass_circuit_breaker(&mut self) -> Option<()> {
        loop {
            let time = {
                let mut host = self.host.lock();
                let time = Duration::from_secs_f64(host.rule.take_turn(self.now()));
                self.is_probe = host.rule.is_open();
                time
            };
            if time.is_zero() {
                return Some(());
            }
            self.client.pause(time, json!({})).await?;
        }
    }

    fn backs_off(&self, usage: &Usage) -> bool {
        self.fleet
            .with_backoff(usage.visit.lease, |it| self.now() < it.until())
    }

    /// The proxies of a vendor that is down become unhealthy. A client that knows no `Wait` may give up after a few errors.
    fn outlasts(&self, refusal: &Refusal) -> bool {
        let is_patient = self
            .proxies_fail_since
            .is_some_and(|at| self.fleet.clock.elapsed() < at + PATIENCE);
        let is_outage = refusal
            .denial
            .as_ref()
            .is_some_and(|it| it.has(Reason::Unhealthy));
        is_patient && is_outage && !self.client.can_wait
    }

    /// Asks for a lease while the client waits aside. If one comes, the client is ready afterwards.
    pub(super) async fn await_lease(
        &mut self,
        pool: Option<&str>,
        fields: Value,
    ) -> Option<Result<(), Refusal>> {
        let (fleet, wanted) = (Arc::clone(&self.fleet), self.wanted(pool));
        let choose = async move { choose_exit(&fleet, &wanted.key, wanted.connection()).await };
        let asking = AbortOnDropHandle::new(tokio::spawn(choose));
        self.client.pause(POLL_INTERVAL, fields.clone()).await?;
        while !asking.is_finished() {
            self.client.pause(POLL_INTERVAL, fields.clone()).await?;
        }
        // Until then the usage keeps the lease from giving way.
        let usage = asking.await.ok()?;
        if usage.is_ok() {
            self.client.resume().await?;
        }
        Some(usage.map(drop))
    }
}
