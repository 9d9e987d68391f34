//! The instances and operations of the fake Compute Engine. Their state is computed from stored
//! times when it is read.
//!
//! There are two views. Writes see the present, through `find_existing`. Reads see the state of
//! `reads_lag` ago, through `shown` and `shown_in_zone`. So a deleted instance stays stored for that
//! long, until `update` removes it. A `key` is the name or the ID of an instance or an operation.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::faults::{ActiveScript, OperationError, Script};
use crate::now::Now;

/// The record of an insert or a delete, from which a client reads its progress. `target` is the ID of its
/// instance.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) project: String,
    pub(super) zone: String,
    pub(super) kind: &'static str,
    pub(super) target: u64,
    pub(super) target_name: String,
    pub(super) started: Timestamp,
    /// The moment on the monotonic clock at which it is done.
    pub(super) ends: Duration,
    pub(super) failure: Option<OperationError>,
    pub(super) request_id: Option<String>,
}

/// The three names that identify an instance.
#[derive(Clone, Copy, Debug)]
pub(super) struct FullName<'a> {
    pub(super) project: &'a str,
    pub(super) zone: &'a str,
    pub(super) name: &'a str,
}

/// What becomes of an instance when it has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// It is no longer found.
    Delete,
    /// It stays, with the status `TERMINATED`.
    Halt,
}

/// An instance is `STOPPING` from `begun` until `done`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stop {
    end: End,
    begun: Duration,
    done: Duration,
}

/// An instance. Each `Duration` here is a moment on the monotonic clock, like `Now::elapsed`.
#[derive(Clone, Debug)]
pub(super) struct Instance {
    pub(super) id: u64,
    pub(super) project: String,
    pub(super) zone: String,
    pub(super) name: String,
    /// The request.
    pub(super) body: Value,
    pub(super) created: Timestamp,
    pub(super) address: String,
    pub(super) console: String,
    /// When its insert was accepted.
    accepted: Duration,
    stop: Option<Stop>,
    /// Whether its address has been given back for other instances.
    released: bool,
}

#[derive(Debug)]
pub(super) struct State {
    /// The settings and the injected faults that the test has asked for.
    pub(super) setup: ActiveScript,
    /// IDs of the keys that may sign tokens. `None`: all keys.
    pub(super) keys: Option<Vec<String>>,
    /// The HTTP status of the token endpoint.
    pub(super) token_status: u16,
    /// The instances by their IDs, so the oldest comes first.
    instances: BTreeMap<u64, Instance>,
    operations: Vec<Operation>,
    last_id: u64,
    /// All instances that were ever created, including the deleted ones.
    created_instances: Vec<CreatedInstance>,
}

/// An instance that exists or has been deleted.
#[derive(Clone, Debug, serde::Serialize)]
pub(super) struct CreatedInstance {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) zone: String,
    pub(super) labels: Value,
    pub(super) created: Timestamp,
    /// `None` while it exists.
    pub(super) deleted: Option<Timestamp>,
}

impl Instance {
    fn exists(&self, at: Duration) -> bool {
        let is_deleted = self.deleted_at().is_some_and(|deleted| deleted <= at);
        self.accepted <= at && !is_deleted
    }

    /// Returns the moment from which it no longer exists, which may still be to come.
    fn deleted_at(&self) -> Option<Duration> {
        let stop = self.stop.filter(|stop| stop.end == End::Delete)?;
        Some(stop.done)
    }

    fn status(&self, at: Duration, boot: Duration) -> &'static str {
        match self.stop {
            Some(Stop { done, .. }) if done <= at => "TERMINATED",
            Some(Stop { begun, .. }) if begun <= at => "STOPPING",
            Some(_) | None if at < self.accepted + boot / 2 => "PROVISIONING",
            Some(_) | None if at < self.accepted + boot => "STAGING",
            Some(_) | None => "RUNNING",
        }
    }

    fn matches(&self, project: &str, zone: &str, key: &str) -> bool {
        self.project == project
            && self.zone == zone
            && (self.name == key || self.id.to_string() == key)
    }
}

impl State {
    pub(super) fn new(script: Script) -> Self {
        Self {
            setup: ActiveScript::new(script),
            keys: None,
            token_status: 200,
            instances: BTreeMap::new(),
            operations: Vec::new(),
            // Real IDs do not fit into 32 bits.
            last_id: 4_000_000_000_000_000_000,
            created_instances: Vec::new(),
        }
    }

    pub(super) fn created_instances(&self) -> &[CreatedInstance] {
        &self.created_instances
    }

    fn next_id(&mut self) -> u64 {
        // Like real IDs, these are not consecutive.
        self.last_id += 7919;
        self.last_id
    }

    /// Catches up with the time: frees the addresses of stopped and deleted instances, records when
    /// instances were deleted, and removes those that no read shows any more.
    pub(super) fn update(&mut self, now: Now) {
        self.release_addresses(now);
        self.record_deletions(now);
        // The removal comes last, because both steps above need the deleted instances.
        let lag = self.setup.settings.reads_lag();
        self.instances.retain(|_, instance| {
            instance
                .deleted_at()
                .is_none_or(|deleted| now.elapsed < deleted + lag)
        });
    }

    fn release_addresses(&mut self, now: Now) {
        for instance in self.instances.values_mut() {
            let has_stopped = instance.stop.is_some_and(|stop| stop.done <= now.elapsed);
            if has_stopped && !instance.released {
                instance.released = true;
                self.setup.settings.addresses.push(instance.address.clone());
            }
        }
    }

    /// Notes in `created_instances` when each deleted instance has ceased to exist.
    fn record_deletions(&mut self, now: Now) {
        for instance in self.instances.values() {
            let Some(deleted) = instance.deleted_at().filter(|time| *time <= now.elapsed) else {
                continue;
            };
            let record = self
                .created_instances
                .iter_mut()
                .find(|created| created.id == instance.id);
            if let Some(created) = record {
                let ago = now.elapsed.saturating_sub(deleted);
                let ago = SignedDuration::try_from(ago).unwrap_or_default();
                created.deleted = Some(now.wall - ago);
            }
        }
    }

    /// Finds an instance by name or ID, even if reads do not show it yet.
    pub(super) fn find_existing(
        &self,
        project: &str,
        zone: &str,
        key: &str,
        now: Now,
    ) -> Option<&Instance> {
        self.instances
            .values()
            .find(|instance| instance.exists(now.elapsed) && instance.matches(project, zone, key))
    }

    /// Returns an instance and its status as a read shows them.
    pub(super) fn shown(
        &self,
        project: &str,
        zone: &str,
        key: &str,
        now: Now,
    ) -> Option<(&Instance, &'static str)> {
        self.shown_in_zone(project, zone, 0, now)
            .into_iter()
            .find(|(instance, _)| instance.matches(project, zone, key))
    }

    /// Returns the instances of a zone as a read shows them, starting after an ID. With 0, it
    /// returns all.
    pub(super) fn shown_in_zone(
        &self,
        project: &str,
        zone: &str,
        after: u64,
        now: Now,
    ) -> Vec<(&Instance, &'static str)> {
        let Some(at) = now.elapsed.checked_sub(self.setup.settings.reads_lag()) else {
            return Vec::new();
        };
        let boot = self.setup.settings.boot();
        self.instances
            .range(after + 1..)
            .map(|(_, instance)| instance)
            .filter(|instance| instance.project == project && instance.zone == zone)
            .filter(|instance| instance.exists(at))
            .map(|instance| (instance, instance.status(at, boot)))
            .collect()
    }

    pub(super) fn operation(&self, project: &str, zone: &str, key: &str) -> Option<&Operation> {
        self.operations.iter().find(|operation| {
            operation.project == project
                && operation.zone == zone
                && (operation.name == key || operation.id.to_string() == key)
        })
    }

    /// Finds the operation that an earlier request with this ID has started.
    pub(super) fn operation_of_request(
        &self,
        project: &str,
        request_id: &str,
    ) -> Option<&Operation> {
        self.operations.iter().find(|operation| {
            operation.project == project && operation.request_id.as_deref() == Some(request_id)
        })
    }

    /// Creates an instance, and returns the operation that reports its progress. With a `failure`,
    /// there is only the operation and no instance.
    pub(super) fn insert(
        &mut self,
        full_name: FullName<'_>,
        body: Value,
        request_id: Option<String>,
        failure: Option<OperationError>,
        now: Now,
    ) -> Operation {
        let id = self.next_id();
        if failure.is_none() {
            self.add_instance(id, full_name, body, now);
        }
        let ends = now.elapsed + self.setup.settings.boot();
        let operation = Operation {
            failure,
            request_id,
            ..self.new_operation("insert", id, full_name, ends, now)
        };
        self.operations.push(operation.clone());
        operation
    }

    fn add_instance(&mut self, id: u64, full_name: FullName<'_>, body: Value, now: Now) {
        let FullName {
            project,
            zone,
            name,
        } = full_name;
        // Each network of 256 addresses gives out those that end in 1 to 250.
        let fresh = format!(
            "127.8.{}.{}",
            self.created_instances.len() / 250,
            self.created_instances.len() % 250 + 1
        );
        let address = self.setup.settings.addresses.pop().unwrap_or(fresh);
        let labels = body.get("labels").cloned().unwrap_or_default();
        self.created_instances.push(CreatedInstance {
            id,
            name: name.into(),
            zone: zone.into(),
            labels,
            created: now.wall,
            deleted: None,
        });
        let instance = Instance {
            id,
            project: project.into(),
            zone: zone.into(),
            name: name.into(),
            body,
            created: now.wall,
            address,
            console: String::new(),
            accepted: now.elapsed,
            stop: None,
            released: false,
        };
        self.instances.insert(id, instance);
    }

    /// Begins to delete an instance, and returns the operation. Returns `None` for an unknown ID.
    pub(super) fn delete(&mut self, id: u64, now: Now) -> Option<Operation> {
        let ends = now.elapsed + self.setup.settings.stop();
        let instance = self.instances.get_mut(&id)?;
        // A repeated delete ends at the same time as the first one.
        let earlier_delete = instance.stop.filter(|stop| stop.end == End::Delete);
        let stop = earlier_delete.unwrap_or(Stop {
            end: End::Delete,
            begun: now.elapsed,
            done: ends,
        });
        instance.stop = Some(stop);
        let target = instance.clone();
        let full_name = FullName {
            project: &target.project,
            zone: &target.zone,
            name: &target.name,
        };
        let operation = self.new_operation("delete", id, full_name, stop.done, now);
        self.operations.push(operation.clone());
        Some(operation)
    }

    /// Stops or deletes a spot instance, depending on its termination action. Returns false for any other instance.
    pub(super) fn preempt(&mut self, id: u64, now: Now) -> bool {
        let ends = now.elapsed + self.setup.settings.stop();
        let Some(instance) = self.instances.get_mut(&id) else {
            return false;
        };
        let scheduling = |key: &str| instance.body.pointer(&format!("/scheduling/{key}"));
        if scheduling("provisioningModel").and_then(Value::as_str) != Some("SPOT") {
            return false;
        }
        let action = scheduling("instanceTerminationAction").and_then(Value::as_str);
        let end = if action == Some("DELETE") {
            End::Delete
        } else {
            End::Halt
        };
        instance.stop = Some(Stop {
            end,
            begun: now.elapsed,
            done: ends,
        });
        true
    }

    pub(super) fn set_console(&mut self, id: u64, text: String) {
        if let Some(instance) = self.instances.get_mut(&id) {
            instance.console = text;
        }
    }

    pub(super) fn set_address(&mut self, id: u64, address: String) {
        if let Some(instance) = self.instances.get_mut(&id) {
            instance.address = address;
        }
    }

    /// Returns an operation with the next ID, which will succeed. The caller stores it.
    fn new_operation(
        &mut self,
        kind: &'static str,
        instance_id: u64,
        full_name: FullName<'_>,
        ends: Duration,
        now: Now,
    ) -> Operation {
        let id = self.next_id();
        Operation {
            id,
            name: format!("operation-{id}"),
            project: full_name.project.into(),
            zone: full_name.zone.into(),
            kind,
            target: instance_id,
            target_name: full_name.name.into(),
            started: now.wall,
            ends,
            failure: None,
            request_id: None,
        }
    }
}
