//! The droplets and tags of the fake DigitalOcean. The status of a droplet is computed from stored times when it is
//! read. The state also holds the team and its rate limit.
//!
//! A droplet ends in two steps. A delete, or a create that fails, sets its `disappears_at`. Once that
//! moment has passed, `update` sets `is_gone`. The other methods look only at this flag, so each call
//! of the API begins with `update`. A droplet that is gone stays stored, for its action and for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::answers::ApiError;
use super::limit::{Limit, Usage};
use super::team::Team;
use super::{items, text};
use crate::faults::{ActiveScript, Script};
use crate::now::Now;

/// The keys of the values in the tag `crawl-instance`, which the operator gives to each droplet.
const INSTANCE_KEYS: [&str; 6] = [
    "cluster",
    "proxy-uid",
    "attempt",
    "spec-hash",
    "namespace",
    "name",
];

#[derive(Clone, Debug)]
pub(super) struct Droplet {
    pub(super) id: u64,
    pub(super) request: Value,
    pub(super) created: Now,
    pub(super) address: String,
    /// The tags of its request, without those that were deleted since.
    tags: Vec<String>,
    /// Whether a test has asked that its creation fails. The droplet then disappears instead of
    /// starting.
    fails: bool,
    is_off: bool,
    /// When its deletion was requested.
    deleted: Option<Timestamp>,
    /// The moment on the monotonic clock from which it no longer exists.
    disappears_at: Option<Duration>,
    /// Whether `update` has seen that moment pass, and has given its address back.
    is_gone: bool,
}

impl Droplet {
    pub(super) fn name(&self) -> &str {
        text(&self.request, "name")
    }

    pub(super) fn region(&self) -> &str {
        text(&self.request, "region")
    }

    /// The ID of the *action*, the background task that creates the droplet. The offset only keeps
    /// it apart from the IDs of droplets.
    pub(super) fn action(&self) -> u64 {
        self.id + 2_000_000_000
    }

    /// Its tags as keys and values, so that tests can read all fakes in the same way.
    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = BTreeMap::new();
        for tag in requested_tags(&self.request) {
            let (key, value) = tag.split_once(':').unwrap_or((tag, ""));
            if key == "crawl-instance" {
                let keys = INSTANCE_KEYS.map(|key| format!("crawl-{key}"));
                labels.extend(keys.into_iter().zip(value.split(':').map(str::to_owned)));
            } else {
                labels.insert(key.to_owned(), value.to_owned());
            }
        }
        labels
    }
}

fn requested_tags(request: &Value) -> impl Iterator<Item = &str> {
    items(request, "tags").iter().filter_map(Value::as_str)
}

#[derive(Debug)]
pub(super) struct State {
    /// The settings and the injected faults that the test has asked for.
    pub(super) setup: ActiveScript,
    pub(super) team: Team,
    /// A tag exists until it is deleted, even if no droplet has it.
    pub(super) tags: BTreeSet<String>,
    limit: Limit,
    /// All droplets that ever existed. The oldest comes first.
    droplets: BTreeMap<u64, Droplet>,
}

impl State {
    pub(super) fn new(script: Script) -> Self {
        Self {
            setup: ActiveScript::new(script),
            team: Team::default(),
            tags: BTreeSet::new(),
            limit: Limit::default(),
            droplets: BTreeMap::new(),
        }
    }

    /// Counts a request against the rate limit. For a team without a limit, the count starts anew
    /// each time, so the limit is never reached.
    pub(super) fn count_request(&mut self, now: Now) -> Usage {
        if !self.team.rate_limited {
            self.limit = Limit::default();
        }
        self.limit.take(now)
    }

    /// Marks the droplets that have disappeared as gone, and makes their addresses available.
    pub(super) fn update(&mut self, now: Now) {
        for droplet in self.droplets.values_mut() {
            if !droplet.is_gone && droplet.disappears_at.is_some_and(|at| at <= now.elapsed) {
                droplet.is_gone = true;
                self.setup.settings.addresses.push(droplet.address.clone());
            }
        }
    }

    pub(super) fn droplet(&self, id: u64) -> Option<&Droplet> {
        self.droplets.get(&id).filter(|droplet| !droplet.is_gone)
    }

    /// Returns the droplets that reads show.
    pub(super) fn visible(&self, now: Now) -> impl Iterator<Item = &Droplet> {
        let lag = self.setup.settings.reads_lag();
        self.droplets
            .values()
            .filter(move |droplet| !droplet.is_gone && droplet.created.elapsed + lag <= now.elapsed)
    }

    /// Returns the status that the API shows. No status shows that a droplet is being deleted.
    pub(super) fn status(&self, droplet: &Droplet, now: Now) -> &'static str {
        if droplet.fails || now.elapsed < droplet.created.elapsed + self.setup.settings.boot() {
            "new"
        } else if droplet.is_off {
            "off"
        } else {
            "active"
        }
    }

    /// Returns the tags that a droplet has now. It gets them only some time after its creation.
    pub(super) fn tags_of(&self, droplet: &Droplet, now: Now) -> Vec<String> {
        let lag = Duration::from_millis(self.team.tags_lag_milliseconds);
        if now.elapsed < droplet.created.elapsed + lag {
            return Vec::new();
        }
        droplet.tags.clone()
    }

    pub(super) fn has_tag(&self, droplet: &Droplet, tag: &str, now: Now) -> bool {
        self.tags_of(droplet, now).iter().any(|each| each == tag)
    }

    /// Returns the action that creates a droplet, as the API shows it. One that has failed gives no reason.
    pub(super) fn action(&self, id: u64, now: Now) -> Option<Value> {
        let droplet = self
            .droplets
            .values()
            .find(|droplet| droplet.action() == id)?;
        // Only a droplet whose creation fails can be gone while it is still new.
        let status = match (self.status(droplet, now), droplet.is_gone) {
            ("new", false) => "in-progress",
            ("new", true) => "errored",
            (_, _) => "completed",
        };
        Some(json!({
            "id": id, "status": status, "type": "create", "resource_type": "droplet", "resource_id": droplet.id,
            "started_at": droplet.created.wall.to_string(), "region_slug": droplet.region(),
        }))
    }

    /// Creates a droplet, and those of its tags that do not exist. Names need not be unique.
    pub(super) fn create(
        &mut self,
        request: Value,
        fails: bool,
        now: Now,
    ) -> Result<Droplet, ApiError> {
        let existing = self
            .droplets
            .values()
            .filter(|droplet| !droplet.is_gone)
            .count();
        if self
            .team
            .droplet_limit
            .is_some_and(|limit| existing >= limit)
        {
            let message = "creating this/these droplet(s) will exceed your droplet limit";
            return Err(ApiError::unprocessable(message));
        }
        let number = self.droplets.len();
        // Each network of 256 addresses gives out those that end in 1 to 250.
        let fresh = || format!("127.9.{}.{}", number / 250, number % 250 + 1);
        let last_id = self.droplets.keys().next_back();
        let droplet = Droplet {
            // Like real IDs, these are large and not consecutive.
            id: last_id.map_or(500_000_000, |id| id + 79),
            created: now,
            address: self.setup.settings.addresses.pop().unwrap_or_else(fresh),
            tags: requested_tags(&request).map(str::to_owned).collect(),
            request,
            fails,
            is_off: false,
            deleted: None,
            disappears_at: fails.then(|| now.elapsed + self.setup.settings.boot()),
            is_gone: false,
        };
        self.tags.extend(droplet.tags.clone());
        self.droplets.insert(droplet.id, droplet.clone());
        Ok(droplet)
    }

    /// Begins to delete a droplet and returns it, or returns `None` if its deletion has begun before.
    pub(super) fn delete(&mut self, id: u64, now: Now) -> Result<Option<Droplet>, ApiError> {
        let droplet = self.droplet(id).ok_or_else(ApiError::not_found)?;
        if self.status(droplet, now) == "new" {
            return Err(ApiError::unprocessable(
                "Droplet already has a pending event.",
            ));
        }
        let Some(droplet) = self
            .droplets
            .get_mut(&id)
            .filter(|droplet| droplet.deleted.is_none())
        else {
            return Ok(None);
        };
        droplet.deleted = Some(now.wall);
        droplet.disappears_at = Some(now.elapsed + self.setup.settings.stop());
        Ok(Some(droplet.clone()))
    }

    /// Deletes a tag, and removes it from all droplets.
    pub(super) fn delete_tag(&mut self, name: &str) -> Result<(), ApiError> {
        self.tags.take(name).ok_or_else(ApiError::not_found)?;
        for droplet in self.droplets.values_mut() {
            droplet.tags.retain(|tag| tag != name);
        }
        Ok(())
    }

    /// Switches a droplet off. Returns `None` if there is no such droplet.
    pub(super) fn switch_off(&mut self, id: u64) -> Option<()> {
        self.droplets.get_mut(&id)?.is_off = true;
        Some(())
    }

    pub(super) fn set_address(&mut self, id: u64, address: String) {
        if let Some(droplet) = self.droplets.get_mut(&id) {
            droplet.address = address;
        }
    }

    /// Describes all droplets that ever existed, except those whose action fails.
    pub(super) fn created(&self) -> Value {
        let show = |droplet: &Droplet| {
            json!({
                "id": droplet.id,
                "name": droplet.name(),
                "zone": droplet.region(),
                "labels": droplet.labels(),
                "created": droplet.created.wall.to_string(),
                "deleted": droplet.deleted.map(|at| at.to_string()),
                "request": droplet.request,
            })
        };
        self.droplets
            .values()
            .filter(|droplet| !droplet.fails)
            .map(show)
            .collect()
    }
}
