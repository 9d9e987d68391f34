//! Builds the dashboard's row for each proxy: its health, its machine, its slots, its cooldowns, and
//! how each site treats its exit.
//!
//! Crawlers may read ProxyEndpoints and not Proxies, and some users the other way round. Either
//! object is enough for a row.

use std::collections::{BTreeMap, HashMap};

use crawl_api::conditions as c;
use crawl_api::cooldown::{CooldownReason, ProxyCooldown, exits_covering};
use crawl_api::lease::denial::Reason;
use crawl_api::names::LABEL_POOL;
use crawl_api::proxy::{Phase, Proxy};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::proxy_metrics::{ProxyMetrics, RequestTotals};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use super::key;
use crate::doctor::next_proxy_step;
use crate::finding::{Remedy, Scope};
use crate::top::{OTHER_SITES, success_percent};

/// Stands for the site of a cooldown without a target. No host has this name.
pub(super) const ALL_SITES: &str = "(all sites)";

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ProxyRow {
    namespace: String,
    name: String,
    #[serde(skip)]
    uid: String,
    pool: Option<String>,
    #[serde(rename = "exitIP")]
    exit_ip: Option<String>,
    /// Where clients connect.
    address: Option<String>,
    /// The state that the page shows. It is the phase, unless that is Ready or unknown and the
    /// proxy accepts no leases. Then it is the reason for that.
    pub(super) state: String,
    /// From the Proxy.
    health: Option<Health>,
    /// From the Proxy, if it is Managed.
    machine: Option<Machine>,
    /// When the Proxy was created.
    created: Option<Timestamp>,
    /// From the ProxyEndpoint.
    slots: Option<Slots>,
    /// How each site treats the exit, by the name of the site. Only the cooldowns are sent with the
    /// row, because a proxy may have reports for hundreds of sites.
    #[serde(rename = "cooldowns", serialize_with = "serialize_cooldowns")]
    pub(super) sites: BTreeMap<String, Cell>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Health {
    #[serde(skip)]
    phase: Phase,
    /// The condition that explains the phase.
    condition: Option<Explanation>,
    /// What happens next, unless the proxy simply works.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<Remedy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_time: Option<Timestamp>,
    country: Option<String>,
    latency_milliseconds: Option<i64>,
}

/// What the page shows of a condition.
#[derive(Debug, Serialize)]
struct Explanation {
    #[serde(rename = "type")]
    type_: String,
    reason: String,
    message: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Machine {
    provider: String,
    /// The zone of the instance, or the requested zone while there is no instance.
    zone: Option<String>,
    /// `None` stands for the provider's default.
    #[serde(rename = "type")]
    type_: Option<String>,
    spot: bool,
}

#[derive(Debug, Serialize)]
struct Slots {
    active: i32,
    max: i32,
    /// Why no leases are granted.
    refusal: Option<String>,
}

/// How one site treats one exit. It is a cell in the page's grid of exits.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cell {
    #[serde(flatten)]
    totals: RequestTotals,
    /// The percentage of requests that succeeded.
    success: Option<i64>,
    /// The name of the last block page.
    block: Option<String>,
    /// The status of the last refusal.
    refusal_status: Option<i32>,
    /// The cooldown that ends last. One for all namespaces takes precedence over one for a single
    /// namespace.
    #[serde(skip)]
    pub(super) cooldown: Option<Cooldown>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Cooldown {
    reason: CooldownReason,
    until: Timestamp,
    /// Set if it applies only to the leases of this other namespace.
    only_for: Option<String>,
}

pub(super) fn rows(snapshot: &Snapshot) -> Vec<ProxyRow> {
    let mut rows: BTreeMap<_, ProxyRow> = BTreeMap::new();
    for endpoint in &snapshot.endpoints.objects {
        rows.entry(key(endpoint))
            .or_default()
            .fill_from_endpoint(endpoint);
    }
    // Where both objects tell the same thing, the Proxy comes second and wins.
    for proxy in &snapshot.proxies.objects {
        rows.entry(key(proxy)).or_default().fill_from_proxy(proxy);
    }
    for metrics in &snapshot.metrics.objects {
        if let Some(row) = rows.get_mut(&key(metrics)) {
            row.add_reports(metrics);
        }
    }

    let cooldowns = cooldowns_by_exit(snapshot);
    let mut finished = Vec::new();
    for ((namespace, name), mut row) in rows {
        row.namespace = namespace;
        row.name = name;
        row.state = row.compute_state();
        for exit in row.cooldown_keys() {
            for cooldown in cooldowns.get(&exit).into_iter().flatten() {
                row.add_cooldown(cooldown);
            }
        }
        finished.push(row);
    }
    finished
}

/// Indexes the cooldowns that have not ended by their exit IP or /64, or else by the UID of their
/// proxy.
fn cooldowns_by_exit(snapshot: &Snapshot) -> HashMap<String, Vec<&ProxyCooldown>> {
    let mut by_exit: HashMap<_, Vec<_>> = HashMap::new();
    for cooldown in &snapshot.cooldowns.objects {
        let spec = &cooldown.spec;
        if spec.until.0 <= snapshot.now {
            continue;
        }
        if let Some(exit) = spec.exit().or_else(|| spec.proxy_uid.clone()) {
            by_exit.entry(exit).or_default().push(cooldown);
        }
    }
    by_exit
}

impl ProxyRow {
    pub(super) fn group(&self) -> Scope {
        Scope::group_of(&self.namespace, self.pool.as_deref())
    }

    /// The proxy as a tile in the grid of exits of a site. Of a cooldown for that site and one for
    /// all sites, it has the one that ends later.
    pub(super) fn exit(&self, site: &str) -> Value {
        let cells = [ALL_SITES, site].map(|site| self.sites.get(site));
        let cooldowns = cells.iter().flatten().flat_map(|cell| &cell.cooldown);
        json!({
            "namespace": self.namespace,
            "name": self.name,
            "pool": self.pool,
            "exitIP": self.exit_ip,
            "address": self.address.as_ref().filter(|_| self.exit_ip.is_none()),
            "state": self.state,
            "reports": self.sites.get(site),
            "cooldown": cooldowns.max_by_key(|cooldown| cooldown.until),
        })
    }

    fn fill_from_endpoint(&mut self, endpoint: &ProxyEndpoint) {
        let status = endpoint.status.clone().unwrap_or_default();
        self.uid.clone_from(&endpoint.spec.proxy_uid);
        self.pool = endpoint.labels().get(LABEL_POOL).cloned();
        self.exit_ip = status.exit_ip;
        self.address = status.url;
        self.slots = Some(Slots {
            active: status.active,
            max: status.max,
            refusal: status.reason,
        });
    }

    fn fill_from_proxy(&mut self, proxy: &Proxy) {
        self.uid = proxy.uid().unwrap_or_default();
        self.pool = proxy.pool().map(|pool| pool.name.clone());
        self.exit_ip = proxy.exit_ip().map(str::to_owned);
        let address = proxy.endpoint().or(proxy.spec.endpoint.as_ref());
        self.address = address.map(ToString::to_string);
        self.health = Some(health(proxy));
        self.machine = machine(proxy);
        self.created = proxy.creation_timestamp().map(|time| time.0);
    }

    /// Adds what crawlers have reported to the cell of each site.
    fn add_reports(&mut self, metrics: &ProxyMetrics) {
        let Some(status) = &metrics.status else {
            return;
        };
        for site in &status.sites {
            let name = site.target.as_deref().unwrap_or(OTHER_SITES);
            let cell = self.sites.entry(name.to_owned()).or_default();
            cell.totals.add(site.requests);
            cell.success = success_percent(cell.totals);
            cell.block.clone_from(&site.block);
            cell.refusal_status = site.refusal_status;
        }
    }

    /// The keys under which [`cooldowns_by_exit`] has the cooldowns of this proxy.
    fn cooldown_keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        if let Some(exit_ip) = &self.exit_ip {
            keys.extend(exits_covering(exit_ip));
        }
        keys.push(self.uid.clone());
        keys
    }

    fn compute_state(&self) -> String {
        let phase = self.health.as_ref().map(|health| health.phase);
        let refusal = self
            .slots
            .as_ref()
            .and_then(|slots| slots.refusal.as_deref());
        let state = match phase {
            Some(Phase::Ready) | None => refusal.unwrap_or(Phase::Ready.as_str()),
            Some(Phase::Cordoned) if refusal == Some(Reason::Surplus.name()) => {
                Reason::Surplus.name()
            },
            Some(phase) => phase.as_str(),
        };
        state.to_owned()
    }

    /// Puts a cooldown into the cell of its site, unless the cell has one that takes precedence.
    fn add_cooldown(&mut self, cooldown: &ProxyCooldown) {
        let status = cooldown.status.clone().unwrap_or_default();
        let only_for = cooldown.namespace().filter(|own| *own != self.namespace);
        // A shared cooldown covers only the proxies of its own namespace, and this proxy is in
        // another one.
        if only_for.is_some() && status.shared {
            return;
        }
        let domain = cooldown.spec.domain();
        let site = domain.as_deref().unwrap_or(ALL_SITES);
        let cell = self.sites.entry(site.to_owned()).or_default();
        let candidate = Cooldown {
            reason: status.reason,
            until: cooldown.spec.until.0,
            only_for,
        };
        // A cooldown for all namespaces wins, and otherwise the one that ends later.
        let precedence = |cooldown: &Cooldown| (cooldown.only_for.is_none(), cooldown.until);
        if cell
            .cooldown
            .as_ref()
            .is_none_or(|shown| precedence(shown) < precedence(&candidate))
        {
            cell.cooldown = Some(candidate);
        }
    }
}

/// Writes the cooldown of each site that has one.
fn serialize_cooldowns<S: serde::Serializer>(
    sites: &BTreeMap<String, Cell>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let cooldowns = sites
        .iter()
        .filter_map(|(site, cell)| Some((site, cell.cooldown.as_ref()?)));
    serializer.collect_map(cooldowns)
}

fn machine(proxy: &Proxy) -> Option<Machine> {
    let provider = proxy.spec.provider.clone()?;
    Some(Machine {
        provider,
        zone: proxy.zone().map(str::to_owned),
        type_: proxy.machine_type().map(str::to_owned),
        spot: proxy.spec.placement.as_ref().is_some_and(|it| it.spot),
    })
}

/// The condition that best explains the state of a proxy.
fn explaining_condition(proxy: &Proxy) -> Option<&Condition> {
    if let Some(ready) = proxy.condition(c::READY)
        && ready.status != "True"
    {
        return Some(ready);
    }
    // An unusual reason of Provisioned is shown even for a ready proxy, because an instance keeps
    // running while its cloud refuses calls.
    let usual = [c::REASON_CREATED, c::REASON_EXTERNAL_ENDPOINT];
    if let Some(provisioned) = proxy.condition(c::PROVISIONED)
        && !usual.contains(&provisioned.reason.as_str())
    {
        return Some(provisioned);
    }
    proxy.condition(c::HEALTHY)
}

fn health(proxy: &Proxy) -> Health {
    let status = proxy.status.as_ref();
    let works = matches!(proxy.phase(), Phase::Ready | Phase::Cordoned);
    let next = if works && !proxy.is_surplus() {
        None
    } else {
        Some(next_proxy_step(proxy))
    };
    Health {
        phase: proxy.phase(),
        condition: explaining_condition(proxy).map(|condition| Explanation {
            type_: condition.type_.clone(),
            reason: condition.reason.clone(),
            message: condition.message.clone(),
        }),
        next_time: next.as_ref().and_then(|next| next.at),
        next: next.map(|next| next.action),
        country: status.and_then(|status| status.country.clone()),
        latency_milliseconds: status.and_then(|status| status.latency_milliseconds),
    }
}
