//! Everything around the operator in the simulation: Kubernetes, the cloud and the leases, all on
//! one virtual clock. The world also writes the *story*, a log of what happens, which a failing
//! test prints. The *owner* is the person who runs the pool.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use parking_lot::Mutex;
use runtime_kit::Clock;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::cloud::{Cloud, Machine};
use super::history::{self, CLOUD_INIT, LOGIN, Setup};
use super::kubernetes::{Author, Kind, Kubernetes, Object, Write};
use super::process::Process;
use super::promises::{self, Judge};

pub(super) const POOL: &str = "eu";
/// The Proxy that belongs to no pool.
const SINGLE: &str = "alone";
pub(super) const FIRST_CLOUD_INIT: &str = "version 0";

/// Follows tokio's paused time, which jumps ahead whenever all tasks wait.
#[derive(Debug)]
struct VirtualClock(Instant);

impl Clock for VirtualClock {
    fn now(&self) -> Timestamp {
        Timestamp::constant(1_800_000_000, 0) + self.elapsed()
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// A crawler's lease. It ends at `ends`, at the deadline of a drain or of a shrinking pool, or when
/// its machine stops working.
pub(super) struct Lease {
    /// The ID of the machine at the mock cloud.
    pub machine: String,
    pub ends: Duration,
}

pub(super) type SharedWorld = Arc<Mutex<World>>;

pub(super) struct World {
    pub clock: Arc<dyn Clock>,
    pub kubernetes: Kubernetes,
    pub cloud: Cloud,
    pub leases: Vec<Lease>,
    /// Whether the operator runs, and what its watches have yet to deliver.
    pub process: Process,
    /// What the checks of the pool's promises remember.
    pub judge: Judge,
    story: Vec<String>,
}

impl World {
    pub(super) fn new(setup: &Setup) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock(Instant::now()));
        let mut world = Self {
            kubernetes: Kubernetes::new(Arc::clone(&clock)),
            cloud: Cloud::new(setup, Arc::clone(&clock)),
            clock,
            leases: Vec::new(),
            process: Process::default(),
            judge: Judge::default(),
            story: Vec::new(),
        };
        world.add_to_story(format!("The owner creates the pool {POOL}: {}", setup.pool));
        let metadata = json!({"name": CLOUD_INIT, "labels": {names::LABEL_CLOUD_INIT: "true"}});
        world.create(
            Kind::Secret,
            &json!({"metadata": metadata, "data": cloud_init_data(FIRST_CLOUD_INIT)}),
        );
        let metadata =
            json!({"name": LOGIN, "annotations": {names::ANNOTATION_ALLOWED_HOSTS: "*"}});
        world.create(
            Kind::Secret,
            &json!({"metadata": metadata, "data": login_data("first-password")}),
        );
        world.create(
            Kind::Pool,
            &json!({"metadata": {"name": POOL}, "spec": setup.pool}),
        );
        if let Some(policy) = setup.single {
            let mut spec = history::proxy_spec(json!({"generate": true}));
            spec["deletionPolicy"] = json!(policy);
            world.add_to_story(format!(
                "The owner creates the Proxy {SINGLE}, with the deletionPolicy {policy:?}."
            ));
            world.create(
                Kind::Proxy,
                &json!({"metadata": {"name": SINGLE}, "spec": spec}),
            );
        }
        world.publish_writes();
        world
    }

    pub(super) fn create(&mut self, kind: Kind, manifest: &Value) {
        let object = Object::from_value(kind, manifest);
        self.kubernetes.create(Author::Owner, object).unwrap();
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    /// The pool, also while it is being deleted.
    pub(super) fn pool(&self) -> Option<&Arc<ProxyPool>> {
        self.kubernetes.all().find_map(Object::as_pool)
    }

    /// The pool, unless it is being deleted.
    pub(super) fn live_pool(&self) -> Option<Arc<ProxyPool>> {
        let pool = self.pool()?;
        let is_live = pool.metadata.deletion_timestamp.is_none();
        is_live.then(|| Arc::clone(pool))
    }

    pub(super) fn proxies(&self) -> impl Iterator<Item = &Arc<Proxy>> {
        self.kubernetes.all().filter_map(Object::as_proxy)
    }

    pub(super) fn proxy_with_uid(&self, uid: &str) -> Option<&Arc<Proxy>> {
        self.proxies()
            .find(|it| it.metadata.uid.as_deref() == Some(uid))
    }

    /// All members, including those that the pool no longer needs or is deleting.
    pub(super) fn members(&self) -> impl Iterator<Item = &Arc<Proxy>> {
        self.proxies().filter(|it| it.pool().is_some())
    }

    pub(super) fn machine_of(&self, proxy: &Proxy) -> Option<&Machine> {
        self.cloud.machine_of(proxy.metadata.uid.as_deref()?)
    }

    pub(super) fn has_serving_machine(&self, proxy: &Proxy) -> bool {
        self.machine_of(proxy)
            .is_some_and(|it| it.serves(self.now()))
    }

    /// The number of leases that a proxy has now.
    pub(super) fn leases_on(&self, proxy: &Proxy) -> usize {
        let now = self.now();
        let is_overdue = proxy
            .surplus_deadline()
            .is_some_and(|it| it <= self.clock.now())
            || self.judge.has_drain_timed_out(proxy, now);
        let Some(machine) = self
            .machine_of(proxy)
            .filter(|it| it.serves(now) && !is_overdue)
        else {
            return 0;
        };
        self.leases
            .iter()
            .filter(|it| it.machine == machine.key && now < it.ends)
            .count()
    }

    /// The text under a key of one of the owner's Secrets.
    pub(super) fn secret_text(&self, secret: &str, key: &str) -> String {
        let secret = self.kubernetes.get(Kind::Secret, secret).unwrap();
        let data = secret.as_secret().unwrap().data.as_ref().unwrap();
        String::from_utf8(data[key].0.clone()).unwrap()
    }

    /// Passes the new writes on to the checks, the operator's watches and the garbage collector.
    pub(super) fn publish_writes(&mut self) {
        while !self.kubernetes.writes.is_empty() {
            for write in std::mem::take(&mut self.kubernetes.writes) {
                self.add_write_to_story(&write);
                promises::check_write(self, &write);
                if write.author == Author::Operator {
                    self.process.count_write();
                }
                self.process.send_to_watch(write, self.clock.elapsed());
            }
            self.kubernetes.collect_garbage();
        }
    }

    /// Adds a sentence to the story, with the present time.
    pub(super) fn add_to_story(&mut self, sentence: impl AsRef<str>) {
        let now = self.now().as_secs();
        let line = format!("{:3}:{:02}  {}", now / 60, now % 60, sentence.as_ref());
        self.story.push(line);
    }

    /// Adds a write to the story, if it changes something of interest.
    fn add_write_to_story(&mut self, write: &Write) {
        let before = write.before.as_ref();
        let after = write.after.as_ref();
        let sentences = match write.object() {
            Object::Pool(_) => describe_pool(
                before.and_then(Object::as_pool),
                after.and_then(Object::as_pool),
            ),
            Object::Proxy(_) => {
                let sentence = describe_proxy(
                    write.author,
                    before.and_then(Object::as_proxy),
                    after.and_then(Object::as_proxy),
                );
                sentence.into_iter().collect()
            },
            Object::Secret(_) | Object::ConfigMap(_) => Vec::new(),
        };
        for sentence in sentences {
            self.add_to_story(sentence);
        }
    }

    /// The story, and how the objects stand at its end.
    pub(super) fn whole_story(&self) -> String {
        let mut lines = self.story.clone();
        lines.push("\nAt the end:".into());
        if let Some(status) = self.pool().and_then(|it| it.status.as_ref()) {
            for condition in &status.conditions {
                lines.push(format!("  {POOL} has {}", describe_condition(condition)));
            }
        }
        for proxy in self.proxies() {
            let types = [c::READY, c::DRIFTED, c::WITHHELD];
            let conditions: Vec<_> = types
                .into_iter()
                .filter_map(|it| proxy.condition(it))
                .map(describe_condition)
                .collect();
            let zone = proxy.zone().unwrap_or("none");
            lines.push(format!(
                "  {} in zone {zone} has {}",
                proxy.name_any(),
                conditions.join(", and ")
            ));
        }
        lines.join("\n")
    }
}

/// The time at the start of a line of the story.
pub(super) fn time_of_line(line: &str) -> Duration {
    let time = line.split_whitespace().next().unwrap();
    let (minutes, seconds) = time.split_once(':').unwrap();
    Duration::from_mins(minutes.parse().unwrap()) + Duration::from_secs(seconds.parse().unwrap())
}

/// The data of a Secret with a cloud-init. Its first line tells it from other cloud-inits.
pub(super) fn cloud_init_data(first_line: &str) -> Value {
    let values = "{{proxy.usernameBase64}} {{proxy.passwordBase64}} {{proxy.allowedCIDRs}}";
    let text = format!("{first_line}\n{values}\n");
    json!({"cloud-init": ByteString(text.into())})
}

pub(super) fn login_data(password: &str) -> Value {
    json!({"username": ByteString("crawler".into()), "password": ByteString(password.into())})
}

fn describe_condition(condition: &Condition) -> String {
    format!(
        "{}={} ({}: {})",
        condition.type_, condition.status, condition.reason, condition.message
    )
}

fn describe_pool(before: Option<&Arc<ProxyPool>>, after: Option<&Arc<ProxyPool>>) -> Vec<String> {
    let Some(after) = after else {
        return vec!["The pool is gone.".into()];
    };
    let is_new = |now: &&Condition| {
        let earlier = before.and_then(|it| it.condition(&now.type_));
        earlier.is_none_or(|it| it.reason != now.reason)
    };
    let changed = [c::READY, c::PROGRESSING, c::WITHHELD]
        .into_iter()
        .filter_map(|it| after.condition(it))
        .filter(is_new);
    changed
        .map(|it| format!("The pool says {}.", describe_condition(it)))
        .collect()
}

fn describe_proxy(
    author: Author,
    before: Option<&Arc<Proxy>>,
    after: Option<&Arc<Proxy>>,
) -> Option<String> {
    let name = before.or(after)?.name_any();
    let Some(after) = after else {
        return Some(format!("{name} is gone."));
    };
    let Some(before) = before else {
        return Some(format!(
            "The pool creates {name} in zone {}.",
            after.zone()?
        ));
    };
    let is_deleted = before.metadata.deletion_timestamp != after.metadata.deletion_timestamp;
    if is_deleted && author == Author::Operator {
        Some(format!("The pool deletes {name}."))
    } else if before.is_surplus() != after.is_surplus() {
        let how = if after.is_surplus() {
            "no longer needs"
        } else {
            "takes back"
        };
        Some(format!("The pool {how} {name}."))
    } else if promises::is_ready(before) == promises::is_ready(after) || promises::is_deleted(after)
    {
        None
    } else {
        Some(format!("{name} is {}.", after.condition(c::READY)?.reason))
    }
}
