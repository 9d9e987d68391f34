//! `kubectl px doctor POOL`: shows a pool's members that are not ready, its problems, whether it
//! grants leases, its conditions, and what happens next.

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
use runtime_kit::plural::count;
use serde_json::{Value, json};

use super::deletion::{is_deleting, present_phase};
use super::dry_run::{self, DryRunOutcome};
use super::fleet::{check_fallback_budgets, mark_last_known};
use super::history::{OUTDATED, read_events, render_history};
use super::leasing;
use super::next_step::{NextStep, next_proxy_step};
use super::operator::{is_operator_down, is_status_outdated};
use super::pool_step::{check_pool, next_pool_step};
use crate::error::Error;
use crate::finding::{self, Finding, Scope};
use crate::probe_cost::check_probe_costs;
use crate::selection::members_of;
use crate::session::Session;

/// Everything that the doctor shows about one pool.
#[derive(Debug)]
pub(crate) struct PoolState {
    pool: ProxyPool,
    members: Vec<Proxy>,
    /// What `kubectl px doctor` without a name would find for the servers, the pool and its members.
    problems: Vec<Finding>,
    /// Whether the pool grants leases, and warnings about what its traffic may cost.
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
    // Nobody expects leases from a pool that is being deleted.
    let mut leases = Vec::new();
    if !is_deleting(&pool) {
        leases = Box::pin(check_leases(session, name, lease_namespaces)).await;
        leases.extend(Box::pin(check_budgets(session, &pool)).await?);
        leases.extend(check_probe_costs(std::slice::from_ref(&pool), &members));
    }
    let events = read_events(session, &pool).await;
    Ok(PoolState::new(pool, members, leases, events))
}

/// Warns of each fallback pool without a budget, among this pool and its own fallbacks. There is no
/// warning if the user may not list pools.
async fn check_budgets(session: &Session, pool: &ProxyPool) -> Result<Vec<Finding>, Error> {
    let all_pools = match session.list::<ProxyPool>(&ListParams::default()).await {
        Ok(listing) => listing.readable,
        Err(error) if error.is_forbidden() => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let own_name = pool.name_any();
    let fallbacks = &pool.spec.fallback_pools;
    let is_related =
        |name: &str| name == own_name || fallbacks.iter().any(|fallback| fallback == name);
    Ok(check_fallback_budgets(&all_pools, is_related))
}

/// Checks whether the pool grants leases, with a dry run from the first of the `lease_namespaces`
/// in which the user may create leases. The permissions of a crawler are enough for this.
pub(super) async fn check_leases(
    session: &Session,
    name: &str,
    lease_namespaces: &[&str],
) -> Vec<Finding> {
    let group = Scope::group_of(&session.namespace, Some(name));
    let mut outcomes = Vec::new();
    for namespace in lease_namespaces {
        let outcome = dry_run::try_lease(&session.in_namespace(namespace), &group).await;
        let is_forbidden = matches!(outcome, DryRunOutcome::Forbidden { .. });
        outcomes = vec![(group.clone(), outcome)];
        if !is_forbidden {
            break;
        }
    }
    let endpoints = session
        .list::<ProxyEndpoint>(&members_of(name))
        .await
        .map(|listing| listing.readable)
        .unwrap_or_default();
    leasing::check(&outcomes, &endpoints)
}

impl PoolState {
    pub(super) fn new(
        pool: ProxyPool,
        members: Vec<Proxy>,
        leases: Vec<Finding>,
        events: Vec<Event>,
    ) -> Self {
        let action = next_pool_step(&pool, &members, &leases);
        Self {
            problems: check_pool(&pool, &members),
            next: NextStep { action, at: None },
            pool,
            members,
            leases,
            events,
        }
    }

    /// Adds the findings about the servers, which come before all others.
    pub(super) fn with_servers(mut self, servers: Vec<Finding>) -> Self {
        if is_operator_down(&servers) {
            mark_last_known(&mut self.problems);
        }
        self.next = NextStep::for_dead_server(&servers).unwrap_or(self.next);
        self.problems.splice(..0, servers);
        self
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        self.leases.iter().chain(&self.problems).cloned().collect()
    }

    /// Says how many members are ready. It counts the members themselves, because the status of the
    /// pool may be older.
    fn headline(&self) -> String {
        let Self { pool, members, .. } = self;
        if is_deleting(pool) {
            return format!("being deleted, {} left", count(members.len(), "member"));
        }
        let ready = members
            .iter()
            .filter(|member| is_ready(member) && !member.is_surplus());
        let desired = match (pool.list_secret(), &pool.status) {
            (Some(_), Some(status)) => status.desired_replicas,
            _ => pool.replicas(),
        };
        if is_operator_down(&self.problems) {
            let members = count(desired, "member");
            return format!(
                "health unknown, last known with {} of {members} ready",
                ready.count()
            );
        }
        let members_are = if desired == 1 {
            "member is"
        } else {
            "members are"
        };
        format!("{} of {desired} {members_are} ready", ready.count())
    }

    pub(crate) fn render(&self) -> String {
        let Self {
            pool,
            members,
            problems,
            leases,
            events,
            next,
        } = self;
        let mut text = format!(
            "proxypool.{}/{}, {}\n",
            names::GROUP,
            pool.name_any(),
            self.headline()
        );
        if is_operator_down(problems) {
            text.push_str(OUTDATED);
        }
        text.push_str("\nMEMBERS\n");
        text.push_str(&render_members(members));
        for (title, findings) in [("FINDINGS", problems), ("LEASES", leases)] {
            if !findings.is_empty() {
                text.extend([format!("\n{title}\n"), finding::render(findings)]);
            }
        }
        // The conditions of a pool are no longer updated once it is being deleted.
        let conditions: &[_] = match &pool.status {
            Some(status) if !is_deleting(pool) => status.conditions.as_slice(),
            Some(_) | None => &[],
        };
        text.push_str(&render_history(conditions, events, next));
        text
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "pool": self.pool,
            "members": self.members,
            "isStatusOutdated": is_status_outdated(&self.problems),
            "findings": finding::to_json(&self.findings())["findings"],
            "events": self.events,
            "next": {"action": self.next.action.to_string(), "at": self.next.at},
        })
    }
}

/// Writes how many members are in each phase, and then why the first few cannot be leased.
fn render_members(members: &[Proxy]) -> String {
    let mut members_by_phase: BTreeMap<_, usize> = BTreeMap::new();
    for member in members {
        *members_by_phase.entry(present_phase(member)).or_default() += 1;
    }
    let phases: Vec<_> = members_by_phase
        .iter()
        .map(|(phase, number)| format!("{number} {}", phase.as_str()))
        .collect();
    let mut lines = vec![format!("{}\n", phases.join(", "))];

    let problems: Vec<_> = members.iter().filter_map(describe_problem).collect();
    let more = problems.len().saturating_sub(MAX_MEMBERS);
    lines.extend(problems.into_iter().take(MAX_MEMBERS));
    if more > 0 {
        lines.push(format!("and {more} more\n"));
    }
    lines.concat()
}

fn is_ready(member: &Proxy) -> bool {
    !is_deleting(member)
        && member
            .condition(c::READY)
            .is_some_and(|ready| ready.status == "True")
}

/// A line that says why a member cannot be leased, or `None` if it can.
fn describe_problem(member: &Proxy) -> Option<String> {
    if is_ready(member) && !member.spec.cordoned && !member.is_surplus() {
        return None;
    }
    let name = member.name_any();
    if is_deleting(member) {
        let next = next_proxy_step(member).action;
        return Some(single_line(&format!("{name} is being deleted. Next: {next}")) + "\n");
    }
    // For a member that waits for its first instance, Ready does not say what holds it back.
    let is_pending = member
        .condition(c::PROVISIONED)
        .is_none_or(|provisioned| provisioned.reason == c::REASON_PENDING);
    let cause = match member.condition(c::WITHHELD) {
        Some(withheld) if is_pending => Some(withheld),
        Some(_) | None => member.condition(c::READY),
    };
    Some(match cause {
        Some(cause) => single_line(&format!("{name} {}: {}", cause.reason, cause.message)) + "\n",
        None => format!("{name} has no condition Ready yet\n"),
    })
}
