//! Tells each machine with `auth.perLease` which logins are live, so that it refuses those of ended leases.
//!
//! A *binding* is one lease's use of one proxy, and has a login of its own. Each machine has a task that reads its bindings from
//! the lease API every two seconds, which is a *round*, and sends them as a signed list. Each list has a growing *serial* number,
//! so that an older list cannot replace it. A failure is shown in the condition LoginsOutdated. It never counts as a failed probe,
//! because an unhealthy machine would be replaced and lose its address.
//!
//! The task polls the bindings instead of watching them. Each answer then proves that they are current, and the operator
//! needs no permission to watch them. If the read fails, the list leaves the bindings out, because
//! an empty set of bindings would end every lease.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crawl_api::conditions::{REASON_LEASE_API_UNAVAILABLE, REASON_LIST_NOT_ACCEPTED};
use crawl_api::logins::{Bindings, LoginList, SigningKey};

use super::monitored_proxies::ListSignals;
use super::probe_loop::ProbeLoops;
use super::shared_reads::SharedReads;
use super::types::{LastList, LoginSettings, MonitoredProxy, OutdatedLogins};
use crate::lease_api_client::BindingsByProxy;

/// The time between two reads of the bindings. What one round has read is sent in the next, so that requests which a crawler
/// began just before its lease moved are not refused.
const ROUND: Duration = Duration::from_secs(2);
/// The time after which an unchanged list is sent again, in case the machine has lost it.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// The time after which the list of a healthy machine counts as outdated, if it could not be brought up to date.
const OUTDATED_AFTER: Duration = Duration::from_secs(30);
/// How often the last list is sent to a machine that outlives its Proxy, before the operator gives up.
pub(crate) const ATTEMPTS_OF_LAST_LIST: u32 = 15;

/// The answer of the lease API in the present round, for each namespace. All machines of a namespace wait for it together.
pub(super) type SharedBindings = SharedReads<Result<BindingsByProxy, String>>;

/// When the present round ends. All machines share their rounds, so that one read serves them all.
fn end_of_round(now: Duration) -> Duration {
    let rounds = now.as_nanos() / ROUND.as_nanos() + 1;
    Duration::from_nanos_u128(rounds * ROUND.as_nanos())
}

/// One machine, and what has been sent to it.
struct Machine {
    proxy: Arc<MonitoredProxy>,
    settings: LoginSettings,
    /// The last key that the machine has accepted, or else the first one that the task was given.
    accepted_key: SigningKey,
    /// The highest serial that was sent to the machine, or that the machine has confirmed in an answer.
    serial: i64,
    /// The last list that the machine has accepted, and the monotonic time of that.
    accepted: Option<(LoginList, Duration)>,
}

impl Machine {
    /// Builds the list for this machine. `bindings` is `None` if they could not be read.
    fn list(&self, bindings: Option<Bindings>) -> LoginList {
        LoginList {
            proxy_uid: self.proxy.uid.clone(),
            allowed_targets: self.settings.allowed_targets.clone(),
            denied_targets: self.settings.denied_targets.clone(),
            bindings,
            proxy_deleted: false,
        }
    }

    fn has_recently_accepted(&self, list: &LoginList, now: Duration) -> bool {
        self.accepted
            .as_ref()
            .is_some_and(|(accepted, accepted_at)| {
                let has_present_key = self.accepted_key == self.settings.key;
                has_present_key && accepted == list && now < *accepted_at + REPEAT_AFTER
            })
    }
}

impl ProbeLoops {
    /// Keeps the list of one machine up to date, until `signals` say that the machine no longer belongs to the proxy.
    pub(super) async fn send_lists(
        self: Arc<Self>,
        proxy: Arc<MonitoredProxy>,
        signals: Arc<ListSignals>,
    ) {
        let Some(settings) = proxy.logins.clone() else {
            return;
        };
        let mut machine = Machine {
            proxy,
            accepted_key: settings.key.clone(),
            settings,
            serial: 0,
            accepted: None,
        };
        let following = Box::pin(self.follow_bindings(&mut machine, &signals));
        let _ended = signals.ended.run_until_cancelled(following).await;
        self.update_settings(&mut machine);
        let is_proxy_deleted = signals.is_proxy_deleted.load(Ordering::Acquire);
        if is_proxy_deleted || machine.settings.outlives_proxy {
            let result = Box::pin(self.end_all_logins(&mut machine, is_proxy_deleted)).await;
            signals.last_list.get_or_init(|| result);
        }
    }

    /// Adopts the present key and targets of the machine's proxy.
    fn update_settings(&self, machine: &mut Machine) {
        if let Some(proxy) = self.proxies.with_same_machine(&machine.proxy)
            && let Some(settings) = proxy.logins.clone()
        {
            machine.settings = settings;
            machine.proxy = proxy;
        }
    }

    /// Sends the machine its list in every round, and records in the proxy's verdict whether that works. It never returns.
    async fn follow_bindings(&self, machine: &mut Machine, signals: &ListSignals) {
        let uid = machine.proxy.uid.clone();
        // The first list has no bindings. It is sent at once, because the machine may still follow an earlier Proxy.
        let mut bindings = Err("it has not been asked yet".to_owned());
        // The last time at which there was no problem to show.
        let mut without_problem_at = self.clock.elapsed();
        loop {
            let result = self.bring_up_to_date(machine, bindings).await;
            if machine.accepted.is_some() && !machine.proxy.managed {
                let key = &machine.accepted_key;
                self.proxies.announce_key(&machine.proxy, signals, key);
            }
            let now = self.clock.elapsed();
            // A problem is shown only for a healthy machine. If it boots or is down, the condition Healthy says so.
            let problem = result.err().filter(|_| self.proxies.is_healthy(&uid));
            if problem.is_none() {
                without_problem_at = now;
                self.show_outdated_logins(&uid, None, now);
            } else if now >= without_problem_at + OUTDATED_AFTER {
                self.show_outdated_logins(&uid, problem, now);
            }
            // The bindings are read before the wait, and so are sent one round late. `ROUND` says why.
            bindings = self.read_bindings(&machine.proxy).await;
            self.wait_for_next_round().await;
            self.update_settings(machine);
        }
    }

    /// Puts the problem into the proxy's verdict, or removes an earlier one, and publishes the verdict.
    fn show_outdated_logins(&self, uid: &str, problem: Option<OutdatedLogins>, now: Duration) {
        self.proxies.record_outdated_logins(uid, problem);
        // If the verdict cannot be published now, the next round does it.
        let _is_published = self.proxies.publish(uid, now);
    }

    /// Sends the list unless the machine has it. If `bindings` is the reason why they are unknown, the list is
    /// still sent for its allowed and denied targets.
    ///
    /// An error says why the machine is not up to date: it has not accepted the list, or the list has no bindings.
    async fn bring_up_to_date(
        &self,
        machine: &mut Machine,
        bindings: Result<Bindings, String>,
    ) -> Result<(), OutdatedLogins> {
        let list = machine.list(bindings.as_ref().ok().cloned());
        if !machine.has_recently_accepted(&list, self.clock.elapsed()) {
            // If sending fails, it is unknown which list the machine has, so the next round has to send one in any case.
            machine.accepted = None;
            let serial = self.next_serial(machine);
            let sent = self.send(machine, &list, serial).await;
            sent.map_err(|why| OutdatedLogins {
                reason: REASON_LIST_NOT_ACCEPTED.into(),
                message: format!("the machine does not get its list of live logins, so ended leases may still work: {why}"),
            })?;
            machine.accepted = Some((list, self.clock.elapsed()));
        }
        bindings.map(drop).map_err(|why| OutdatedLogins {
            reason: REASON_LEASE_API_UNAVAILABLE.into(),
            message: format!("the lease API does not say which logins are live, so ended leases may still work: {why}"),
        })
    }

    /// Tells a machine that no longer belongs to its Proxy that all logins have ended.
    ///
    /// All attempts have the same serial, so that they cannot replace the list of a new Proxy for this machine.
    async fn end_all_logins(&self, machine: &mut Machine, proxy_deleted: bool) -> LastList {
        let list = LoginList {
            proxy_deleted,
            ..machine.list(Some(Bindings::all_ended()))
        };
        let mut serial = self.next_serial(machine);
        let mut error = String::new();
        for _ in 0..ATTEMPTS_OF_LAST_LIST {
            let earlier_serial_is_known = machine.accepted.is_some();
            let Err(why) = self.send(machine, &list, serial).await else {
                return LastList::Confirmed;
            };
            // `send` raises `machine.serial` if the machine has confirmed a higher one.
            if machine.serial != serial {
                let is_in_future = machine.serial > self.clock.now().as_microsecond();
                if earlier_serial_is_known || !is_in_future {
                    // That is the list of a new Proxy, which ends these logins too.
                    return LastList::Confirmed;
                }
                // It is from an earlier leader, whose clock was ahead.
                serial = self.next_serial(machine);
            }
            error = why;
            self.wait_for_next_round().await;
        }
        tracing::warn!(
            proxy = %machine.proxy.proxy,
            endpoint = %machine.proxy.endpoint,
            error,
            "the machine was not told that its Proxy is gone, so the logins of its last leases may still work: change its key"
        );
        LastList::GivenUp(error)
    }

    /// Takes the serial for a new list. It is based on the time, so that serials grow across restarts and changes of the leader.
    fn next_serial(&self, machine: &mut Machine) -> i64 {
        let now = self.clock.now().as_microsecond();
        machine.serial = now.max(machine.serial.saturating_add(1));
        machine.serial
    }

    /// Sends a list, and checks that the machine confirms its serial. An error says why the machine does not have the list.
    ///
    /// If the machine does not take the present key, the list is signed with the last one that it took. So logins also end
    /// while the Proxy's Secret has a wrong key.
    async fn send(
        &self,
        machine: &mut Machine,
        list: &LoginList,
        serial: i64,
    ) -> Result<(), String> {
        let key = &machine.settings.key;
        let confirmed_serial = match self.put_signed(&machine.proxy, key, list, serial).await {
            Ok(confirmed_serial) => {
                machine.accepted_key.clone_from(key);
                confirmed_serial
            },
            Err(why) if machine.accepted_key == *key => return Err(why),
            Err(why) => {
                let sent = self.put_signed(&machine.proxy, &machine.accepted_key, list, serial);
                sent.await.map_err(|_| why)?
            },
        };
        // The clock of an earlier leader may have been ahead.
        machine.serial = machine.serial.max(confirmed_serial);
        if confirmed_serial == serial {
            Ok(())
        } else {
            Err("it has a newer list, perhaps of another Proxy with the same endpoint".into())
        }
    }

    /// Signs a list and sends it. Returns the serial that the machine confirms.
    async fn put_signed(
        &self,
        proxy: &MonitoredProxy,
        key: &SigningKey,
        list: &LoginList,
        serial: i64,
    ) -> Result<i64, String> {
        let _slot = self
            .slots
            .acquire(self.proxies.is_healthy(&proxy.uid))
            .await;
        let body = key.signed_list(list, serial);
        // The login of the request comes from the key too.
        let mut proxy = proxy.clone();
        if let Some(logins) = &mut proxy.logins {
            logins.key.clone_from(key);
        }
        let answer = self.prober.put_list(&proxy, body).await?;
        key.confirmed_serial(&answer)
            .ok_or_else(|| "its answer is not signed with the key".into())
    }

    /// Reads the live bindings of a proxy from the lease API. An error says why they are unknown.
    async fn read_bindings(&self, proxy: &MonitoredProxy) -> Result<Bindings, String> {
        let namespace = proxy.proxy.namespace.as_deref().unwrap_or_default();
        let now = self.clock.elapsed();
        let shared = self.bindings.cell(namespace, now, end_of_round(now));
        let answer = shared
            .get_or_init(|| self.client_reports.bindings(namespace))
            .await;
        let by_proxy = answer.as_ref().map_err(Clone::clone)?;
        by_proxy
            .get(&proxy.uid)
            .cloned()
            .ok_or_else(|| "it has no bindings in the ProxyEndpoint of this proxy".into())
    }

    async fn wait_for_next_round(&self) {
        let now = self.clock.elapsed();
        let rest_of_round = end_of_round(now).saturating_sub(now);
        self.clock.sleep(rest_of_round).await;
    }
}
