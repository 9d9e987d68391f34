//! The state of the mock cloud, and the decisions of all calls of its API. This module does no I/O.
//!
//! The state of an instance is computed from stored times, so it is right after a restart, too.
//! [`crate::cloud`] stores the [`State`] and runs the proxies.

use std::{
    collections::VecDeque,
    net::{Ipv4Addr, SocketAddrV4},
    time::Duration,
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    addresses::Addresses,
    faults::{Behaviour, Fault, FaultRule, Op},
    instances::Instances,
    logins::List,
    model::{
        Console, CreateInstance, ErrorBody, ErrorCode, Instance, InstanceState, Labels,
        ListInstances, Operation, OperationKind,
    },
    records::{Call, CreatedInstance, Records},
    validate,
};

/// The delays of the cloud, which a test can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Settings {
    /// Time from a create until the instance runs.
    pub provision_delay_milliseconds: u64,
    /// Time from a delete until the instance no longer exists, and from a preemption until it is
    /// `TERMINATED`.
    pub delete_delay_milliseconds: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            provision_delay_milliseconds: 1000,
            delete_delay_milliseconds: 1000,
        }
    }
}

/// Why and when an instance stops.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Stop {
    /// From this time on, the instance does not exist.
    Delete(Timestamp),
    /// From this time on, the instance is `TERMINATED`.
    Preempt(Timestamp),
}

/// Everything that the cloud stores about one instance.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) id: u64,
    pub(crate) zone: String,
    pub(crate) request: CreateInstance,
    pub(crate) address: Ipv4Addr,
    pub(crate) created_at: Timestamp,
    pub(crate) running_at: Timestamp,
    pub(crate) stop: Option<Stop>,
    pub(crate) behaviour: Behaviour,
    /// Text on its console.
    #[serde(default)]
    console: String,
    /// The newest list that its proxy has received from the operator. It says which leases' logins have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) list: Option<Box<List>>,
}

impl Record {
    /// The state of the instance at this time, or `None` if it no longer exists.
    pub(crate) fn state(&self, now: Timestamp) -> Option<InstanceState> {
        match self.stop {
            Some(Stop::Delete(at)) if now >= at => None,
            Some(Stop::Preempt(at)) if now >= at => Some(InstanceState::Terminated),
            Some(_) => Some(InstanceState::Stopping),
            None if now >= self.running_at => Some(InstanceState::Running),
            None => Some(InstanceState::Provisioning),
        }
    }

    pub(crate) fn socket(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.address, self.request.port)
    }

    /// Returns the exit IP of the proxy.
    pub(crate) fn exit(&self) -> Ipv4Addr {
        match self.behaviour {
            Behaviour::WrongExit { ip: Some(ip) } => ip,
            Behaviour::WrongExit { ip: None } => {
                // No instance has an address in 127.255.0.0/16.
                let [_, _, third, fourth] = self.address.octets();
                Ipv4Addr::new(127, 255, third, fourth)
            },
            Behaviour::Normal
            | Behaviour::Dead
            | Behaviour::Hang
            | Behaviour::BlackHole
            | Behaviour::CaptivePortal
            | Behaviour::RejectAuth => self.address,
        }
    }

    /// The instance as the API shows it.
    fn view(&self, state: InstanceState) -> Instance {
        Instance {
            id: self.id.to_string(),
            name: self.request.name.clone(),
            zone: self.zone.clone(),
            labels: self.request.labels.clone(),
            metadata: self.request.metadata.clone(),
            state,
            ip: (state == InstanceState::Running).then_some(self.address),
            port: self.request.port,
            created_at: self.created_at,
        }
    }
}

/// What the cloud stores about the progress of a create or a delete. `target` is the name of the
/// instance.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OperationRecord {
    id: u64,
    kind: OperationKind,
    zone: String,
    target: String,
    done_at: Timestamp,
    error: Option<ErrorBody>,
}

/// The number of operations that are kept. Older ones are dropped.
const KEPT_OPERATIONS: usize = 10_000;

/// A change of the [`State`]. Storing it costs the same, however many instances there are.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum Change {
    /// The new values of the fields that do not grow with the number of instances.
    Fields {
        next_id: u64,
        addresses: Addresses,
        settings: Settings,
        faults: Vec<FaultRule>,
    },
    /// An instance is new or has changed.
    Instance(Record),
    /// A new instance is added to the history that tests read.
    Created(CreatedInstance),
    Deleted {
        id: u64,
        at: Timestamp,
    },
    Operation(OperationRecord),
    Call(Call),
}

/// Everything that the cloud stores: its instances, operations and injected faults, and the history
/// that tests read.
///
/// Usually only the changes are written to disk. So change `instances`, `operations` and `records` only through
/// [`State::apply_and_note`], or a restart loses the change. The other stored fields may be set directly, because each
/// write has them as [`Change::Fields`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct State {
    next_id: u64,
    addresses: Addresses,
    pub(crate) settings: Settings,
    pub(crate) instances: Instances,
    operations: VecDeque<OperationRecord>,
    pub(crate) faults: Vec<FaultRule>,
    pub(crate) records: Records,
    /// The changes since the last [`State::take_changes`].
    #[serde(skip)]
    changes: Vec<Change>,
}

impl State {
    /// `first` is the first address that an instance gets.
    pub(crate) fn new(first: Ipv4Addr) -> Self {
        Self {
            next_id: 1,
            addresses: Addresses::starting_at(first),
            settings: Settings::default(),
            instances: Instances::default(),
            operations: VecDeque::new(),
            faults: Vec::new(),
            records: Records::default(),
            changes: Vec::new(),
        }
    }

    /// Returns what has changed since the last call, for [`State::apply`].
    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        let mut changes = std::mem::take(&mut self.changes);
        changes.push(Change::Fields {
            next_id: self.next_id,
            addresses: self.addresses,
            settings: self.settings,
            faults: self.faults.clone(),
        });
        changes
    }

    /// Applies a change without noting it for the next write, as when it is read from disk.
    pub(crate) fn apply(&mut self, change: Change) {
        match change {
            Change::Fields {
                next_id,
                addresses,
                settings,
                faults,
            } => {
                self.next_id = next_id;
                self.addresses = addresses;
                self.settings = settings;
                self.faults = faults;
            },
            Change::Instance(record) => self.instances.put(record),
            Change::Created(instance) => self.records.add_instance(instance),
            Change::Deleted { id, at } => {
                self.instances.remove(id);
                self.records.set_deleted(id, at);
            },
            Change::Operation(operation) => {
                self.operations.push_back(operation);
                while self.operations.len() > KEPT_OPERATIONS {
                    self.operations.pop_front();
                }
            },
            Change::Call(call) => self.records.call(call),
        }
    }

    /// Applies a change, and notes it for the next write.
    fn apply_and_note(&mut self, change: Change) {
        self.changes.push(change.clone());
        self.apply(change);
    }

    /// Removes deleted instances. Returns true if there were any.
    pub(crate) fn remove_deleted(&mut self, now: Timestamp) -> bool {
        let before = self.changes.len();
        while let Some((at, id)) = self.instances.first_deleted(now) {
            self.apply_and_note(Change::Deleted { id, at });
        }
        self.changes.len() != before
    }

    /// Returns the fault of the first rule that matches the call, and uses up one of the rule's
    /// calls.
    pub(crate) fn take_fault(&mut self, op: Op, zone: Option<&str>) -> Option<Fault> {
        let index = self.faults.iter().position(|rule| {
            let is_for_call = rule.op == op && rule.fault.fits(op);
            let is_for_zone = rule
                .zone
                .as_deref()
                .is_none_or(|wanted| Some(wanted) == zone);
            is_for_call && is_for_zone && rule.count > 0
        })?;
        let rule = self.faults.get_mut(index)?;
        rule.count -= 1;
        let fault = rule.fault.clone();
        if rule.count == 0 {
            self.faults.remove(index);
        }
        Some(fault)
    }

    /// Creates an instance, and returns it with the ID of its operation. If there is a `shared_address`, all instances
    /// have it, and each has another port. `is_free` decides which addresses can be used.
    pub(crate) fn create(
        &mut self,
        now: Timestamp,
        zone: &str,
        mut request: CreateInstance,
        fault: Option<&Fault>,
        shared_address: Option<Ipv4Addr>,
        is_free: impl Fn(SocketAddrV4) -> bool,
    ) -> Result<(Instance, u64), ErrorBody> {
        validate::create(zone, &request)?;
        if self.find(now, zone, &request.name).is_ok() {
            return Err(ErrorBody {
                code: ErrorCode::AlreadyExists,
                message: format!(
                    "instance {:?} already exists in zone {zone:?}",
                    request.name
                ),
            });
        }
        let delay = match fault {
            Some(Fault::SlowBoot { delay_milliseconds }) => *delay_milliseconds,
            _ => self.settings.provision_delay_milliseconds,
        };
        let running_at = after(now, delay);
        let socket = self.choose_socket(request.port, fault, shared_address, is_free)?;
        request.port = socket.port();
        let record = Record {
            id: self.take_id(),
            zone: zone.to_owned(),
            address: *socket.ip(),
            created_at: now,
            running_at,
            stop: None,
            list: None,
            console: match fault {
                Some(Fault::FailBootstrap { console }) => console.clone(),
                _ => String::new(),
            },
            behaviour: match fault {
                Some(Fault::Misbehave { behaviour }) => behaviour.clone(),
                Some(Fault::FailBootstrap { .. }) => Behaviour::Dead,
                _ => Behaviour::Normal,
            },
            request,
        };
        let instance = record.view(InstanceState::Provisioning);
        let error = match fault {
            Some(Fault::FailOperation { with }) => Some(refusal(with.code())),
            _ => None,
        };
        let failed = error.is_some();
        let operation = self.add_operation(OperationKind::Insert, &record, running_at, error);
        // If the operation fails, the caller still gets the instance in its answer, but it is never stored.
        if !failed {
            self.apply_and_note(Change::Created(CreatedInstance {
                id: instance.id.clone(),
                name: instance.name.clone(),
                zone: instance.zone.clone(),
                labels: instance.labels.clone(),
                created_at: now,
                deleted_at: None,
            }));
            self.apply_and_note(Change::Instance(record));
        }
        Ok((instance, operation))
    }

    /// Chooses the address and the port of a new instance that has asked for `port`. Only on a shared address can it get a
    /// higher port.
    fn choose_socket(
        &mut self,
        port: u16,
        fault: Option<&Fault>,
        shared_address: Option<Ipv4Addr>,
        is_free: impl Fn(SocketAddrV4) -> bool,
    ) -> Result<SocketAddrV4, ErrorBody> {
        let with_port = |ip| SocketAddrV4::new(ip, port);
        let fits = |ip| !self.instances.uses_address(ip) && is_free(with_port(ip));
        let found = if let Some(Fault::GiveAddress { ip }) = fault {
            fits(*ip).then_some(with_port(*ip))
        } else if let Some(shared) = shared_address {
            (port..=u16::MAX)
                .map(|candidate| SocketAddrV4::new(shared, candidate))
                .find(|socket| !self.instances.uses_port(shared, socket.port()) && is_free(*socket))
        } else {
            self.addresses.next(fits).map(with_port)
        };
        found.ok_or_else(|| ErrorBody {
            code: ErrorCode::ZoneResourcesExhausted,
            message: format!("no address with a free port {port} is left"),
        })
    }

    /// Reads an instance. `key` is its ID or its name.
    pub(crate) fn get(&self, now: Timestamp, zone: &str, key: &str) -> Result<Instance, ErrorBody> {
        let record = self.find(now, zone, key)?;
        match record.state(now) {
            Some(state) => Ok(record.view(state)),
            None => Err(not_found(zone, key)),
        }
    }

    /// Reads the text on an instance's console. `key` is its ID or its name.
    pub(crate) fn console(
        &self,
        now: Timestamp,
        zone: &str,
        key: &str,
    ) -> Result<Console, ErrorBody> {
        let contents = self.find(now, zone, key)?.console.clone();
        Ok(Console { contents })
    }

    /// Lists the selected instances, the oldest first.
    pub(crate) fn list(&self, now: Timestamp, selection: &ListInstances) -> Vec<Instance> {
        let ListInstances { zone, labels } = selection;
        self.instances
            .with_labels(labels)
            .into_iter()
            .filter(|record| zone.as_ref().is_none_or(|zone| *zone == record.zone))
            .filter_map(|record| Some(record.view(record.state(now)?)))
            .collect()
    }

    /// Starts the deletion. `key` is the ID or the name. A repeated delete returns another
    /// operation that ends at the same time.
    pub(crate) fn delete(
        &mut self,
        now: Timestamp,
        zone: &str,
        key: &str,
    ) -> Result<(Instance, u64), ErrorBody> {
        let mut record = self.find(now, zone, key)?.clone();
        let gone_at = match record.stop {
            Some(Stop::Delete(at)) => at,
            Some(Stop::Preempt(_)) | None => after(now, self.settings.delete_delay_milliseconds),
        };
        record.stop = Some(Stop::Delete(gone_at));
        let operation = self.add_operation(OperationKind::Delete, &record, gone_at, None);
        let instance = record.view(InstanceState::Stopping);
        self.apply_and_note(Change::Instance(record));
        Ok((instance, operation))
    }

    /// Stops an instance, as clouds do with spot instances.
    pub(crate) fn preempt(
        &mut self,
        now: Timestamp,
        zone: &str,
        key: &str,
    ) -> Result<Instance, ErrorBody> {
        let at = after(now, self.settings.delete_delay_milliseconds);
        let mut record = self.find(now, zone, key)?.clone();
        record.stop.get_or_insert(Stop::Preempt(at));
        let state = record.state(now).unwrap_or(InstanceState::Stopping);
        let instance = record.view(state);
        self.apply_and_note(Change::Instance(record));
        Ok(instance)
    }

    /// Starts a stopped instance again. It keeps its address.
    pub(crate) fn start(&mut self, now: Timestamp, zone: &str, key: &str) -> Result<(), ErrorBody> {
        let mut record = self.find(now, zone, key)?.clone();
        if matches!(record.stop, Some(Stop::Preempt(_))) {
            record.stop = None;
            record.running_at = after(now, self.settings.provision_delay_milliseconds);
            self.apply_and_note(Change::Instance(record));
        }
        Ok(())
    }

    pub(crate) fn set_behaviour(
        &mut self,
        now: Timestamp,
        zone: &str,
        key: &str,
        behaviour: Behaviour,
    ) -> Result<(), ErrorBody> {
        let mut record = self.find(now, zone, key)?.clone();
        record.behaviour = behaviour;
        self.apply_and_note(Change::Instance(record));
        Ok(())
    }

    /// Stores the operator's list of ended logins for an instance, unless the instance has a newer
    /// list. Returns the serial number of the list that the instance has afterwards.
    pub(crate) fn receive_list(&mut self, id: u64, list: List) -> Result<u64, ErrorBody> {
        let record = self.instances.get(id).ok_or_else(|| ErrorBody {
            code: ErrorCode::NotFound,
            message: format!("no instance {id}"),
        })?;
        let old = record.list.as_deref();
        let serial = old.map_or(list.serial, |old| old.serial.max(list.serial));
        if let Some(list) = list.replacing(old) {
            let mut record = record.clone();
            record.list = Some(Box::new(list));
            self.apply_and_note(Change::Instance(record));
        }
        Ok(serial)
    }

    pub(crate) fn get_operation(&self, now: Timestamp, id: &str) -> Result<Operation, ErrorBody> {
        let record = id
            .parse::<u64>()
            .ok()
            .and_then(|number| self.find_operation(number))
            .ok_or_else(|| ErrorBody {
                code: ErrorCode::NotFound,
                message: format!("no operation {id:?}"),
            })?;
        // Errors show at once, as in real clouds.
        let done = record.error.is_some() || now >= record.done_at;
        Ok(Operation {
            id: record.id.to_string(),
            kind: record.kind,
            zone: record.zone.clone(),
            target: record.target.clone(),
            done,
            error: record.error.clone(),
        })
    }

    pub(crate) fn record(&mut self, call: Call) {
        self.apply_and_note(Change::Call(call));
    }

    fn find(&self, now: Timestamp, zone: &str, key: &str) -> Result<&Record, ErrorBody> {
        self.instances
            .find(zone, key)
            .filter(|record| record.state(now).is_some())
            .ok_or_else(|| not_found(zone, key))
    }

    fn find_operation(&self, id: u64) -> Option<&OperationRecord> {
        // The operations are in the order of their IDs.
        let index = self
            .operations
            .binary_search_by_key(&id, |operation| operation.id)
            .ok()?;
        self.operations.get(index)
    }

    /// Adds an operation on an instance, and returns its ID.
    fn add_operation(
        &mut self,
        kind: OperationKind,
        record: &Record,
        done_at: Timestamp,
        error: Option<ErrorBody>,
    ) -> u64 {
        let id = self.take_id();
        self.apply_and_note(Change::Operation(OperationRecord {
            id,
            kind,
            zone: record.zone.clone(),
            target: record.request.name.clone(),
            done_at,
            error,
        }));
        id
    }

    fn take_id(&mut self) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        id
    }
}

/// Checks whether `labels` contains all of `wanted`.
pub(crate) fn contains(labels: &Labels, wanted: &Labels) -> bool {
    wanted
        .iter()
        .all(|(name, value)| labels.get(name) == Some(value))
}

/// The answer for an injected error.
pub(crate) fn refusal(code: ErrorCode) -> ErrorBody {
    let message = match code {
        ErrorCode::QuotaExceeded => "quota 'INSTANCES' exceeded; limit 0 (injected fault)",
        ErrorCode::ZoneResourcesExhausted => {
            "the zone does not have enough resources available (injected fault)"
        },
        ErrorCode::Invalid => "the request is invalid (injected fault)",
        ErrorCode::Forbidden => "permission denied (injected fault)",
        ErrorCode::Unauthorized => "the credentials are not accepted (injected fault)",
        ErrorCode::RateLimited => "too many requests (injected fault)",
        ErrorCode::NotFound
        | ErrorCode::AlreadyExists
        | ErrorCode::BackendError
        | ErrorCode::Unknown => "the cloud has a problem (injected fault)",
    };
    ErrorBody {
        code,
        message: message.to_owned(),
    }
}

fn not_found(zone: &str, key: &str) -> ErrorBody {
    ErrorBody {
        code: ErrorCode::NotFound,
        message: format!("no instance {key:?} in zone {zone:?}"),
    }
}

fn after(now: Timestamp, milliseconds: u64) -> Timestamp {
    now.checked_add(Duration::from_millis(milliseconds))
        .unwrap_or(Timestamp::MAX)
}
