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
    /// When it began to shut down, and the code of the reason.
    ended: Option<(Now, String)>,
    /// The error with which it is terminated before it runs, although its launch was accepted.
    pub(super) failure: Option<OperationError>,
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
        match &self.ended {
            Some((at, _)) if now.elapsed < at.elapsed + settings.stop() => (32, "shutting-down"),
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
    pub(super) fn end(&mut self, reason: &str, now: Now) -> bool {
        let is_first = self.ended.is_none();
        self.ended.get_or_insert_with(|| (now, reason.into()));
        is_first
    }

    /// The instance as the API shows it.
    pub(super) fn show(&self, settings: &Settings, now: Now) -> Value {
        let (code, name) = self.state(settings, now);
        let reason = match (&self.failure, &self.ended) {
            (Some(failure), _) if name == "terminated" => Some((&*failure.code, &*failure.message)),
            (_, Some((_, code))) => Some((&**code, &**code)),
            (_, None) => None,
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
            "stateReason": reason.map(|(code, message)| json!({"code": code, "message": message})),
            "instanceType": self.request["InstanceType"],
            "launchTime": format!("{:.3}", self.launched.wall),
            "placement": {"availabilityZone": self.zone},
            "privateIpAddress": "172.31.0.5",
            "ipAddress": self.address.as_ref().filter(|_| name == "running"),
            "clientToken": self.request["ClientToken"],
            "tagSet": tags,
        })
    }

    /// The instance as `/fake/created` shows it.
    pub(super) fn record(&self) -> Value {
        let mut labels = self.tags();
        json!({
            "id": self.id, "name": labels.remove("Name"), "zone": self.zone, "labels": labels,
            "created": self.launched.wall, "deleted": self.ended.as_ref().map(|(at, _)| at.wall),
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

    /// Launches an instance, and returns it and whether it is new. A repeated request with the same client
    /// token in the same zone gets the earlier instance.
    pub(super) fn launch(
        &mut self,
        (region, zone): (&str, &str),
        request: &Value,
        failure: Option<OperationError>,
        now: Now,
    ) -> Result<(Instance, bool), ApiError> {
        let settings = &mut self.setup.settings;
        let token = &request["ClientToken"];
        let has_token =
            |each: &&Instance| each.zone == zone && each.request["ClientToken"] == *token;
        if !token.is_null()
            && let Some(earlier) = self.instances.iter().find(has_token)
        {
            let code = if earlier.request != *request {
                "IdempotentParameterMismatch"
            } else if earlier.is_terminated(settings, now) {
                "IdempotentInstanceTerminated"
            } else {
                return Ok((earlier.clone(), false));
            };
            return Err(ApiError::new(
                400,
                code,
                "The client token has been used before.",
            ));
        }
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
            ended: None,
            failure,
        };
        self.instances.push(instance.clone());
        Ok((instance, true))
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
