//! The cloud of the simulation. It stands between the operator and the mock cloud, makes creates
//! fail as the present quotas and faults demand, and remembers every machine for the checks.
//!
//! The operator sees two providers, which share one mock cloud. Quotas and failures apply to a
//! [`place`], which is a zone together with a machine type. A machine *serves* while it answers as
//! a proxy.
//!
//! [`Cloud`] has the rules and the [`Machine`]s. [`WatchedProvider`] is what the operator calls: for
//! a create, it asks the cloud for a fault, hands that to the mock cloud, and records the result.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::names;
use crawl_api::proxy::{HealthCheck, WholeHours};
use crawl_api::proxy_secret::ProxySecret;
use futures::FutureExt;
use mock_cloud::client::Client;
use mock_cloud::faults::{FailWith, Fault};
use mock_cloud::model::Labels;
use providers::{
    Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider, Tags,
};
use runtime_kit::{Clock, ErrorClass};

use super::history::{
    BootFault, CreateFault, DEAD_PROBE_URL, DEFAULT_TYPE, DEFAULT_ZONE, FIRST_CLOUD, SECOND_CLOUD,
    Setup, ZONE_OF_SECOND_CLOUD, place, provider_of,
};
use super::promises;
use super::world::SharedWorld;
use crate::health::MonitoredProxy;
use crate::health::imitation::Reaction;

/// The time that a call or its response travels.
const LATENCY: Duration = Duration::from_millis(100);
const HOUR: Duration = Duration::from_hours(1);
/// The time for which a machine still exists after its delete.
const DELETE_TIME: Duration = Duration::from_secs(8);
/// The default of `provisioningTimeoutSeconds`, which all histories keep.
pub(super) const BOOT_TIMEOUT: Duration = Duration::from_mins(10);
/// The word that marks a broken cloud-init. A machine whose cloud-init has it never serves.
pub(super) const BROKEN: &str = "broken";

/// A machine that exists or has existed. All times are those of the world's clock, and
/// `Duration::MAX` means never.
#[derive(Debug)]
pub(super) struct Machine {
    /// The ID at the mock cloud.
    pub key: String,
    pub zone: String,
    pub request: InstanceRequest,
    /// The IP address. It is known once the cloud has shown it to the operator.
    address: Option<String>,
    pub created: Duration,
    serves_from: Duration,
    /// When the cloud has ended it, or when it has broken down.
    pub serves_until: Duration,
    /// Why it has stopped serving, unless it has been started again.
    pub stop_cause: Option<StopCause>,
    /// The times at which it was down, before it was started again.
    pub past_outages: Vec<Range<Duration>>,
    /// It is in an account for which the operator has no credentials at present.
    is_hidden: bool,
    /// When it was deleted. It still exists for [`DELETE_TIME`] after that.
    pub deleted: Duration,
}

impl Machine {
    pub(super) fn proxy_uid(&self) -> &str {
        &self.request.tags[names::TAG_PROXY_UID]
    }

    pub(super) fn proxy_name(&self) -> &str {
        &self.request.tags[names::TAG_NAME]
    }

    pub(super) fn password(&self) -> &str {
        self.request.auth.as_ref().unwrap().reveal()
    }

    pub(super) fn exists(&self, now: Duration) -> bool {
        now < self.deleted.saturating_add(DELETE_TIME)
    }

    pub(super) fn serves(&self, now: Duration) -> bool {
        (self.serves_from..self.serves_until.min(self.deleted)).contains(&now)
    }

    pub(super) fn place(&self) -> &str {
        place_of(&self.request)
    }

    /// Whether it belongs to the pool. Only members ask for a zone.
    pub(super) fn is_of_pool(&self) -> bool {
        self.request.placement.zone.is_some()
    }

    pub(super) fn has_served(&self, now: Duration) -> bool {
        self.serves_from <= now.min(self.deleted)
    }

    /// Whether it is one of those that do not serve, however long the operator waits.
    pub(super) fn fails_to_boot(&self) -> bool {
        self.serves_from.saturating_sub(self.created) > BOOT_TIMEOUT
    }

    /// Whether its cloud bills each hour that has begun. The other cloud bills by the second.
    pub(super) fn is_billed_by_the_hour(&self) -> bool {
        provider_of(&self.zone) == FIRST_CLOUD
    }

    /// The hours that have begun during its life until now.
    pub(super) fn started_hours(&self, now: Duration) -> u64 {
        let life = now.min(self.deleted).saturating_sub(self.created);
        life.as_secs() / HOUR.as_secs() + 1
    }

    /// The end of its present hour.
    pub(super) fn paid_until(&self, now: Duration) -> Duration {
        self.created + Duration::from_hours(self.started_hours(now))
    }

    pub(super) fn has_id(&self, id: &str) -> bool {
        id.rsplit('/').next() == Some(&self.key)
    }
}

/// How one place answers creates, and when it has last refused one.
#[derive(Debug, Default)]
pub(super) struct Zone {
    /// The most machines that the place takes. With 0, it is sold out.
    pub quota: Option<usize>,
    /// The error with which every create fails, if there is one.
    pub failure: Option<FailWith>,
    pub boot_fault: Option<BootFault>,
    pub last_refusal: Option<Duration>,
    pub last_refusal_for_quota: Option<Duration>,
}

/// The machines and the rules of both providers.
pub(super) struct Cloud {
    mock: Arc<mock_cloud::Cloud>,
    client: Client,
    clock: Arc<dyn Clock>,
    boot_time: Duration,
    /// Whether a create without room is accepted at first, and fails only in its operation.
    refuses_late: bool,
    /// All machines that there have been, the oldest first.
    pub machines: Vec<Machine>,
    /// The rules of each [`place`].
    pub zones: BTreeMap<String, Zone>,
    /// The most machines in all zones.
    pub quota: Option<usize>,
    /// What goes wrong with the next creates, in their order.
    pub create_faults: VecDeque<CreateFault>,
    /// When the API of the second cloud answers again.
    pub outage_ends: Option<Duration>,
}

/// Why a machine stops serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopCause {
    /// The cloud stops the machine, and says so.
    Preemption,
    /// The owner stops the machine. It looks like a preempted one, but may be started again.
    Shutdown,
    /// The machine keeps running, and only probes notice the failure.
    Breakdown,
}

/// Completes a call of the mock cloud, which has nothing to wait for.
fn at_once<T>(call: impl Future<Output = Result<T, mock_cloud::client::Error>>) -> T {
    let call = tokio::task::coop::unconstrained(call);
    call.now_or_never().unwrap().unwrap()
}

impl Cloud {
    pub(super) fn new(setup: &Setup, clock: Arc<dyn Clock>) -> Self {
        let config = mock_cloud::Config {
            provision_delay: Some(setup.boot_time),
            delete_delay: Some(DELETE_TIME),
            first_address: Some(Ipv4Addr::new(127, 16, 0, 1)),
            ..mock_cloud::Config::default()
        };
        let mock = mock_cloud::Cloud::without_sockets(config, Arc::clone(&clock)).unwrap();
        Self {
            client: Client::in_process(Arc::clone(&mock)),
            mock,
            clock,
            boot_time: setup.boot_time,
            refuses_late: setup.refuses_late,
            machines: Vec::new(),
            zones: BTreeMap::new(),
            quota: None,
            create_faults: VecDeque::new(),
            outage_ends: None,
        }
    }

    pub(super) fn existing(&self) -> impl Iterator<Item = &Machine> {
        let now = self.clock.elapsed();
        self.machines.iter().filter(move |it| it.exists(now))
    }

    pub(super) fn machine_of(&self, proxy_uid: &str) -> Option<&Machine> {
        self.existing().find(|it| it.proxy_uid() == proxy_uid)
    }

    pub(super) fn count_in(&self, place: &str) -> usize {
        self.existing()
            .filter(|it| place_of(&it.request) == place)
            .count()
    }

    pub(super) fn zone_mut(&mut self, place: &str) -> &mut Zone {
        self.zones.entry(place.to_owned()).or_default()
    }

    pub(super) fn last_refusal(&self, place: &str) -> Option<Duration> {
        self.zones.get(place)?.last_refusal
    }

    pub(super) fn boot_fault(&self, place: &str) -> Option<BootFault> {
        self.zones.get(place)?.boot_fault
    }

    fn is_down(&self, provider: &str) -> bool {
        let now = self.clock.elapsed();
        provider == SECOND_CLOUD && self.outage_ends.is_some_and(|end| now < end)
    }

    /// Why the cloud would refuse one more machine in this place.
    pub(super) fn refusal(&self, place: &str) -> Option<FailWith> {
        let rules = self.zones.get(place);
        let quota = rules.and_then(|it| it.quota);
        if self.is_down(provider_of(place)) {
            Some(FailWith::Transient)
        } else if let Some(failure) = rules.and_then(|it| it.failure) {
            Some(failure)
        } else if quota == Some(0) {
            Some(FailWith::Stockout)
        } else if quota.is_some_and(|quota| self.count_in(place) >= quota) {
            Some(FailWith::Quota)
        } else {
            let is_full = self
                .quota
                .is_some_and(|quota| self.existing().count() >= quota);
            is_full.then_some(FailWith::Quota)
        }
    }

    /// Ends the service of a Proxy's machine. Returns whether it had one that served.
    pub(super) fn stop(&mut self, proxy_uid: &str, cause: StopCause) -> bool {
        let now = self.clock.elapsed();
        let Some(machine) = self
            .machines
            .iter_mut()
            .find(|it| it.proxy_uid() == proxy_uid && it.serves(now))
        else {
            return false;
        };
        machine.serves_until = now;
        machine.stop_cause = Some(cause);
        if cause == StopCause::Preemption {
            at_once(self.client.preempt(&machine.zone, &machine.key));
        }
        true
    }

    /// Lets the machines serve again that were shut down or have broken down. Returns their keys.
    pub(super) fn start_all(&mut self) -> Vec<String> {
        let now = self.clock.elapsed();
        let mut started = Vec::new();
        for machine in &mut self.machines {
            let can_start = matches!(
                machine.stop_cause,
                Some(StopCause::Shutdown | StopCause::Breakdown)
            );
            if can_start && machine.deleted == Duration::MAX {
                machine.past_outages.push(machine.serves_until..now);
                machine.serves_until = Duration::MAX;
                machine.stop_cause = None;
                started.push(machine.key.clone());
            }
        }
        started
    }

    /// Hides the machines that the operator sees, and shows the others.
    pub(super) fn switch_account(&mut self) {
        for machine in &mut self.machines {
            machine.is_hidden = !machine.is_hidden;
        }
    }

    /// An instance of the mock cloud as the operator sees it, because the mock knows neither other
    /// accounts nor machines that start again.
    fn show(&self, mut instance: Instance) -> Option<Instance> {
        let Some(machine) = self.machines.iter().find(|it| it.has_id(&instance.id)) else {
            return Some(instance);
        };
        if machine.stop_cause == Some(StopCause::Shutdown) && machine.deleted == Duration::MAX {
            instance.state = InstanceState::Stopped;
            instance.ip = None;
        }
        (!machine.is_hidden).then_some(instance)
    }

    /// How the machine at a proxy's address answers a probe.
    pub(super) fn probe(&self, proxy: &MonitoredProxy) -> Reaction {
        let now = self.clock.elapsed();
        let listens = |it: &&Machine| {
            it.serves(now)
                && it.address.as_ref() == Some(&proxy.endpoint.host)
                && it.request.port == proxy.endpoint.port
        };
        let login = proxy.credentials.clone().map(ProxySecret::Password);
        match self.machines.iter().find(listens) {
            None => Reaction::IsDown,
            Some(machine) if machine.request.auth != login => Reaction::RefusesLogin,
            Some(_) if proxy.health_check.expect.is_some() => {
                Reaction::HasOtherExit(proxy.endpoint.host.parse().unwrap())
            },
            Some(_) if is_spoilt(&proxy.health_check) => Reaction::CannotReachTarget,
            Some(_) => Reaction::Serves,
        }
    }

    /// Decides how a create fails, if it does, and records a refusal. A repeated create never
    /// fails. A refusal, a broken cloud-init and a place's boot fault come first, and leave `create_faults` to later creates.
    ///
    /// A machine that is bought for a spoilt health check never serves, so that the checks know of
    /// its failed boot.
    fn choose_fault(&mut self, request: &InstanceRequest, has_spoilt_check: bool) -> Option<Fault> {
        let place = place_of(request);
        if self.existing().any(|it| it.request.name == request.name) {
            return None;
        }
        if let Some(with) = self.refusal(place) {
            let now = self.clock.elapsed();
            self.zone_mut(place).last_refusal = Some(now);
            if matches!(with, FailWith::Quota) {
                self.zone_mut(place).last_refusal_for_quota = Some(now);
            }
            let is_late = self.refuses_late && matches!(with, FailWith::Stockout | FailWith::Quota);
            return Some(if is_late {
                Fault::FailOperation { with }
            } else {
                Fault::Fail { with }
            });
        }
        if request
            .cloud_init
            .as_ref()
            .is_some_and(|it| it.contains(BROKEN))
        {
            let console =
                "cloud-init[1]: util.py[WARNING]: Running module scripts-user failed".into();
            return Some(Fault::FailBootstrap { console });
        }
        if self.boot_fault(place).is_some() || has_spoilt_check {
            let console = String::new();
            return Some(Fault::FailBootstrap { console });
        }
        let create_fault = self.create_faults.pop_front()?;
        match create_fault {
            CreateFault::LostReply => Some(Fault::LostReply),
            CreateFault::Hang => Some(Fault::Hang),
            CreateFault::SlowBoot(time) => Some(Fault::SlowBoot {
                delay_milliseconds: time.as_secs() * 1000,
            }),
            CreateFault::NeverServes => Some(Fault::FailBootstrap {
                console: String::new(),
            }),
            CreateFault::OldAddress => Some(Fault::GiveAddress {
                ip: self.free_address()?,
            }),
        }
    }

    /// The last address that has become free.
    fn free_address(&self) -> Option<Ipv4Addr> {
        let free = self.machines.iter().rev().find(|old| {
            old.address.is_some() && self.existing().all(|it| it.address != old.address)
        })?;
        free.address.as_ref()?.parse().ok()
    }

    /// Records the machine that a create has made. Returns whether there is one.
    fn record_create(&mut self, request: &InstanceRequest, fault: Option<&Fault>) -> bool {
        let now = self.clock.elapsed();
        let uid = request.tags[names::TAG_PROXY_UID].clone();
        let labels = Labels::from([(names::TAG_PROXY_UID.to_owned(), uid)]);
        let newest = self.mock.created_instances(&labels).pop();
        let Some(new) = newest.filter(|new| self.machines.iter().all(|it| it.key != new.id)) else {
            return false;
        };
        let boot_time = match fault {
            Some(Fault::SlowBoot { delay_milliseconds }) => {
                Duration::from_millis(*delay_milliseconds)
            },
            Some(Fault::FailBootstrap { .. }) => Duration::MAX,
            _ => self.boot_time,
        };
        let mut machine = Machine {
            key: new.id,
            zone: new.zone,
            request: request.clone(),
            address: None,
            created: now,
            serves_from: now.saturating_add(boot_time),
            serves_until: Duration::MAX,
            stop_cause: None,
            past_outages: Vec::new(),
            is_hidden: false,
            deleted: Duration::MAX,
        };
        match self.boot_fault(place_of(request)) {
            Some(BootFault::Stops) => {
                machine.serves_until = now;
                at_once(self.client.preempt(&machine.zone, &machine.key));
            },
            Some(BootFault::Vanishes) => {
                machine.serves_until = now;
                machine.deleted = now;
                at_once(self.client.delete(&machine.zone, &machine.key));
            },
            Some(BootFault::NeverServes) | None => {},
        }
        self.machines.push(machine);
        true
    }

    /// Records the addresses of the instances that the cloud has shown to the operator.
    fn record_addresses<'a>(&mut self, shown: impl IntoIterator<Item = &'a Instance>) {
        for instance in shown.into_iter().filter(|it| it.ip.is_some()) {
            if let Some(machine) = self
                .machines
                .iter_mut()
                .rev()
                .find(|it| it.has_id(&instance.id))
            {
                machine.address.clone_from(&instance.ip);
            }
        }
    }
}

/// Whether no machine passes this health check.
pub(super) fn is_spoilt(check: &HealthCheck) -> bool {
    check.expect.is_some() || check.probe_url == DEAD_PROBE_URL
}

fn place_of(request: &InstanceRequest) -> &str {
    let zone = request.placement.zone.as_deref().unwrap_or(DEFAULT_ZONE);
    place(zone, request.placement.machine_type.as_deref())
}

/// One of the operator's two providers. It passes calls on to the shared mock cloud, injects faults,
/// and reports creates and deletes to the checks. It lists only the machines in its own zones.
pub(super) struct WatchedProvider {
    name: &'static str,
    world: SharedWorld,
    mock: Arc<dyn Provider>,
}

impl WatchedProvider {
    pub(super) fn new(name: &'static str, world: &SharedWorld) -> Self {
        Self {
            name,
            mock: providers::mock::with_client(world.lock().cloud.client.clone()),
            world: Arc::clone(world),
        }
    }

    /// Lets a call arrive, and fails it during an outage.
    async fn arrive(&self) -> Result<(), Error> {
        wait_for_latency().await;
        let cloud = &mut self.world.lock().cloud;
        if !cloud.is_down(self.name) {
            return Ok(());
        }
        // Only the second cloud has outages. A failed call of any kind counts as a refusal there.
        cloud.zone_mut(ZONE_OF_SECOND_CLOUD).last_refusal = Some(cloud.clock.elapsed());
        Err(Error::new(ErrorClass::Transient, "the API is down"))
    }
}

async fn wait_for_latency() {
    tokio::time::sleep(LATENCY).await;
}

#[async_trait]
impl Provider for WatchedProvider {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        self.arrive().await?;
        let fault = {
            let mut world = self.world.lock();
            let proxy = world.proxy_with_uid(&request.tags[names::TAG_PROXY_UID]);
            let has_spoilt_check = proxy.is_some_and(|it| is_spoilt(&it.spec.health_check));
            let cloud = &mut world.cloud;
            let fault = cloud.choose_fault(request, has_spoilt_check);
            if let Some(fault) = fault.clone() {
                at_once(cloud.client.add_create_faults(1, fault));
            }
            fault
        };
        // This call must not yield, or another create could take the fault that was just added.
        let created = tokio::task::coop::unconstrained(self.mock.create(request)).await;
        {
            let mut world = self.world.lock();
            let name = &request.tags[names::TAG_NAME];
            let how = fault
                .as_ref()
                .map(|it| format!(" ({it:?})"))
                .unwrap_or_default();
            world.add_to_story(format!(
                "The operator orders a machine for {name} in zone {}{how}.",
                place_of(request)
            ));
            let has_new_machine = world.cloud.record_create(request, fault.as_ref());
            if has_new_machine {
                promises::check_new_machine(&mut world);
            }
            world
                .cloud
                .record_addresses(created.iter().map(|it| &it.instance));
            world.process.count_write();
        }
        wait_for_latency().await;
        created
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        self.arrive().await?;
        let found = self.mock.get(id).await?;
        let cloud = &mut self.world.lock().cloud;
        let found = found.and_then(|it| cloud.show(it));
        cloud.record_addresses(&found);
        Ok(found)
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        self.arrive().await?;
        {
            let mut world = self.world.lock();
            let index = world
                .cloud
                .machines
                .iter()
                .position(|it| it.has_id(id) && it.deleted == Duration::MAX);
            if let Some(index) = index {
                let name = world.cloud.machines[index].proxy_name().to_owned();
                world.add_to_story(format!("The operator deletes the machine of {name}."));
                // The check has to see the machine as it was before the delete.
                promises::check_machine_deletion(&mut world, index);
                world.cloud.machines[index].deleted = world.now();
                world.process.count_write();
            }
        }
        let deleted = tokio::task::coop::unconstrained(self.mock.delete(id)).await;
        wait_for_latency().await;
        deleted
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        self.arrive().await?;
        let mut listing = self.mock.list_all_zones(tags).await?;
        let is_own = |it: &Instance| provider_of(&it.zone) == self.name;
        let cloud = &mut self.world.lock().cloud;
        let own = listing.instances.into_iter().filter(is_own);
        listing.instances = own.filter_map(|it| cloud.show(it)).collect();
        cloud.record_addresses(&listing.instances);
        Ok(listing)
    }

    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        self.mock.operation_error(operation).await
    }

    async fn console(&self, id: &str) -> Result<Option<String>, Error> {
        self.mock.console(id).await
    }

    fn default_machine_type(&self) -> Option<&str> {
        Some(DEFAULT_TYPE)
    }

    fn whole_hours(&self, _machine_type: Option<&str>) -> Option<WholeHours> {
        (self.name == FIRST_CLOUD).then_some(WholeHours::Every)
    }

    async fn check(&self) -> Result<(), Error> {
        self.mock.check().await
    }
}
