//! [`Fleet`] holds everything that the tasks of a forwarder share.
//!
//! The *plan* ([`crate::plan`]) decides about leases, and knows them only by their IDs. A *turn* is the permission to send
//! one request through one exit, which a client gets from `/turn`. A *page* is one URL with all attempts at it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lease_client::{LeaseClient, Notice, Pacer, obey_retry_after};
use parking_lot::Mutex;
use proxy_dial::Target;
use runtime_kit::Clock;
use serde_json::Value;
use tokio::sync::{Notify, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::cooldowns::Cooldowns;
use super::exit::Exit;
use super::hosts::Hosts;
use crate::config::Config;
use crate::log::Log;
use crate::monitor::Monitor;
use crate::plan::{Admission, ConnectionId, LeaseId, RequestId, Settings, State};
use crate::refusal::ForwarderRefusal;
use crate::retry::LeaseBackoff;
use crate::turn_request::TurnRequest;

/// The answer to a connection that has waited.
pub(super) type Reply = Result<Admission, ForwarderRefusal>;

/// Sends the answer to a client that waits for its next turn at a page. If this is dropped, the page needs no further turn.
pub(super) type TurnReply = oneshot::Sender<Result<Value, ForwarderRefusal>>;

/// A turn whose report has not come yet.
pub(super) struct OpenTurn {
    /// Where the report goes.
    pub(super) page: oneshot::Sender<(TurnRequest, TurnReply)>,
    /// Whether the client has said that its request is still running, since this was last reset.
    pub(super) is_running: bool,
}

/// The settings, API clients, leases and records of one forwarder.
pub(crate) struct Fleet {
    pub(crate) config: Config,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) log: Arc<Log>,
    pub(crate) monitor: Monitor,
    pub(super) settings: Settings,
    pub(super) client: kube::Client,
    pub(super) leases: LeaseClient,
    pub(super) cooldowns: Arc<Cooldowns>,
    /// A random name by which this forwarder tells its own leases from those of other forwarders.
    pub(super) id: String,
    /// The leases and those who wait for them. A connection locks this twice for a moment, when it begins and when it ends.
    pub(super) table: Mutex<Table>,
    pub(super) hosts: Mutex<Hosts>,
    /// Wakes the task that runs the plan.
    pub(super) wake: Notify,
}

/// The state of the plan, and the real things behind its IDs. They change under one lock, so they always agree.
pub(super) struct Table {
    pub(super) state: State,
    /// The exit of each lease. An exit stays here until its tunnels have had their time to finish.
    pub(super) exits: HashMap<LeaseId, Arc<Exit>>,
    /// Where the answer to each waiting connection goes.
    pub(super) replies: HashMap<ConnectionId, oneshot::Sender<Reply>>,
    /// The open turns, by their IDs.
    pub(super) turns: HashMap<String, OpenTurn>,
    /// When a page of each host last came through each pool. Only turns with fallback pools are recorded.
    pub(super) last_pages: HashMap<(String, Target), Duration>,
    /// The task that creates the lease of each request. If it is dropped, the lease is deleted.
    pub(super) requests: HashMap<RequestId, AbortOnDropHandle<()>>,
}

impl Fleet {
    pub(crate) fn new(
        config: Config,
        client: kube::Client,
        namespace: &str,
        clock: Arc<dyn Clock>,
        log: Arc<Log>,
        monitor: Monitor,
    ) -> Self {
        let settings = Settings {
            namespace: namespace.to_owned(),
            lease: config.lease.clone(),
            wait: config.wait(),
            release_after: config.release_after,
            leases_per_site: config.leases_per_site,
            leases_per_paced_site: config.leases_per_paced_site,
            leases_with_extras: config.leases_with_extras,
            crawl_prefix: (!config.keeps_exits).then(LeaseClient::new_name),
            max_sessions: config.max_sessions,
            rotates: config.rotates,
        };
        let notices = Arc::clone(&log);
        let leases = LeaseClient::new(client.clone(), namespace)
            .with_manual_turns()
            .with_clock(Arc::clone(&clock))
            .with_cleanup()
            .on_notice(move |notice| {
                // The leases of a crawl move all the time, and a session has a warning of its own.
                if !matches!(notice, Notice::OtherExit { .. }) {
                    let text = notice.to_string();
                    notices.warn(&text, &text);
                }
            });
        let client = obey_retry_after(client);
        let table = Table {
            state: State::new(settings.clone()),
            exits: HashMap::new(),
            replies: HashMap::new(),
            turns: HashMap::new(),
            last_pages: HashMap::new(),
            requests: HashMap::new(),
        };
        Self {
            cooldowns: Arc::new(Cooldowns::new(client.clone(), namespace, Arc::clone(&log))),
            config,
            clock,
            log,
            monitor,
            settings,
            client,
            leases,
            id: LeaseClient::new_name(),
            table: Mutex::new(table),
            hosts: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Changes the table at the present time, and wakes the task that runs the plan.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Table, Duration) -> T) -> T {
        let result = change(&mut self.table.lock(), self.clock.elapsed());
        self.wake.notify_one();
        result
    }

    /// Tells the plan when the next turn of a lease comes.
    pub(super) fn publish_pace(&self, id: LeaseId, pacer: &Pacer) {
        self.table.lock().state.update_pace(id, pacer.outlook());
    }

    /// Tells the server at once about the first success of a crawl. The server counts a crawl's further leases as demand
    /// only after a success, so that news should not wait for the lease's next renewal.
    pub(super) fn announce_success(&self, id: LeaseId, pacer: &Pacer) {
        let is_first = self.table.lock().state.take_first_success(id);
        if is_first {
            pacer.ask_for_pace();
        }
    }

    /// Reads or changes the backoff of a lease, which is its wait after failures of its proxy. If the lease has left its
    /// exit, `change` gets a throwaway backoff.
    pub(super) fn with_backoff<T>(
        &self,
        id: LeaseId,
        change: impl FnOnce(&mut LeaseBackoff) -> T,
    ) -> T {
        let mut table = self.table.lock();
        let mut unused = LeaseBackoff::default();
        change(table.state.backoff_mut(id).unwrap_or(&mut unused))
    }

    /// Counts a connection that the forwarder has refused, and warns of it, because many clients show neither the reason
    /// nor the message.
    pub(crate) fn record_refusal(&self, refusal: &ForwarderRefusal) {
        if !refusal.kind.is_routine() {
            self.monitor.count_refusal(refusal);
            self.log.warn(&refusal.reason(), &refusal.to_string());
        }
    }

    /// Releases all leases.
    pub(crate) async fn close(&self) {
        self.cooldowns.stop();
        self.leases.close().await;
    }
}
