//! The last step of `kubectl px pool create`: waits until the operator has probed the proxies of
//! the list, and says how many work.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::names::LABEL_POOL;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::text::single_line;
use kube::api::ListParams;
use proxy_list::ListedEndpoint;
use runtime_kit::plural::count;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::finding::Scope;
use crate::session::Session;
use crate::terminal::{print, print_to_stderr};

const POLL: Duration = Duration::from_secs(2);

/// Waits until each listed proxy has the result of a probe, or until the timeout, and returns the
/// members. `is_reconfigured` says that the command has changed an existing pool or its Secret.
/// Then only successes end the wait, because a failure may still be that of the old password or
/// probe URL.
pub(super) async fn wait(
    session: &Session,
    name: &str,
    listed: &[ListedEndpoint],
    is_reconfigured: bool,
    timeout: Duration,
) -> Result<Vec<Proxy>, Error> {
    print_to_stderr(&format!(
        "Waiting up to {} s for the probes. They continue if you press Ctrl-C.",
        timeout.as_secs()
    ));
    let start = Instant::now();
    // Ports are not compared, because the operator may choose another port column if the Secret has a `default-scheme`.
    let hosts: HashSet<_> = listed.iter().map(|line| &line.endpoint.host).collect();
    let of_pool = ListParams::default().labels(&format!("{LABEL_POOL}={name}"));
    loop {
        sleep(POLL).await;
        let mut members = session.list::<Proxy>(&of_pool).await?.readable;
        members.retain(|member| {
            let endpoint = member.spec.endpoint.clone();
            !member.is_unlisted() && endpoint.is_some_and(|endpoint| hosts.contains(&endpoint.host))
        });
        let is_settled = |member: &Proxy| {
            has_health(member, "True") || (!is_reconfigured && has_health(member, "False"))
        };
        let is_done = members.len() == listed.len() && members.iter().all(is_settled);
        if is_done || start.elapsed() >= timeout {
            return Ok(members);
        }
    }
}

/// Prints how many proxies work, and why the others fail. `total` is the number of lines in the
/// list. It is an error if none of them works.
pub(super) async fn report(
    session: &Session,
    name: &str,
    total: usize,
    members: &[Proxy],
    is_reconfigured: bool,
) -> Result<(), Error> {
    let (working, failing): (Vec<&Proxy>, Vec<&Proxy>) = members
        .iter()
        .partition(|member| has_health(member, "True"));
    print(&format!("{} of {total} proxies work.\n", working.len()))?;
    print(&describe_failures(&failing))?;
    if is_reconfigured {
        print_to_stderr("A proxy that worked before counts as working until its next probes fail.");
    }
    let failed = failing
        .iter()
        .filter(|member| has_health(member, "False"))
        .count();
    let without_result = total.saturating_sub(working.len() + failed);
    if without_result > 0 {
        print(&format!(
            "The probes of {} have no result yet.\n",
            count(without_result, "proxy")
        ))?;
    }
    let pool: ProxyPool = session.get(name).await?;
    if let Some(list) = pool
        .condition(c::LIST_VALID)
        .filter(|condition| condition.status == "False")
    {
        print(&format!(
            "{}: {}\n",
            list.reason,
            single_line(&list.message)
        ))?;
    }
    if working.len() >= total {
        return Ok(());
    }
    let doctor = Scope::of_pool(&pool).doctor_command();
    if working.is_empty() {
        return Err(Error::Usage(format!(
            "the pool exists, but none of its proxies works yet. See its state: {doctor}"
        )));
    }
    print(&format!("See the state of the others: {doctor}\n"))
}

/// Whether the probes have given the condition Healthy this status. The reason `NoEndpoint` is no
/// result of a probe: a new member has it until the operator has written its Secret.
fn has_health(member: &Proxy, status: &str) -> bool {
    let healthy = member.condition(c::HEALTHY);
    healthy
        .is_some_and(|healthy| healthy.status == status && healthy.reason != c::REASON_NO_ENDPOINT)
}

/// A line for each reason, with one proxy as an example.
fn describe_failures(failing: &[&Proxy]) -> String {
    let mut groups = BTreeMap::new();
    for member in failing {
        if let (Some(ready), Some(endpoint)) = (member.condition(c::READY), &member.spec.endpoint) {
            // The first member with a reason is its example.
            let first = (0_usize, endpoint, &ready.message);
            let (number, ..) = groups.entry(&ready.reason).or_insert(first);
            *number += 1;
        }
    }
    let lines = groups
        .into_iter()
        .map(|(reason, (number, endpoint, message))| {
            single_line(&format!("{number} {reason}, such as {endpoint}: {message}")) + "\n"
        });
    lines.collect()
}
