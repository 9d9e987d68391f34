//! The instances of the fake EC2. Their state is computed from stored times when it is read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::ApiError;
use super::wire::{items, text};
use crate::faults::{ActiveScript, OperationError, Script, Settings};
use crate::now::Now;

#[derive(Clone, Debug)]
pub(super) struct Instance {
    pub(super) id: String,
    pub(super) region: String,
    pub(super) zone: String,
    pub(super) request: Value,
    /// Its public address. It is `None` if it has none, or has given it back.
    pub(super) address: Option<String>,
    pub(super) is_stopped: bool,
    launched: Now,
    shutdown: Option<Shutdown>,
    /// The error with which it is terminated before it runs, although its launch was accepted.
    pub(super) failure: Option<OperationError>,
}

/// When and why an instance began to shut down.
#[derive(Clone, Debug)]
struct Shutdown {
    began: Now,
    /// EC2's code, such as `Client.UserInitiatedShutdown`.
    reason: String,
}

/// The result of a launch.
pub(super) struct Launched {
    pub(super) instance: Instance,
    /// False if the request repeats an earlier one, whose instance this is.
    pub(super) is_new: bool,
}

impl Instance {
    pub(super) fn tags(&self) -> BTreeMap<String, String> {
        items(&self.request["TagSpecification"])
            .iter()
            .filter(|each| each["ResourceType"] == "instance")
            .flat_map(|each| items(&each["Tag"]))
            .map(|tag| (text(&tag["Key"]).into(), text(&tag["Value"]).into()))
            .collect()
    }

    /// Returns the code and the name of its state.
    pub(super) fn state(&self, settings: &Settings, now: Now) -> (u8, &'static str) {
        let is_booted = self.launched.elapsed + settings.boot() <= now.elapsed;
        match &self.shutdown {
            Some(shutdown) if now.elapsed < shutdown.began.elapsed + settings.stop() => {
                (32, "shutting-down")
            },
            Some(_) => (48, "terminated"),
            None if self.is_stopped => (80, "stopped"),
            None if !is_booted => (0, "pending"),
            None if self.failure.is_some() => (48, "terminated"),
            None => (16, "running"),
        }
    }

    fn is_terminated(&self, settings: &Settings, now: Now) -> bool {
        let (_, name) = self.state(settings, now);
        name == "terminated"
    }

    /// Whether reads show the instance yet. Like EC2, the fake shows a new instance only after a
    /// delay.
    pub(super) fn is_visible(&self, settings: &Settings, now: Now) -> bool {
        self.launched.elapsed + settings.reads_lag() <= now.elapsed
    }

    /// Begins to shut down. Returns false if it has begun before.
    pub(super) fn begin_shutdown(&mut self, reason: &str, now: Now) -> bool {
        if self.shutdown.is_some() {
            return false;
        }
        self.shutdown = Some(Shutdown {
            began: now,
            reason: reason.into(),
        });
        true
    }

    /// The instance as the API shows it.
    pub(super) fn show(&self, settings: &Settings, now: Now) -> Value {
        let (code, name) = self.state(settings, now);
        let reason = match (&self.failure, &self.shutdown) {
            (Some(failure), _) if name == "terminated" => {
                json!({"code": failure.code, "message": failure.message})
            },
            (_, Some(shutdown)) => json!({"code": shutdown.reason, "message": shutdown.reason}),
            (_, None) => Value::Null,
        };
        let address = if name == "running" {
            self.address.as_ref()
        } else {
            None
        };
        let tags: Vec<_> = self
            .tags()
            .into_iter()
            .map(|(key, value)| json!({"key": key, "value": value}))
            .collect();
        json!({
            "instanceId": self.id,
            "imageId": self.request["ImageId"],
            "instanceState": {"code": code, "name": name},
            "stateReason": reason,
            "instanceType": self.request["InstanceType"],
            "launchTime": format!("{:.3}", self.launched.wall),
            "placement": {"availabilityZone": self.zone},
            "privateIpAddress": "172.31.0.5",
            "ipAddress": address,
            "clientToken": self.request["ClientToken"],
            "tagSet": tags,
        })
    }

    /// The instance as `/fake/created` shows it.
    pub(super) fn record(&self) -> Value {
        let mut labels = self.tags();
        let name = labels.remove("Name");
        let deleted = self.shutdown.as_ref().map(|shutdown| shutdown.began.wall);
        json!({
            "id": self.id, "name": name, "zone": self.zone, "labels": labels,
            "created": self.launched.wall, "deleted": deleted,
            "request": self.request,
        })
    }
}

#[derive(Debug)]
pub(super) struct State {
    /// The settings and the injected faults that the test has asked for.
    pub(super) setup: ActiveScript,
    /// The oldest comes first. Terminated instances stay until a test removes them.
    pub(super) instances: Vec<Instance>,
    /// The instances that EC2 no longer knows.
    pub(super) forgotten: BTreeSet<String>,
    /// The actions that the policy does not allow.
    pub(super) denied: Vec<String>,
    /// The pod's token for which credentials are issued, and for how many seconds.
    pub(super) trusted: Option<(String, u64)>,
    /// The times at which the temporary credentials expire. The index is their number.
    pub(super) sessions: Vec<Timestamp>,
}

impl State {
    pub(super) fn new(script: Script) -> Self {
        Self {
            setup: ActiveScript::new(script),
            instances: Vec::new(),
            forgotten: BTreeSet::new(),
            denied: Vec::new(),
            trusted: None,
            sessions: Vec::new(),
        }
    }

    pub(super) fn instance(&mut self, id: &str) -> Option<&mut Instance> {
        self.instances.iter_mut().find(|each| each.id == id)
    }

    /// The instances that reads show in a region.
    pub(super) fn visible(&self, region: &str, now: Now) -> Vec<Value> {
        let settings = &self.setup.settings;
        let visible = self.instances.iter().filter(|each| {
            each.region == region
                && each.is_visible(settings, now)
                && !self.forgotten.contains(&each.id)
        });
        visible.map(|each| each.show(settings, now)).collect()
    }

    /// Launches an instance. A repeated request with the same client
    /// token in the same zone gets the earlier instance.
    pub(super) fn launch(
        &mut self,
        region: &str,
        zone: &str,
        request: &Value,
        failure: Option<OperationError>,
        now: Now,
    ) -> Result<Launched, ApiError> {
        if let Some(earlier) = self.find_by_client_token(zone, &request["ClientToken"]) {
            let token_error =
                |code| ApiError::new(400, code, "The client token has been used before.");
            if earlier.request != *request {
                return Err(token_error("IdempotentParameterMismatch"));
            }
            if earlier.is_terminated(&self.setup.settings, now) {
                return Err(token_error("IdempotentInstanceTerminated"));
            }
            return Ok(Launched {
                instance: earlier.clone(),
                is_new: false,
            });
        }
        let settings = &mut self.setup.settings;
        // The addresses of terminated instances can be used again.
        for instance in &mut self.instances {
            if instance.is_terminated(settings, now) {
                settings.addresses.extend(instance.address.take());
            }
        }
        let number = self.instances.len();
        // Each network of 256 addresses gives out those that end in 1 to 250.
        let fresh = || format!("127.8.{}.{}", number / 250, number % 250 + 1);
        let is_public = request["NetworkInterface"][0]["AssociatePublicIpAddress"] == "true";
        let address = if is_public {
            Some(settings.addresses.pop().unwrap_or_else(fresh))
        } else {
            None
        };
        let instance = Instance {
            id: format!("i-{:017x}", 0xabc_0000 + number),
            region: region.into(),
            zone: zone.into(),
            request: request.clone(),
            address,
            is_stopped: false,
            launched: now,
            shutdown: None,
            failure,
        };
        self.instances.push(instance.clone());
        Ok(Launched {
            instance,
            is_new: true,
        })
    }

    /// Finds the instance that an earlier request with this token has launched in the zone.
    fn find_by_client_token(&self, zone: &str, token: &Value) -> Option<&Instance> {
        if token.is_null() {
            return None;
        }
        self.instances
            .iter()
            .find(|each| each.zone == zone && each.request["ClientToken"] == *token)
    }

    /// Issues temporary credentials for a pod's token, and returns their number and their end.
    pub(super) fn open_session(&mut self, token: &str, now: Now) -> Option<(usize, Timestamp)> {
        let (_, seconds) = self
            .trusted
            .as_ref()
            .filter(|(trusted_token, _)| trusted_token == token)?;
        let expires = now.wall + Duration::from_secs(*seconds);
        self.sessions.push(expires);
        Some((self.sessions.len() - 1, expires))
    }
}
