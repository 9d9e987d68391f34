//! `kubectl px doctor POOL`: the members that are not ready, whether the pool grants leases, its conditions, and the next step.

use std::collections::BTreeMap;

use crawl_api::conditions as c;
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::text::single_line;
use k8s_openapi::api::events::v1::Event;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::{Value, json};

use super::dry_run::{self, Outcome};
use super::finding::{self, Finding};
use super::fleet::{check_access, check_fallback_budgets, check_placeholders, check_provisioning};
use super::history::{read_events, render_history};
use super::leasing;
use super::next_step::{NextStep, next_pool_step};
use super::scope::Scope;
use crate::error::Error;
use crate::probe_cost::check_probe_costs;
use crate::selection::members_of;
use crate::session::Session;

#[derive(Debug)]
pub(crate) struct PoolState {
    pool: ProxyPool,
    members: Vec<Proxy>,
    leases: Vec<Finding>,
    events: Vec<Event>,
    next: NextStep,
}

/// How many members that are not ready are shown.
const MAX_MEMBERS: usize = 20;

/// Reads a pool. `lease_namespaces` are those from which the user may want to lease, the likeliest first.
pub(crate) async fn read(
    session: &Session,
    name: &str,
    lease_namespaces: &[&str],
) -> Result<PoolState, Error> {
    let pool: ProxyPool = session.get(name).await?;
    let members: Vec<Proxy> = session.list(&members_of(name)).await?.skip_unreadable();
    let mut leases = Box::pin(check_leases(session, name, lease_namespaces)).await;
    match session.list::<ProxyPool>(&ListParams::default()).await {
        Ok(pools) => leases.extend(check_fallback_budgets(&pools.readable, |other| {
            other == name || pool.spec.fallback_pools.iter().any(|it| it == other)
        })),
        Err(error) if error.is_forbidden() => {},
        Err(error) => return Err(error),
    }
    leases.extend(check_placeholders(&members));
    leases.extend(check_access(&members));
    leases.extend(check_probe_costs(std::slice::from_ref(&pool), &members));
    let next = next_pool_step(&pool).or_remedy_of(&leases);
    let next = next.unless_stuck_on(&check_provisioning(&members));
    let next = next.unless_drained(&members);
    Ok(PoolState {
        members,
        events: read_events(session, &pool).await,
        next,
        leases,
        pool,
    })
}

/// Tries a dry run in the first of the namespaces in which the user may create leases. A crawler may do all of this.
pub(super) async fn check_leases(
    session: &Session,
    name: &str,
    lease_namespaces: &[&str],
) -> Vec<Finding> {
    let group = Scope::group_of(&session.namespace, Some(name));
    let mut outcomes = Vec::new();
    for namespace in lease_namespaces {
        let outcome = dry_run::try_lease(&session.in_namespace(namespace), &group).await;
        let is_forbidden = matches!(outcome, Outcome::Forbidden { .. });
        outcomes = vec![(group.clone(), outcome)];
        if !is_forbidden {
            break;
        }
    }
    let endpoints = session.list::<ProxyEndpoint>(&members_of(name)).await;
    let endpoints = endpoints.map(|listing| listing.readable);
    leasing::check(&outcomes, &endpoints.unwrap_or_default())
}

impl PoolState {
    pub(crate) fn findings(&self) -> &[Finding] {
        &self.leases
    }

    pub(crate) fn render(&self) -> String {
        let Self {
            pool,
            members,
            leases,
            events,
            next,
        } = self;
        let status = pool.status.clone().unwrap_or_default();
        let mut text = format!(
            "proxypool.{}/{}, {} of {} members are ready\n\nMEMBERS\n",
            names::GROUP,
            pool.name_any(),
            status.ready_replicas,
            match pool.list_secret() {
                Some(_) => status.desired_replicas,
                None => pool.spec.replicas,
            }
        );
        let mut phases: BTreeMap<_, usize> = BTreeMap::new();
        for member in members {
            *phases.entry(member.phase()).or_default() += 1;
        }
        let phases = phases.iter();
        let phases: Vec<_> = phases
            .map(|(phase, count)| format!("{count} {}", phase.as_str()))
            .collect();
        text.extend([format!("{}\n", phases.join(", "))]);
        let mut others = members.iter().filter_map(describe_problem);
        text.extend(others.by_ref().take(MAX_MEMBERS));
        let more = others.count();
        if more > 0 {
            text.extend([format!("and {more} more\n")]);
        }
        text.extend(["\nLEASES\n".to_owned(), finding::render(leases)]);
        text.push_str(&render_history(&status.conditions, events, next));
        text
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "pool": self.pool,
            "members": self.members,
            "findings": finding::to_json(&self.leases)["findings"],
            "events": self.events,
            "next": {"action": self.next.action.to_string(), "at": self.next.at},
        })
    }
}

/// Returns `None` for members that can be leased.
fn describe_problem(member: &Proxy) -> Option<String> {
    let ready = member.condition(c::READY);
    let is_closed = member.spec.cordoned || member.is_surplus();
    if ready.is_some_and(|ready| ready.status == "True") && !is_closed {
        return None;
    }
    let name = member.name_any();
    Some(match ready {
        Some(ready) => single_line(&format!("{name} {}: {}", ready.reason, ready.message)) + "\n",
        None => format!("{name} has no condition Ready yet\n"),
    })
}
