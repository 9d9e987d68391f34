//! The mock cloud's instances, with indexes, so that a call does not have to look at all of them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::Ipv4Addr,
};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{
    model::Labels,
    state::{Record, Stop, contains},
};

/// All instances by their IDs. Only the records are stored on disk, and the indexes are built again
/// when those are read.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(from = "BTreeMap<u64, Record>")]
pub(crate) struct Instances {
    #[serde(flatten)]
    records: BTreeMap<u64, Record>,
    /// The key is the zone and the name.
    #[serde(skip)]
    by_name: HashMap<(String, String), u64>,
    /// The key is the name and the value of a label.
    #[serde(skip)]
    by_label: HashMap<(String, String), BTreeSet<u64>>,
    /// The address and the port of each instance.
    #[serde(skip)]
    sockets: BTreeSet<(Ipv4Addr, u16)>,
    /// When the instances that are being deleted cease to exist.
    #[serde(skip)]
    deletions: BTreeSet<(Timestamp, u64)>,
    /// When the proxy of an instance may have to start or stop.
    #[serde(skip)]
    proxy_changes: BTreeSet<(Timestamp, u64)>,
}

impl From<BTreeMap<u64, Record>> for Instances {
    fn from(records: BTreeMap<u64, Record>) -> Self {
        let mut instances = Self::default();
        for record in records.into_values() {
            instances.put(record);
        }
        instances
    }
}

impl Instances {
    /// Adds an instance, or replaces the one with its ID.
    pub(crate) fn put(&mut self, record: Record) {
        let id = record.id;
        self.remove(id);
        let name = (record.zone.clone(), record.request.name.clone());
        self.by_name.insert(name, id);
        for label in record.request.labels.clone() {
            self.by_label.entry(label).or_default().insert(id);
        }
        self.sockets.insert((record.address, record.request.port));
        if let Some(Stop::Delete(at)) = record.stop {
            self.deletions.insert((at, id));
        }
        self.proxy_changes.insert((record.running_at, id));
        self.records.insert(id, record);
    }

    pub(crate) fn remove(&mut self, id: u64) {
        let Some(record) = self.records.remove(&id) else {
            return;
        };
        self.by_name.remove(&(record.zone, record.request.name));
        for label in record.request.labels {
            if let Some(ids) = self.by_label.get_mut(&label) {
                ids.remove(&id);
                if ids.is_empty() {
                    self.by_label.remove(&label);
                }
            }
        }
        self.sockets.remove(&(record.address, record.request.port));
        if let Some(Stop::Delete(at)) = record.stop {
            self.deletions.remove(&(at, id));
        }
        self.proxy_changes.remove(&(record.running_at, id));
        // Its proxy has to be looked at immediately.
        self.proxy_changes.insert((Timestamp::MIN, id));
    }

    pub(crate) fn get(&self, id: u64) -> Option<&Record> {
        self.records.get(&id)
    }

    /// Finds an instance in a zone. `key` is its ID or its name, which is never a number.
    pub(crate) fn find(&self, zone: &str, key: &str) -> Option<&Record> {
        let id = match key.parse() {
            Ok(id) => id,
            Err(_) => *self.by_name.get(&(zone.to_owned(), key.to_owned()))?,
        };
        self.get(id).filter(|record| record.zone == zone)
    }

    /// Returns the instances that have all of these labels, the oldest first.
    pub(crate) fn with_labels(&self, labels: &Labels) -> Vec<&Record> {
        // Only the instances with the rarest of the labels are looked at.
        let no_ids = BTreeSet::new();
        let ids_with_label = |label| self.by_label.get(&label).unwrap_or(&no_ids);
        let candidates = labels.clone().into_iter().map(ids_with_label);
        let Some(fewest) = candidates.min_by_key(|ids| ids.len()) else {
            return self.records.values().collect();
        };
        fewest
            .iter()
            .filter_map(|id| self.get(*id))
            .filter(|record| contains(&record.request.labels, labels))
            .collect()
    }

    pub(crate) fn uses_address(&self, address: Ipv4Addr) -> bool {
        self.sockets
            .range((address, 0)..=(address, u16::MAX))
            .next()
            .is_some()
    }

    pub(crate) fn uses_port(&self, address: Ipv4Addr, port: u16) -> bool {
        self.sockets.contains(&(address, port))
    }

    /// Returns an instance whose deletion has ended, and when it ended.
    pub(crate) fn first_deleted(&self, now: Timestamp) -> Option<(Timestamp, u64)> {
        self.deletions.first().copied().filter(|(at, _)| *at <= now)
    }

    /// Returns an instance whose proxy may have to start or stop now. Each change is returned once.
    pub(crate) fn take_proxy_change(&mut self, now: Timestamp) -> Option<u64> {
        if self.next_proxy_change()? > now {
            return None;
        }
        self.proxy_changes.pop_first().map(|(_, id)| id)
    }

    /// The earliest time at which a proxy may have to start or stop.
    pub(crate) fn next_proxy_change(&self) -> Option<Timestamp> {
        self.proxy_changes.first().map(|(at, _)| *at)
    }
}
