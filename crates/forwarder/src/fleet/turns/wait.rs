//! Lets a page wait until its next request may start. A *page* is one URL that a client loads through `/turn`. It waits for
//! its backoff, the circuit breaker of its host, a lease and a *turn* in that lease's pace, in this order. A method returns
//! `None` if the page has ended.
//!
//! Each of these waits may make an earlier one necessary again, so the page goes through them in rounds until nothing is
//! in its way. A client that understands the action `Wait` *waits aside* during long waits, and loads other pages meanwhile.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial::Reason;
use lease_client::PoolRef;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::client::POLL_INTERVAL;
use super::explain::WaitCause;
use super::{Attempts, NextStart};
use crate::destination::Destination;
use crate::fleet::admission::choose_exit;
use crate::fleet::hosts::SharedHost;
use crate::fleet::pace::{LOOK_INTERVAL, take_turn};
use crate::fleet::shared::Fleet;
use crate::fleet::usage::Usage;
use crate::plan::{Connection, CrawlOptions, LeaseId, Obstacle, RouteKey};
use crate::refusal::ForwarderRefusal;
use crate::turn_request::MAX_PATIENCE;

/// Describes the page's next request, so that a lease can be chosen for it.
struct NextRequest {
    key: RouteKey,
    to: Destination,
    client_port: u16,
    /// The leases through which this request has failed.
    tried: Vec<LeaseId>,
    preferred_exit: Option<String>,
    can_retry: bool,
    crawl: Option<CrawlOptions>,
}

impl NextRequest {
    fn connection(&self) -> Connection<'_> {
        Connection {
            to: &self.to,
            client_port: self.client_port,
            retry: None,
            tried: Some(&self.tried),
            preferred_exit: self.preferred_exit.as_deref(),
            can_retry: self.can_retry,
            crawl: self.crawl.as_ref(),
        }
    }
}

/// Tells what is in the way of a page during one round of its wait.
struct ObstacleFinder {
    fleet: Arc<Fleet>,
    host: SharedHost,
    next_request: NextRequest,
    /// Whether the client can wait aside.
    can_wait: bool,
    is_for_fallback_pool: bool,
    /// Whether the circuit breaker has let the page pass as its probe.
    is_probe: bool,
}

impl ObstacleFinder {
    /// Returns an obstacle for which the page should not yet line up for a turn.
    fn find_obstacle(&self) -> Option<Obstacle> {
        let obstacle = self.fleet.table.lock().state.find_obstacle(
            &self.next_request.key,
            self.next_request.connection(),
            self.fleet.clock.elapsed(),
        )?;
        let is_worth_waiting = match obstacle {
            Obstacle::Backoff(..) => true,
            Obstacle::Pause(..) | Obstacle::Denied(_) => self.can_wait,
            // If the page's own pool is full, the client's other pages would find it full too.
            Obstacle::Full(_) => self.can_wait && self.is_for_fallback_pool,
        };
        is_worth_waiting.then_some(obstacle)
    }

    /// Whether the circuit breaker of the host holds the page back.
    fn is_held_by_breaker(&self) -> bool {
        if self.is_probe || self.is_for_fallback_pool {
            return false;
        }
        let host = self.host.lock();
        host.rule
            .holds_pages(self.fleet.clock.elapsed().as_secs_f64())
    }

    /// Waits for a lease and a turn on it. Returns `None` if something gets in the way meanwhile.
    async fn wait_in_line(&self) -> Option<Result<Usage, ForwarderRefusal>> {
        let clock = &self.fleet.clock;
        let interruption = async {
            clock.sleep(LOOK_INTERVAL).await;
            while !self.is_held_by_breaker() && self.find_obstacle().is_none() {
                clock.sleep(LOOK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            taken = take_turn(&self.fleet, &self.next_request.key, self.next_request.connection()) => Some(taken),
            () = interruption => None,
        }
    }
}

impl Attempts {
    /// Returns when the next request may start, with its exit or with the reason why it gets none. `pool` is the name
    /// of a fallback pool, or `None` for the page's own pool.
    pub(super) async fn take_turn(
        &mut self,
        pool: Option<&str>,
    ) -> Option<Result<Usage, ForwarderRefusal>> {
        if let Some(usage) = self.first_turn.take() {
            return Some(Ok(usage));
        }
        let is_too_late = self
            .client
            .own_deadline
            .is_some_and(|it| it < self.not_before);
        if is_too_late {
            debug!(site = %self.to.domain, "gives a page up, because its client should not wait until the retry is due");
            return None;
        }
        self.logged_wait = None;
        loop {
            self.wait_for_backoff().await?;
            if !self.is_probe && pool.is_none() {
                self.pass_circuit_breaker().await?;
            }
            let finder = self.obstacle_finder(pool);
            let obstacle = finder.find_obstacle();
            if let Some(obstacle) = &obstacle {
                self.log_obstacle(obstacle);
            }
            match obstacle {
                Some(Obstacle::Backoff(time, _) | Obstacle::Pause(time, _)) => {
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
            let Some(taken) = self.client.unless_gone(finder.wait_in_line()).await? else {
                continue; // Something has got in the way.
            };
            match taken {
                // The turn has come too late, so the page gives it back and begins another round.
                Ok(usage) if finder.is_held_by_breaker() || self.backs_off(&usage) => {},
                Err(refusal) if self.waits_for_healthy_proxy(&refusal) => {
                    self.log_wait(WaitCause::UnhealthyProxies, None, None);
                    self.client.pause(LOOK_INTERVAL, json!({})).await?;
                },
                taken => return Some(taken),
            }
        }
    }

    fn obstacle_finder(&self, pool: Option<&str>) -> ObstacleFinder {
        ObstacleFinder {
            fleet: Arc::clone(&self.fleet),
            host: Arc::clone(&self.host),
            next_request: self.next_request(pool),
            can_wait: self.client.can_wait,
            is_for_fallback_pool: pool.is_some(),
            is_probe: self.is_probe,
        }
    }

    /// Describes the page's next request. `pool` is the name of a fallback pool, or `None` for the page's own pool.
    fn next_request(&self, pool: Option<&str>) -> NextRequest {
        let mut selection = self.selection.clone();
        if let Some(name) = pool.map(str::to_owned) {
            let default_pool = self.fleet.config.lease.pool_ref.as_ref();
            let own_pool = selection.pool.as_ref().or(default_pool);
            let namespace = own_pool.and_then(|it| it.namespace.clone());
            selection.pool = Some(PoolRef { name, namespace });
        }
        let mut tried_for_this_hop = Vec::new();
        if pool.is_some() || self.needs_other_lease() {
            for (redirects_before, lease) in &self.tried {
                if *redirects_before == self.redirects.len() {
                    tried_for_this_hop.push(*lease);
                }
            }
        }
        let preferred_exit = match self.next_start {
            NextStart::HopThroughRedirectedExit => {
                self.redirects.last().map(|it| it.address.clone())
            },
            NextStart::FirstUrl | NextStart::Hop => None,
        };
        NextRequest {
            key: RouteKey::new(selection, &self.to.domain),
            to: self.to.clone(),
            client_port: self.client_port,
            tried: tried_for_this_hop,
            preferred_exit,
            can_retry: !self.is_post,
            crawl: self.crawl_of_next_request(),
        }
    }

    /// Whether a retry is worth a lease that the page has not tried.
    fn needs_other_lease(&self) -> bool {
        let host = &self.host.lock().rule;
        if host.has_tripped_breaker() {
            return false; // The host fails through all leases.
        }
        let streak = host.streak();
        let may_be_dead = !host.has_worked() && !streak.has_responded() && streak.failures > 0;
        // A host that may be dead gets no further lease while other pages have none.
        !may_be_dead || self.fleet.table.lock().state.waiting_connections() == 0
    }

    /// Waits for the delay that the rule for failures has chosen after the page's last attempt.
    async fn wait_for_backoff(&mut self) -> Option<()> {
        loop {
            let time = self.not_before.saturating_sub(self.fleet.clock.elapsed());
            if time.is_zero() {
                return Some(());
            }
            self.log_wait(WaitCause::RetryDelay, Some(time), None);
            self.client.pause(time, json!({})).await?;
        }
    }

    /// Waits while the circuit breaker holds the pages of the host, or the rule spaces them.
    async fn pass_circuit_breaker(&mut self) -> Option<()> {
        loop {
            let time = {
                let mut host = self.host.lock();
                let time = Duration::from_secs_f64(host.rule.take_turn(self.now()));
                self.is_probe = host.rule.has_tripped_breaker();
                time
            };
            if time.is_zero() {
                return Some(());
            }
            let cause = if self.is_probe {
                WaitCause::CircuitBreaker
            } else {
                WaitCause::Slowdown
            };
            self.log_wait(cause, Some(time), None);
            self.client.pause(time, json!({})).await?;
        }
    }

    /// Whether the lease takes no request now, because its proxy keeps failing.
    fn backs_off(&self, usage: &Usage) -> bool {
        self.fleet
            .with_backoff(usage.visit.lease, |it| self.now() < it.until())
    }

    /// Whether the page goes on waiting, instead of passing this refusal to its client. During a vendor's outage its proxies
    /// become unhealthy, and a client that cannot wait aside might give up after a few errors.
    fn waits_for_healthy_proxy(&self, refusal: &ForwarderRefusal) -> bool {
        let patience = self.patience.unwrap_or(MAX_PATIENCE);
        let is_patient = self
            .proxies_fail_since
            .is_some_and(|at| self.fleet.clock.elapsed() < at + patience);
        let is_outage = refusal
            .denial
            .as_ref()
            .is_some_and(|it| it.has(Reason::Unhealthy));
        is_patient && is_outage && !self.client.can_wait
    }

    /// Asks for a lease while the client waits aside. If a lease comes, it waits until the client is back.
    pub(super) async fn await_lease(
        &mut self,
        pool: Option<&str>,
        fields: Value,
    ) -> Option<Result<(), ForwarderRefusal>> {
        let fleet = Arc::clone(&self.fleet);
        let request = self.next_request(pool);
        let choose = async move { choose_exit(&fleet, &request.key, request.connection()).await };
        let asking = AbortOnDropHandle::new(tokio::spawn(choose));
        self.client.pause(POLL_INTERVAL, fields.clone()).await?;
        while !asking.is_finished() {
            self.client.pause(POLL_INTERVAL, fields.clone()).await?;
        }
        match asking.await.ok()? {
            Ok(usage) => {
                // The usage keeps the lease from giving way until the client is ready.
                self.client.resume().await?;
                drop(usage);
                Some(Ok(()))
            },
            Err(refusal) => Some(Err(refusal)),
        }
    }
}
