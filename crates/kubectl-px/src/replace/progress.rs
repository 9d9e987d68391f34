//! `kubectl px replace --wait`: follows the rolling update of each pool, and prints its progress.
//!
//! A request *applies to* the selected members that are older than it. It *precedes* the members
//! that the pool has created since, its *successors*. The request is done when its old members are
//! gone or paused, and the successors work.

use std::collections::BTreeSet;

use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use crawl_api::progress::{RECONCILING, STALLED};
use crawl_api::proxy::Proxy;
use crawl_api::replace_request::ReplaceRequest;
use crawl_api::text::single_line;
use crawl_api::{conditions as c, names};
use kube::ResourceExt;
use runtime_kit::plural::count;

use super::{Replacement, is_kept_by_pause};
use crate::error::Error;
use crate::selection::members_of;
use crate::session::Session;
use crate::terminal::print_to_stderr;
use crate::waiting;

/// How many members a line of progress names.
const MAX_AWAITED: usize = 3;

/// Waits for one pool after the other, and prints its progress to standard error whenever that
/// changes. The first pool that fails ends the wait.
pub(super) async fn wait_until_replaced(
    session: &Session,
    all: &[Replacement],
) -> Result<(), Error> {
    for replacement in all {
        let name = format!("proxypool.{}/{}", names::GROUP, replacement.pool);
        let mut printed = String::new();
        loop {
            let members = session
                .list::<Proxy>(&members_of(&replacement.pool))
                .await?;
            let pool = session.get(&replacement.pool).await?;
            match compute_progress(replacement, &pool, &members.readable) {
                Progress::Waiting(text) if text == printed => {},
                Progress::Waiting(text) => {
                    print_to_stderr(&format!("{name}: {}", single_line(&text)));
                    printed = text;
                },
                Progress::Done(text) => {
                    if let Some(addresses) = describe_addresses(replacement, &members.readable) {
                        print_to_stderr(&format!("{name}: {addresses}"));
                    }
                    print_to_stderr(&format!("{name} is done: {text}"));
                    break;
                },
                Progress::Failed(text) => {
                    return Err(Error::Usage(format!("{name}: {}", single_line(&text))));
                },
            }
            tokio::time::sleep(waiting::POLL).await;
        }
    }
    Ok(())
}

/// How far a request has come, with the text to print.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Waiting(String),
    Done(String),
    Failed(String),
}

/// Says how far a pool has come with a request. `members` include those that are being deleted,
/// whose machines still exist.
pub(super) fn compute_progress(
    replacement: &Replacement,
    pool: &ProxyPool,
    members: &[Proxy],
) -> Progress {
    let request = &replacement.request;
    let old = members.iter().filter(|member| request.applies_to(member));
    let (paused, awaited): (Vec<&Proxy>, Vec<&Proxy>) =
        old.partition(|member| is_kept_by_pause(member));
    let remaining = awaited.len();
    if remaining > 0 && !pool.spec.replace_requests.contains(request) {
        return Progress::Failed(
            "somebody has removed the request from spec.replaceRequests".into(),
        );
    }
    // A status from before the request must not be judged, because it may show an earlier halt.
    let status = match &pool.status {
        Some(status) if status.observed_generation == pool.metadata.generation => status,
        Some(_) | None => return Progress::Waiting("waiting for proxy-operator".into()),
    };
    let progressing = pool.condition(c::PROGRESSING);
    if let Some(halt) = progressing.filter(|condition| condition.reason == c::REASON_ROLLOUT_HALTED)
    {
        return Progress::Failed(format!("the rolling update has halted: {}", halt.message));
    }

    // A request for a zone or a provider may also apply to members that appeared just before it.
    let total = count_unpaused(&replacement.members, &paused).max(remaining);
    let text = format!(
        "{} of {} replaced, {} of {} ready",
        total - remaining,
        count(total, "machine"),
        status.ready_replicas,
        status.desired_replicas
    );
    if remaining == 0 && are_successors_ready(request, status, members) {
        return Progress::Done(text);
    }
    let mut parts = vec![text];
    parts.extend(
        pool.condition(c::WITHHELD)
            .map(|withheld| withheld.message.clone()),
    );
    parts.extend(describe_awaited(members));
    Progress::Waiting(parts.join("; "))
}

/// Counts the `selected` members, except those that are `paused` by now.
fn count_unpaused(selected: &[Proxy], paused: &[&Proxy]) -> usize {
    let is_paused = |member: &Proxy| {
        paused
            .iter()
            .any(|other| other.metadata.name == member.metadata.name)
    };
    selected.iter().filter(|member| !is_paused(member)).count()
}

/// Whether the pool has created all the successors that it is going to, and they work.
fn are_successors_ready(
    request: &ReplaceRequest,
    status: &ProxyPoolStatus,
    members: &[Proxy],
) -> bool {
    let staying: Vec<_> = members
        .iter()
        .filter(|member| member.metadata.deletion_timestamp.is_none() && !member.is_surplus())
        .collect();
    let has_all_members =
        i32::try_from(staying.len()).is_ok_and(|number| number >= status.desired_replicas);
    // A stalled pool gets no further members, so there is nothing to wait for.
    let is_stalled = c::is_true(&status.conditions, STALLED);
    if !has_all_members && !is_stalled {
        return false;
    }
    // Only the successors have to work. This request does not repair other members.
    staying
        .into_iter()
        .filter(|member| request.precedes(member))
        .all(is_ready_or_drained)
}

fn is_ready_or_drained(member: &Proxy) -> bool {
    let ready = member.condition(c::READY);
    member.spec.drain || ready.is_some_and(|ready| ready.status == "True")
}

/// Names the members that can hold up a rolling update, each with its reason. Those that are being deleted use up `maxSurge`,
/// and those that are not ready use up `maxUnavailable`.
pub(super) fn describe_awaited(members: &[Proxy]) -> Option<String> {
    let (deleted, others): (Vec<&Proxy>, Vec<&Proxy>) = members
        .iter()
        .partition(|member| member.metadata.deletion_timestamp.is_some());
    let mut parts = Vec::new();
    for member in deleted {
        // Only the message tells whether the cloud refuses a deletion. It is long, so we show that of the first member.
        let with_message = parts.is_empty();
        let cause = describe_delay(member, with_message);
        parts.push(format!("{} is being deleted ({cause})", member.name_any()));
    }
    for member in others {
        if !member.is_surplus() && !is_ready_or_drained(member) {
            let with_message = false;
            let cause = describe_delay(member, with_message);
            parts.push(format!("{} is not ready ({cause})", member.name_any()));
        }
    }
    if parts.len() > MAX_AWAITED {
        let more = parts.split_off(MAX_AWAITED).len();
        parts.push(format!("and {more} more"));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Says what a member waits for: the cloud's refusal if its machine type is out of stock, or else the
/// reason of the condition that holds it up.
fn describe_delay(member: &Proxy, with_message: bool) -> String {
    if let Some(provisioned) = member.condition(c::PROVISIONED)
        && provisioned.reason == c::REASON_OUT_OF_STOCK
    {
        return provisioned.message.clone();
    }
    let cause = [STALLED, RECONCILING, c::WITHHELD]
        .into_iter()
        .filter_map(|type_| member.condition(type_))
        .find(|condition| condition.status == "True");
    match cause {
        Some(cause) if with_message => format!("{}: {}", cause.reason, cause.message),
        Some(cause) => cause.reason.clone(),
        None => c::REASON_PENDING.to_owned(),
    }
}

/// Says how many successors have a new address. A cloud may hand out one that a replaced machine has just given up.
pub(super) fn describe_addresses(replacement: &Replacement, members: &[Proxy]) -> Option<String> {
    fn address(proxy: &Proxy) -> Option<&str> {
        proxy.exit_ip().or_else(|| Some(&proxy.endpoint()?.host))
    }
    let old: BTreeSet<_> = replacement.members.iter().filter_map(address).collect();
    let successors = members
        .iter()
        .filter(|member| replacement.request.precedes(member) && address(member).is_some());
    let (reused, new): (Vec<_>, Vec<_>) =
        successors.partition(|member| address(member).is_some_and(|address| old.contains(address)));
    let total = reused.len() + new.len();
    let text = format!(
        "the address is new for {} of {}",
        new.len(),
        count(total, "machine")
    );
    if reused.is_empty() {
        return (total > 0).then_some(text);
    }
    let names: Vec<_> = reused.iter().map(|member| member.name_any()).collect();
    Some(format!(
        "{text}. The cloud gave old addresses to the others. To try again, run: kubectl px replace -n {} {} --wait",
        reused[0].namespace().unwrap_or_default(),
        names.join(" ")
    ))
}
