//! Carries out the events of a simulated *history*, such as an edit of the pool or a failure of the
//! cloud. The *owner* is the person who runs the pool.
//!
//! Each event returns a sentence for the *story*, which is the log that a failing test prints. It
//! returns `None` instead if it cannot happen at this moment, because its pool, member or placement
//! does not exist, or because it would be unfair to the operator. It has then changed nothing.
//!
//! A *place* is a zone with a machine type. The simulated cloud and the story call it a zone too.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{DeletionPolicy, Proxy};
use k8s_openapi::ByteString;
use kube::ResourceExt;
use kube::api::Preconditions;
use serde_json::{Value, json};

use super::cloud::{BROKEN, StopCause, is_spoilt};
use super::history::{
    self, BootFault, CLOUD_INIT, COPY_OF_CLOUD_INIT, CheckFault, DEAD_PROBE_URL, DEFAULT_ZONE,
    Edit, Event, LOGIN, PLACES, PROBE_URL, Pick, Selection, placement, price_text,
};
use super::kubernetes::{Author, Kind, Object, Part, Propagation};
use super::promises;
use super::world::{FIRST_CLOUD_INIT, Lease, POOL, World, cloud_init_data, login_data};

/// The price per hour of a placement that the owner adds.
const ADDED_PLACEMENT_CENTS: u64 = 2;

/// Lets an event happen, unless it cannot, and shows its effects to the operator and the checks.
pub(super) fn apply(world: &mut World, event: Event) {
    let sentence = carry_out(world, event);
    if let Some(sentence) = sentence {
        world.add_to_story(sentence);
        world.publish_writes();
        promises::record_event(world);
    }
}

fn carry_out(world: &mut World, event: Event) -> Option<String> {
    let now = world.now();
    Some(match event {
        Event::Edit(edit) => {
            let deed = edit_pool(world, edit)?;
            format!("The owner {deed}.")
        },
        Event::ChangeCloudInit { works } => {
            let word = if works { "good" } else { BROKEN };
            let data = cloud_init_data(&format!("{word} version {}", now.as_secs()));
            write_cloud_init(world, &data);
            world.judge.last_new_secret = Some(now);
            format!("The owner writes a {word} cloud-init into the Secret.")
        },
        Event::RestoreCloudInit => {
            write_cloud_init(world, &cloud_init_data(FIRST_CLOUD_INIT));
            world.judge.last_new_secret = Some(now);
            "The owner writes the first cloud-init into the Secret.".into()
        },
        Event::ReformatCloudInit => reformat_cloud_init(world),
        Event::ChangePassword => {
            let data = login_data(&format!("password-{}", now.as_secs()));
            patch(world, Kind::Secret, LOGIN, &json!({"data": data}));
            world.judge.last_new_secret = Some(now);
            format!("The owner changes the password in the Secret {LOGIN}.")
        },
        Event::Pause(pick) => {
            let name = pick_member(world, pick)?.name_any();
            patch_proxy_spec(world, &name, &json!({"paused": true}));
            format!("The owner pauses {name}.")
        },
        Event::UnpauseAll => {
            let paused = world.proxies().filter(|it| it.spec.paused);
            for name in paused.map(|it| it.name_any()).collect::<Vec<_>>() {
                patch_proxy_spec(world, &name, &json!({"paused": false}));
            }
            "The owner unpauses all members.".into()
        },
        Event::Drain(pick) => {
            let name = drain(world, pick)?;
            format!("The owner drains {name}.")
        },
        Event::UndrainAll => undrain_all(world),
        Event::Maintain(pick, cause) => {
            let name = stop_machine(world, pick, cause)?;
            patch_proxy_spec(world, &name, &json!({"drain": true}));
            format!("The owner drains {name}, and takes its machine down ({cause:?}).")
        },
        Event::SpoilCheck(pick, fault) => spoil_check(world, pick, fault)?,
        Event::RepairChecks => repair_checks(world)?,
        Event::Retire(pick) => {
            let replicas = world.live_pool()?.replicas();
            let name = drain(world, pick)?;
            let scaled = edit_pool(world, Edit::Scale((replicas - 1).max(0)))?;
            format!("The owner drains {name}, and {scaled}.")
        },
        Event::Delete(pick, policy, propagation) => delete_proxy(world, pick, policy, propagation)?,
        Event::Put(pick) => put_proxy(world, pick)?,
        Event::DeletePool(propagation) => {
            world.live_pool()?;
            if !world.members().all(|it| may_be_deleted(world, it)) {
                return None;
            }
            delete(world, Kind::Pool, POOL, propagation);
            format!("The owner deletes the pool ({propagation:?}).")
        },
        Event::ZoneQuota(place, more) => {
            let quota = world.cloud.count_in(place) + more;
            world.cloud.zone_mut(place).quota = Some(quota);
            format!("Zone {place} gets a quota of {quota} machines.")
        },
        Event::AccountQuota(more) => {
            let quota = world.cloud.existing().count() + more;
            world.cloud.quota = Some(quota);
            format!("The account gets a quota of {quota} machines.")
        },
        Event::SellOut(place) => {
            world.cloud.zone_mut(place).quota = Some(0);
            format!("Zone {place} sells out.")
        },
        Event::Fail(place, with) => {
            world.cloud.zone_mut(place).failure = Some(with);
            format!("Every create in zone {place} fails from now on ({with:?}).")
        },
        Event::Restock => {
            world.cloud.quota = None;
            for zone in world.cloud.zones.values_mut() {
                zone.quota = None;
                zone.failure = None;
            }
            "The cloud has room everywhere.".into()
        },
        Event::SpoilBoots(place, fault) => spoil_boots(world, place, fault),
        Event::RepairBoots => {
            for zone in world.cloud.zones.values_mut() {
                zone.boot_fault = None;
            }
            "New machines work everywhere.".into()
        },
        Event::Resume => resume(world),
        Event::Outage(time) => {
            world.cloud.outage_ends = Some(now + time);
            format!("The API of the second cloud is down for {time:?}.")
        },
        Event::Preempt(pick) => {
            let name = stop_machine(world, pick, StopCause::Preemption)?;
            format!("The cloud preempts the machine of {name}.")
        },
        Event::Break(pick) => {
            let name = stop_machine(world, pick, StopCause::Breakdown)?;
            format!("The machine of {name} stops serving.")
        },
        Event::StopAll => {
            let uids: Vec<_> = world.proxies().filter_map(|it| it.uid()).collect();
            for uid in uids {
                world.cloud.stop(&uid, StopCause::Shutdown);
            }
            "A schedule stops all machines that serve.".into()
        },
        Event::StartAll => start_all(world)?,
        Event::SwitchAccount => {
            world.cloud.switch_account();
            "The operator gets the credentials of the other account.".into()
        },
        Event::NextCreate(create_fault) => {
            world.cloud.create_faults.push_back(create_fault);
            format!("The next create will have the fault {create_fault:?}.")
        },
        Event::Lease(pick, time) => lease_proxy(world, pick, time)?,
        Event::Lag(kind, lag) => {
            world.process.start_lag(kind, lag, now);
            format!("The watch of the kind {kind:?} lags by {lag:?}.")
        },
        Event::Kill {
            after_writes,
            down_for,
        } => {
            world.process.plan_kill(after_writes, down_for);
            format!("The operator will be killed after {after_writes} writes.")
        },
    })
}

/// Writes this data into each Secret that has the cloud-init.
fn write_cloud_init(world: &mut World, data: &Value) {
    for name in [CLOUD_INIT, COPY_OF_CLOUD_INIT] {
        if world.kubernetes.get(Kind::Secret, name).is_ok() {
            patch(world, Kind::Secret, name, &json!({"data": data}));
        }
    }
}

fn reformat_cloud_init(world: &mut World) -> String {
    let text = world.secret_text(CLOUD_INIT, "cloud-init");
    let lines: Vec<_> = text.trim_end().lines().collect();
    let text = if text.contains('\r') {
        lines.join("\n")
    } else {
        lines.join("\r\n") + "\r\n\r\n"
    };
    write_cloud_init(world, &json!({"cloud-init": ByteString(text.into())}));
    "The owner's editor changes the line ends of the cloud-init.".into()
}

/// The name of the Secret with the cloud-init that the pool does not use. It is created if need be.
fn other_cloud_init(world: &mut World, pool: &ProxyPool) -> &'static str {
    if world
        .kubernetes
        .get(Kind::Secret, COPY_OF_CLOUD_INIT)
        .is_err()
    {
        let mut copy = json!(world.kubernetes.get(Kind::Secret, CLOUD_INIT).unwrap());
        copy["metadata"]["name"] = COPY_OF_CLOUD_INIT.into();
        world.create(Kind::Secret, &copy);
    }
    if json!(pool.spec.template.spec.cloud_init)["secretRef"]["name"] == CLOUD_INIT {
        COPY_OF_CLOUD_INIT
    } else {
        CLOUD_INIT
    }
}

fn start_all(world: &mut World) -> Option<String> {
    let started = world.cloud.start_all();
    // Their leases have ended with the outage.
    world.leases.retain(|it| !started.contains(&it.machine));
    (!started.is_empty()).then(|| "The machines that were down work again.".into())
}

fn undrain_all(world: &mut World) -> String {
    let drained = world.proxies().filter(|it| it.spec.drain);
    for proxy in drained.cloned().collect::<Vec<_>>() {
        // The leases that the drain has ended do not come back.
        if world.leases_on(&proxy) == 0 {
            let key = world.machine_of(&proxy).map(|it| it.key.clone());
            world.leases.retain(|it| Some(&it.machine) != key.as_ref());
        }
        patch_proxy_spec(world, &proxy.name_any(), &json!({"drain": false}));
    }
    "The owner ends all drains.".into()
}

fn spoil_check(world: &mut World, pick: Pick, fault: CheckFault) -> Option<String> {
    let working = world
        .proxies()
        .filter(|it| it.is_healthy() && world.has_serving_machine(it));
    let name = pick_among(working, pick)?.name_any();
    let check = match fault {
        CheckFault::WrongExitIp => json!({"expect": {"exitIP": "192.0.2.1"}}),
        CheckFault::DeadUrl => json!({"probeUrl": DEAD_PROBE_URL}),
    };
    patch_proxy_spec(world, &name, &json!({"healthCheck": check}));
    Some(format!("The owner gives {name} the check {check}."))
}

fn repair_checks(world: &mut World) -> Option<String> {
    let spoilt = world
        .proxies()
        .filter(|it| is_spoilt(&it.spec.health_check));
    let names: Vec<_> = spoilt.map(|it| it.name_any()).collect();
    let check = json!({"expect": null, "probeUrl": PROBE_URL});
    for name in &names {
        patch_proxy_spec(world, name, &json!({"healthCheck": check}));
    }
    (!names.is_empty()).then(|| "The owner corrects all health checks.".into())
}

fn spoil_boots(world: &mut World, place: Option<&str>, fault: BootFault) -> String {
    for known in PLACES.into_iter().chain([DEFAULT_ZONE]) {
        if place.is_none_or(|place| place == known) {
            world.cloud.zone_mut(known).boot_fault = Some(fault);
        }
    }
    let place = place.map_or_else(|| "every zone".into(), |place| format!("zone {place}"));
    format!("Each new machine in {place} has the fault {fault:?}.")
}

/// Sets the annotation that `kubectl px resume` sets, on the pool and on the Proxy without one.
fn resume(world: &mut World) -> String {
    let change =
        json!({"metadata": {"annotations": {names::ANNOTATION_RESUME: world.clock.now()}}});
    if world.pool().is_some() {
        patch(world, Kind::Pool, POOL, &change);
    }
    let single = world.proxies().find(|it| it.pool().is_none());
    if let Some(name) = single.map(|it| it.name_any()) {
        patch(world, Kind::Proxy, &name, &change);
    }
    world.judge.last_resume = world.now();
    "The owner runs kubectl px resume.".into()
}

fn lease_proxy(world: &mut World, pick: Pick, time: Duration) -> Option<String> {
    let leasable = world.proxies().filter(|it| it.accepts_leases().is_ok());
    let proxy = pick_among(leasable, pick)?;
    let machine = world.machine_of(&proxy)?.key.clone();
    let ends = world.now() + time;
    world.leases.push(Lease { machine, ends });
    Some(format!(
        "A crawler leases {} for {time:?}.",
        proxy.name_any()
    ))
}

/// Changes the pool's spec, and returns what the owner does, in words. Every edit is a merge patch,
/// except `CancelRequests`, which is a PUT.
fn edit_pool(world: &mut World, edit: Edit) -> Option<String> {
    let pool = world.live_pool()?;
    let spec = &pool.spec;
    let mut placements = spec.placements.clone();
    let index_of = |place| {
        spec.placements.iter().position(|it| {
            history::place(it.zone.as_deref().unwrap(), it.machine_type.as_deref()) == place
        })
    };
    let change = match edit {
        Edit::Scale(replicas) => json!({"replicas": replicas}),
        Edit::RemoveReplicas => json!({"replicas": null}),
        Edit::SwapNetworks => {
            let mut networks = spec.template.spec.auth.as_ref()?.allowed_cidrs.clone();
            networks.reverse();
            json!({"template": {"spec": {"auth": {"allowedCIDRs": networks}}}})
        },
        Edit::SwapSecret => {
            let name = other_cloud_init(world, &pool);
            json!({"template": {"spec": {"cloudInit": {"secretRef": {"name": name}}}}})
        },
        Edit::NextPort => json!({"template": {"spec": {"port": spec.template.spec.port + 1}}}),
        Edit::Relabel => {
            json!({"template": {"metadata": {"labels": {"changed": world.now().as_secs().to_string()}}}})
        },
        Edit::TogglePlacement(place) => {
            if let Some(index) = index_of(place) {
                placements.remove(index);
            } else {
                let mut added = placement(place, ADDED_PLACEMENT_CENTS);
                added["spot"] = placements[0].spot.into();
                placements.push(serde_json::from_value(added).unwrap());
            }
            // The pool keeps its last placement.
            if placements.is_empty() {
                return None;
            }
            json!({"placements": placements})
        },
        Edit::TogglePause(place) => {
            let toggled = &mut placements[index_of(place)?];
            toggled.paused = !toggled.paused;
            json!({"placements": placements})
        },
        Edit::Price(place, cents) => {
            placements[index_of(place)?].price_per_hour = Some(price_text(cents));
            json!({"placements": placements})
        },
        Edit::LimitReplicas(more) => {
            json!({"limits": {"replicas": (pool.replicas() + more).max(0)}})
        },
        Edit::LimitPrice(more) => {
            let cost = *promises::cost(world, &pool, world.members()).end();
            json!({"limits": {"pricePerHour": price_text(cost.saturating_add_signed(more))}})
        },
        Edit::LimitCreates(creates) => json!({"limits": {"createsPerHour": creates}}),
        Edit::RemoveLimits => json!({"limits": null}),
        Edit::Request(selection) => {
            let request = replace_request(world, &pool, selection)?;
            // The checks keep the request as it was written, with any mistyped field.
            world.judge.requests.push(request.clone());
            let mut requests = json!(spec.replace_requests);
            requests.as_array_mut()?.push(request);
            json!({"replaceRequests": requests})
        },
        Edit::CancelRequests => {
            let mut manifest = json!({"metadata": {"name": POOL}, "spec": spec});
            manifest["spec"]["replaceRequests"] = json!([]);
            put(world, Kind::Pool, &manifest);
            return Some("writes the pool with PUT, and without requests".into());
        },
    };
    patch(world, Kind::Pool, POOL, &json!({"spec": change}));
    Some(format!("sets {change}"))
}

/// A new entry for `replaceRequests`. The pool's generation makes its token unique.
fn replace_request(world: &World, pool: &ProxyPool, selection: Selection) -> Option<Value> {
    let mut request = match selection {
        Selection::All => json!({}),
        Selection::Zone(zone) => json!({"zone": zone}),
        Selection::Member(pick) => json!({"proxies": [pick_member(world, pick)?.name_any()]}),
        Selection::Mistyped(pick) => json!({"proxy": pick_member(world, pick)?.name_any()}),
    };
    request["token"] = format!("request-{}", pool.metadata.generation?).into();
    Some(request)
}

/// Sets `spec.drain` of a member, and returns its name.
fn drain(world: &mut World, pick: Pick) -> Option<String> {
    let name = pick_member(world, pick)?.name_any();
    patch_proxy_spec(world, &name, &json!({"drain": true}));
    Some(name)
}

/// Stops the machine of a member, and returns the member's name.
fn stop_machine(world: &mut World, pick: Pick, cause: StopCause) -> Option<String> {
    let member = pick_member(world, pick)?;
    let is_stopped = world.cloud.stop(&member.uid()?, cause);
    is_stopped.then(|| member.name_any())
}

/// Deletes a Proxy. A member first gets this deletion policy, and a Proxy without a pool keeps its
/// own.
fn delete_proxy(
    world: &mut World,
    pick: Pick,
    policy: DeletionPolicy,
    propagation: Propagation,
) -> Option<String> {
    let proxy = pick_among(world.proxies(), pick).filter(|it| may_be_deleted(world, it))?;
    let name = proxy.name_any();
    let policy = proxy.pool().map_or(proxy.spec.deletion_policy, |_| policy);
    patch_proxy_spec(world, &name, &json!({"deletionPolicy": policy}));
    delete(world, Kind::Proxy, &name, propagation);
    Some(format!(
        "The owner deletes {name} ({policy:?}, {propagation:?})."
    ))
}

/// Whether a history may delete this Proxy now. It may not just after a PUT has removed the
/// finalizer, because no operator could save the machine then.
fn may_be_deleted(world: &World, proxy: &Proxy) -> bool {
    !proxy.finalizers().is_empty() || world.judge.has_had_time_since_put(proxy)
}

/// Replaces a Proxy with a manifest that lacks the operator's finalizer and annotations.
fn put_proxy(world: &mut World, pick: Pick) -> Option<String> {
    let proxy = pick_among(world.proxies(), pick)?;
    let mut metadata = proxy.metadata.clone();
    metadata.finalizers = None;
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.remove(names::ANNOTATION_SPEC_HASH);
    annotations.remove(names::ANNOTATION_ORIGINAL_UID);
    put(
        world,
        Kind::Proxy,
        &json!({"metadata": metadata, "spec": proxy.spec}),
    );
    world.judge.record_put(&proxy);
    Some(format!("The owner writes {} with PUT.", proxy.name_any()))
}

fn pick_member(world: &World, pick: Pick) -> Option<Arc<Proxy>> {
    pick_among(world.members(), pick)
}

/// Chooses one of the proxies that are not being deleted, or `None` if there is none.
fn pick_among<'a>(
    proxies: impl Iterator<Item = &'a Arc<Proxy>>,
    Pick(number): Pick,
) -> Option<Arc<Proxy>> {
    let live: Vec<_> = proxies.filter(|it| !promises::is_deleted(it)).collect();
    let index = number.checked_rem(live.len())?;
    Some(Arc::clone(live[index]))
}

fn patch_proxy_spec(world: &mut World, name: &str, spec: &Value) {
    patch(world, Kind::Proxy, name, &json!({"spec": spec}));
}

fn patch(world: &mut World, kind: Kind, name: &str, patch: &Value) {
    world
        .kubernetes
        .patch(Author::Owner, kind, name, patch)
        .unwrap();
}

fn put(world: &mut World, kind: Kind, manifest: &Value) {
    let object = Object::from_value(kind, manifest);
    world
        .kubernetes
        .update(Author::Owner, object, Part::AllButStatus)
        .unwrap();
}

fn delete(world: &mut World, kind: Kind, name: &str, propagation: Propagation) {
    let always = Preconditions::default();
    world
        .kubernetes
        .delete(Author::Owner, (kind, name), &always, propagation)
        .unwrap();
}
