//! The servers and actions of the fake Hetzner Cloud. Their state is computed from stored times
//! when it is read.
//!
//! A server whose `disappears_at` has passed stays stored until `update` removes it, and the other
//! methods still find it. So each call of the API begins with `update`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::limit::Limit;
use crate::faults::{ActiveScript, OperationError, Script};
use crate::now::Now;

/// Permissions of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Access {
    Read,
    ReadWrite,
}

/// A task of the cloud for a server, such as its start, from which a client reads its progress.
#[derive(Clone, Debug)]
pub(super) struct Action {
    pub(super) id: u64,
    pub(super) command: &'static str,
    pub(super) server: u64,
    pub(super) started: Timestamp,
    /// The moment on the monotonic clock at which it is done.
    pub(super) ends: Duration,
    pub(super) failure: Option<OperationError>,
}

#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) location: String,
    /// The request.
    pub(super) body: Value,
    pub(super) created: Timestamp,
    /// `None` if the request disabled IPv4.
    pub(super) ipv4: Option<String>,
    /// The moment on the monotonic clock at which its create was accepted.
    accepted: Duration,
    /// The time from which it is no longer found: after a delete, or after a create that fails.
    disappears_at: Option<Duration>,
    is_being_deleted: bool,
    is_switched_off: bool,
}

/// A server whose create has just been accepted, with its two actions.
pub(super) struct NewServer {
    pub(super) server: Server,
    pub(super) create_action: Action,
    pub(super) start_action: Action,
}

/// A server that exists or has been deleted.
#[derive(Clone, Debug, serde::Serialize)]
pub(super) struct CreatedServer {
    created: Timestamp,
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) location: String,
    pub(super) labels: Value,
    pub(super) request: Value,
}

#[derive(Debug)]
pub(super) struct State {
    /// The settings and the injected faults that the test has asked for.
    pub(super) setup: ActiveScript,
    pub(super) limit: Limit,
    /// The accepted tokens. `None`: all.
    pub(super) tokens: Option<BTreeMap<String, Access>>,
    /// The oldest comes first.
    servers: BTreeMap<u64, Server>,
    actions: Vec<Action>,
    last_id: u64,
    /// All servers whose create has not failed, including the deleted ones.
    created_servers: Vec<CreatedServer>,
}

impl State {
    pub(super) fn new(script: Script) -> Self {
        Self {
            setup: ActiveScript::new(script),
            limit: Limit::default(),
            tokens: None,
            servers: BTreeMap::new(),
            actions: Vec::new(),
            last_id: 40_000_000,
            created_servers: Vec::new(),
        }
    }

    pub(super) fn created_servers(&self) -> &[CreatedServer] {
        &self.created_servers
    }

    fn next_id(&mut self) -> u64 {
        // Like real IDs, these are not consecutive.
        self.last_id += 79;
        self.last_id
    }

    /// Removes deleted servers and makes their addresses available.
    pub(super) fn update(&mut self, now: Now) {
        let is_deleted = |server: &Server| server.disappears_at.is_some_and(|at| at <= now.elapsed);
        let deleted = self.servers.values().filter(|server| is_deleted(server));
        let free: Vec<_> = deleted.filter_map(|server| server.ipv4.clone()).collect();
        self.setup.settings.addresses.extend(free);
        self.servers.retain(|_, server| !is_deleted(server));
    }

    pub(super) fn server(&self, id: u64) -> Option<&Server> {
        self.servers.get(&id)
    }

    /// Finds the server with this name, which is unique in a project.
    pub(super) fn named(&self, name: &str) -> Option<&Server> {
        self.servers.values().find(|server| server.name == name)
    }

    fn named_mut(&mut self, name: &str) -> Option<&mut Server> {
        self.servers.values_mut().find(|server| server.name == name)
    }

    /// Whether reads show the server yet. A new one appears only after `reads_lag`.
    pub(super) fn is_visible(&self, server: &Server, now: Now) -> bool {
        server.accepted + self.setup.settings.reads_lag() <= now.elapsed
    }

    /// Returns the status that the API shows. Between "initializing" and "starting", a server is "off", because
    /// one action creates it and another one starts it.
    pub(super) fn status(&self, server: &Server, now: Now) -> &'static str {
        let boot = self.setup.settings.boot();
        let age = now.elapsed.saturating_sub(server.accepted);
        if server.is_being_deleted {
            "deleting"
        } else if server.is_switched_off {
            "off"
        } else if age < boot / 3 {
            "initializing"
        } else if age < boot * 2 / 3 {
            "off"
        } else if age < boot {
            "starting"
        } else {
            "running"
        }
    }

    /// Returns the servers that a list shows, the oldest first.
    pub(super) fn visible(&self, now: Now) -> Vec<&Server> {
        self.servers
            .values()
            .filter(|server| self.is_visible(server, now))
            .collect()
    }

    pub(super) fn action(&self, id: u64) -> Option<&Action> {
        self.actions.iter().find(|action| action.id == id)
    }

    pub(super) fn actions_of(&self, server: u64) -> Vec<&Action> {
        self.actions
            .iter()
            .filter(|action| action.server == server)
            .collect()
    }

    /// Creates a server. With a failure, its actions fail, and the server disappears.
    pub(super) fn create(
        &mut self,
        location: &str,
        body: Value,
        failure: Option<OperationError>,
        now: Now,
    ) -> NewServer {
        let id = self.next_id();
        let flag = |at: &str| body.pointer(at).and_then(Value::as_bool);
        let wants_ipv4 = flag("/public_net/enable_ipv4").unwrap_or(true);
        let number = self.created_servers.len();
        // Each network of 256 addresses gives out those that end in 1 to 250.
        let fresh = || format!("127.8.{}.{}", number / 250, number % 250 + 1);
        let ipv4 = if wants_ipv4 {
            Some(self.setup.settings.addresses.pop().unwrap_or_else(fresh))
        } else {
            None
        };
        let boot = self.setup.settings.boot();
        let failed = failure.is_some();
        let server = Server {
            id,
            name: text(&body, "name"),
            location: location.into(),
            created: now.wall,
            ipv4,
            accepted: now.elapsed,
            disappears_at: failed.then(|| now.elapsed + boot),
            is_being_deleted: false,
            is_switched_off: false,
            body: body.clone(),
        };
        if !failed {
            self.created_servers.push(CreatedServer {
                created: now.wall,
                id,
                name: server.name.clone(),
                location: location.into(),
                labels: body
                    .get("labels")
                    .cloned()
                    .unwrap_or_else(|| Map::new().into()),
                request: body,
            });
        }
        self.servers.insert(id, server.clone());
        // The creation takes the first third of the boot, as in `status`. A failure shows only at
        // the end of the boot, when the server disappears.
        let creation_time = if failed { boot } else { boot / 3 };
        let create_action =
            self.add_action("create_server", id, creation_time, failure.clone(), now);
        let start_action = self.add_action("start_server", id, boot, failure, now);
        NewServer {
            server,
            create_action,
            start_action,
        }
    }

    /// Begins to delete a server, and returns it with the action. Returns `None` for an unknown ID.
    pub(super) fn delete(&mut self, id: u64, now: Now) -> Option<(Server, Action)> {
        let stop = self.setup.settings.stop();
        let server = self.servers.get_mut(&id)?;
        server.is_being_deleted = true;
        server.disappears_at = Some(now.elapsed + stop);
        let server = server.clone();
        Some((
            server,
            self.add_action("delete_server", id, stop, None, now),
        ))
    }

    /// Switches a server off, as a user can in the console. Returns `None` if there is no such server.
    pub(super) fn switch_off(&mut self, name: &str) -> Option<()> {
        self.named_mut(name)?.is_switched_off = true;
        Some(())
    }

    /// Deletes a server at once, as a user can in the console. Returns `None` if there is no such server.
    pub(super) fn remove(&mut self, name: &str, now: Now) -> Option<()> {
        self.named_mut(name)?.disappears_at = Some(now.elapsed);
        Some(())
    }

    pub(super) fn set_address(&mut self, id: u64, address: String) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.ipv4 = Some(address);
        }
    }

    /// Starts an action, and returns it.
    fn add_action(
        &mut self,
        command: &'static str,
        server: u64,
        takes: Duration,
        failure: Option<OperationError>,
        now: Now,
    ) -> Action {
        let action = Action {
            id: self.next_id(),
            command,
            server,
            started: now.wall,
            ends: now.elapsed + takes,
            failure,
        };
        self.actions.push(action.clone());
        action
    }
}

/// Returns the text in a field, which is empty if there is no such field.
pub(super) fn text(body: &Value, field: &str) -> String {
    let text = body.get(field).and_then(Value::as_str);
    text.unwrap_or_default().to_owned()
}
