//! Carries out the calls of the mock cloud's API. [`crate::server`] calls this module, and the decisions are in
//! [`crate::state`].
//!
//! A call changes the state in memory, writes it to disk, has [`proxies`] start and stop the proxies of the instances, and
//! only then answers. So an answered change survives a crash. If the write fails, the change stays in memory, and the next
//! write stores it.
//!
//! A *binding* is one assignment of a proxy to a lease. An instance with a lease key gets a *list* from the operator, which
//! says which bindings have ended.

mod proxies;

use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use runtime_kit::{Clock, chain};
use tokio::sync::{Mutex as AsyncMutex, Notify};

use self::proxies::Proxies;
use crate::{
    addresses,
    disk::{self, Disk},
    faults::{Fault, FaultRule, Op},
    logins::List,
    model::{
        Console, CreateInstance, Created, Deleting, ErrorBody, ErrorCode, Instance, InstanceList,
        Labels, ListInstances, Operation,
    },
    records::{Call, CreatedInstance},
    state::{State, contains, refusal},
};

/// The default of [`Config::close_tunnels_after`].
const CLOSE_TUNNELS_AFTER: Duration = Duration::from_mins(15);

/// The settings with which a cloud starts.
#[derive(Clone, Debug, Default)]
pub struct Config {
    /// Directory of the state. `None` keeps it in memory.
    pub directory: Option<PathBuf>,
    /// Time from a create until the instance runs. `None` keeps the stored value, 1 s by default.
    pub provision_delay: Option<Duration>,
    /// Time from a delete until the instance no longer exists. `None` keeps the stored value, 1 s
    /// by default.
    pub delete_delay: Option<Duration>,
    /// First address of a new cloud, from 127.16.0.0 to 127.254.255.255. By default derived from
    /// the directory, so that several clouds on one computer use different ones.
    pub first_address: Option<Ipv4Addr>,
    /// The only address of this computer that others can reach. All instances get it, with a port each.
    pub shared_address: Option<Ipv4Addr>,
    /// Host names that the proxies do not resolve. They connect to the address instead, whatever port a client asks for.
    pub connect_to: Vec<(String, SocketAddr)>,
    /// Time from the end of a binding until a proxy with a lease key closes its tunnels. `None` means 15 minutes.
    pub close_tunnels_after: Option<Duration>,
    /// Faults to inject from the start, in addition to the stored ones.
    pub faults: Vec<FaultRule>,
}

/// How a call of the API ends for its client.
pub(crate) enum CallOutcome<T> {
    Answer(Result<T, ErrorBody>),
    /// The call was carried out, but the connection drops.
    Drop,
    /// The call was not carried out, and hangs.
    Hang,
}

/// A mock cloud with its instances and their proxies.
pub struct Cloud {
    /// A reference to this cloud for its proxies, which keep their lists of bindings in its state.
    this: Weak<Self>,
    clock: Arc<dyn Clock>,
    /// Without sockets, the instances have addresses but no proxies.
    has_sockets: bool,
    shared_address: Option<Ipv4Addr>,
    connect_to: Arc<[(String, SocketAddr)]>,
    close_tunnels_after: Duration,
    /// Lock this after `durable` or `proxies`, never before them.
    inner: Mutex<VersionedState>,
    /// The state's directory, which is locked during a write. It is `None` if the state is only in memory.
    durable: Option<Arc<AsyncMutex<StoredState>>>,
    proxies: AsyncMutex<Proxies>,
    call_counts: Mutex<BTreeMap<String, u64>>,
    /// Wakes [`Cloud::run`] after a change of the state.
    changed: Notify,
}

/// The state in memory, with a version by which a call can tell whether its change is on disk.
struct VersionedState {
    state: State,
    /// Counts the changes to `state`.
    version: u64,
}

/// The directory with the state, and how far the writes have come.
#[derive(Debug)]
struct StoredState {
    disk: Disk,
    /// The version of the state on disk.
    version: u64,
}

impl fmt::Debug for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cloud")
            .field("durable", &self.durable)
            .finish_non_exhaustive()
    }
}

impl Cloud {
    /// Reads the stored state. The proxies run during [`Cloud::run`].
    pub fn open(config: Config, clock: Arc<dyn Clock>) -> Result<Arc<Self>, disk::Error> {
        let has_sockets = true;
        Self::build(config, clock, has_sockets)
    }

    /// A cloud for simulations, whose instances run no proxies. Call it with [`crate::client::Client::in_process`].
    pub fn without_sockets(
        config: Config,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Self>, disk::Error> {
        let has_sockets = false;
        Self::build(config, clock, has_sockets)
    }

    fn build(
        config: Config,
        clock: Arc<dyn Clock>,
        has_sockets: bool,
    ) -> Result<Arc<Self>, disk::Error> {
        let Config {
            directory,
            provision_delay,
            delete_delay,
            first_address,
            shared_address,
            connect_to,
            close_tunnels_after,
            faults,
        } = config;
        let disk = directory.as_deref().map(Disk::open).transpose()?;
        let stored = match &disk {
            Some(disk) => disk.read()?,
            None => None,
        };
        let mut state = stored.unwrap_or_else(|| new_state(first_address, directory));
        if let Some(delay) = provision_delay {
            state.settings.provision_delay_milliseconds = milliseconds(delay);
        }
        if let Some(delay) = delete_delay {
            state.settings.delete_delay_milliseconds = milliseconds(delay);
        }
        state.faults.extend(faults);
        Ok(Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            clock,
            has_sockets,
            shared_address,
            connect_to: connect_to.into(),
            close_tunnels_after: close_tunnels_after.unwrap_or(CLOSE_TUNNELS_AFTER),
            // The versions differ, so that the first call writes the state.
            inner: Mutex::new(VersionedState { state, version: 1 }),
            durable: disk.map(|disk| Arc::new(AsyncMutex::new(StoredState { disk, version: 0 }))),
            proxies: AsyncMutex::default(),
            call_counts: Mutex::default(),
            changed: Notify::new(),
        }))
    }

    pub(crate) async fn create(&self, zone: &str, request: CreateInstance) -> CallOutcome<Created> {
        let target = request.name.clone();
        let shared = self.shared_address;
        let is_free = |address| !self.has_sockets || TcpListener::bind(address).is_ok();
        self.call(
            Op::Create,
            Some(zone),
            Some(target),
            move |state, now, fault| {
                let (instance, operation) =
                    state.create(now, zone, request, fault, shared, is_free)?;
                Ok(Created {
                    instance,
                    operation: operation.to_string(),
                })
            },
        )
        .await
    }

    pub(crate) async fn delete(&self, zone: &str, key: &str) -> CallOutcome<Deleting> {
        self.call(
            Op::Delete,
            Some(zone),
            Some(key.to_owned()),
            |state, now, _| {
                let (_, operation) = state.delete(now, zone, key)?;
                Ok(Deleting {
                    operation: operation.to_string(),
                })
            },
        )
        .await
    }

    pub(crate) async fn get(&self, zone: &str, key: &str) -> CallOutcome<Instance> {
        self.call(Op::Get, Some(zone), None, |state, now, _| {
            state.get(now, zone, key)
        })
        .await
    }

    pub(crate) async fn console(&self, zone: &str, key: &str) -> CallOutcome<Console> {
        self.call(Op::Console, Some(zone), None, |state, now, _| {
            state.console(now, zone, key)
        })
        .await
    }

    pub(crate) async fn list(&self, selection: &ListInstances) -> CallOutcome<InstanceList> {
        let zone = selection.zone.as_deref();
        for label in selection.labels.keys() {
            self.count(format!("list by {label}"));
        }
        self.call(Op::List, zone, None, |state, now, _| {
            Ok(InstanceList {
                items: state.list(now, selection),
            })
        })
        .await
    }

    pub(crate) async fn operation(&self, id: &str) -> CallOutcome<Operation> {
        self.call(Op::Operation, None, None, |state, now, _| {
            state.get_operation(now, id)
        })
        .await
    }

    /// Changes faults, settings or instances outside the calls of the API.
    pub(crate) async fn change<T>(
        &self,
        change: impl FnOnce(&mut State, jiff::Timestamp) -> Result<T, ErrorBody>,
    ) -> Result<T, ErrorBody> {
        let now = self.clock.now();
        let (result, version) = {
            let mut inner = self.inner.lock();
            inner.state.remove_deleted(now);
            let result = change(&mut inner.state, now);
            inner.version += 1;
            (result, inner.version)
        };
        let value = result?;
        self.commit(version).await?;
        Ok(value)
    }

    /// Answers a question about an instance's list of bindings. The answer is false if the instance has no list.
    pub(crate) fn list_says(&self, instance: u64, question: impl FnOnce(&List) -> bool) -> bool {
        let inner = self.inner.lock();
        inner
            .state
            .instances
            .get(instance)
            .and_then(|record| record.list.as_deref())
            .is_some_and(question)
    }

    /// Returns all creates and deletes, the oldest first.
    pub fn calls(&self) -> Vec<Call> {
        self.inner
            .lock()
            .state
            .records
            .calls
            .iter()
            .cloned()
            .collect()
    }

    /// Returns all instances with these labels, including deleted ones, the oldest first.
    pub fn created_instances(&self, labels: &Labels) -> Vec<CreatedInstance> {
        let mut inner = self.inner.lock();
        inner.state.remove_deleted(self.clock.now());
        inner
            .state
            .records
            .created
            .iter()
            .filter(|entry| contains(&entry.labels, labels))
            .cloned()
            .collect()
    }

    /// Counts the calls of the API since the start, by names such as `create` and `list`. A list also
    /// counts as `list by NAME` for each label in its query.
    pub fn call_counts(&self) -> BTreeMap<String, u64> {
        self.call_counts.lock().clone()
    }

    fn count(&self, kind: String) {
        *self.call_counts.lock().entry(kind).or_default() += 1;
    }

    /// Returns the faults that have not happened yet.
    pub fn faults(&self) -> Vec<FaultRule> {
        self.inner.lock().state.faults.clone()
    }

    /// Carries out a call of the API, unless an injected fault prevents it. `decide` makes the change, and the state is
    /// on disk before this returns. `target` is the instance of a create or a delete; only these calls are recorded.
    async fn call<T>(
        &self,
        op: Op,
        zone: Option<&str>,
        target: Option<String>,
        decide: impl FnOnce(&mut State, jiff::Timestamp, Option<&Fault>) -> Result<T, ErrorBody>,
    ) -> CallOutcome<T> {
        self.count(format!("{op:?}").to_lowercase());
        let now = self.clock.now();
        let (result, fault, version) = {
            let mut inner = self.inner.lock();
            let VersionedState { state, version } = &mut *inner;
            let has_removed_instances = state.remove_deleted(now);
            let fault = state.take_fault(op, zone);
            // A fault uses up a count of its rule, and a call with a target is recorded.
            let has_changed = has_removed_instances || fault.is_some() || target.is_some();
            let result = match &fault {
                Some(Fault::Fail { with }) => Err(refusal(with.code())),
                // Only the record of the call shows this error, because the client gets no answer.
                Some(Fault::Hang) => Err(refusal(ErrorCode::BackendError)),
                other => decide(state, now, other.as_ref()),
            };
            if let Some(target) = target {
                state.record(Call {
                    at: now,
                    op,
                    zone: zone.unwrap_or_default().to_owned(),
                    target,
                    refused: result.as_ref().err().map(|error| error.code),
                    fault: fault.clone(),
                });
            }
            if has_changed {
                *version += 1;
            }
            (result, fault, *version)
        };
        if let Err(error) = self.commit(version).await {
            return CallOutcome::Answer(Err(error));
        }
        match fault {
            Some(Fault::LostReply) => CallOutcome::Drop,
            Some(Fault::Hang) => CallOutcome::Hang,
            Some(
                Fault::Fail { .. }
                | Fault::FailOperation { .. }
                | Fault::SlowBoot { .. }
                | Fault::FailBootstrap { .. }
                | Fault::GiveAddress { .. }
                | Fault::Misbehave { .. },
            )
            | None => CallOutcome::Answer(result),
        }
    }

    /// Returns when this version of the state is on disk and the proxies match it.
    async fn commit(&self, version: u64) -> Result<(), ErrorBody> {
        if let Err(error) = self.write(version).await {
            tracing::error!(
                error = %chain(&error),
                "state not written"
            );
            return Err(ErrorBody {
                code: ErrorCode::BackendError,
                message: format!("the cloud cannot write its state: {}", chain(&error)),
            });
        }
        self.update_proxies().await;
        self.changed.notify_one();
        Ok(())
    }

    /// Writes the newest state, unless `needed_version` is on disk already. So callers that wait at the same time share
    /// one write.
    async fn write(&self, needed_version: u64) -> Result<(), disk::Error> {
        let Some(durable) = self.durable.clone() else {
            // Nothing is written, so the changes are dropped before they pile up.
            self.inner.lock().state.take_changes();
            return Ok(());
        };
        let mut durable = durable.lock_owned().await;
        if durable.version >= needed_version {
            return Ok(());
        }
        let (update, version) = {
            let mut inner = self.inner.lock();
            let update = durable.disk.prepare(&mut inner.state)?;
            (update, inner.version)
        };
        // The task keeps the lock. If the caller is dropped, no other write may begin before this
        // one has ended.
        let write = tokio::task::spawn_blocking(move || {
            durable.disk.write(&update)?;
            durable.version = version;
            Ok(())
        });
        write.await.map_err(|error| disk::Error::Io {
            what: "finish writing",
            path: PathBuf::from("the state"),
            source: std::io::Error::other(error),
        })?
    }
}

/// The state of a new cloud. By default, its first address is derived from its directory, or else is
/// random.
fn new_state(first_address: Option<Ipv4Addr>, directory: Option<PathBuf>) -> State {
    let seed = match directory {
        Some(path) => path.into_os_string().into_encoded_bytes(),
        None => rand::random::<[u8; 16]>().to_vec(),
    };
    State::new(first_address.unwrap_or_else(|| addresses::first_address(&seed)))
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
