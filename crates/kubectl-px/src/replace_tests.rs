//! Tests of which members `kubectl px replace` selects, and of the progress that it shows. The
//! command adds a request with a unique *token* to the pool. Members that the pool creates after
//! that request are its *successors*.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::{ProxyPoolSpec, ProxyTemplate, TemplateMetadata};
use crawl_api::progress::{RECONCILING, STALLED};
use crawl_api::proxy::ProxySpec;
use crawl_api::replace_request::tokens_annotation;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use serde_json::Value;

use super::progress::Progress::{Done, Failed, Waiting};
use super::progress::{Progress, compute_progress, describe_addresses, describe_awaited};
use super::*;

const TOKEN: &str = "kubectl-px-1";

fn request(token: &str, selection: &Value) -> ReplaceRequest {
    let mut fields = selection.clone();
    fields["token"] = json!(token);
    serde_json::from_value(fields).unwrap()
}

/// A pool of one member, with a request for all members.
fn pool() -> ProxyPool {
    let template = ProxyTemplate {
        metadata: TemplateMetadata::default(),
        spec: ProxySpec::managed("local"),
    };
    let mut pool = ProxyPool::new("eu", ProxyPoolSpec::of(template));
    pool.metadata.uid = Some("pool".into());
    pool.spec.replace_requests = vec![request(TOKEN, &json!({}))];
    let status = pool.status.get_or_insert_default();
    status.desired_replicas = 1;
    status.ready_replicas = 1;
    pool
}

/// A member with one condition, which is true.
fn member(name: &str, type_: &'static str, reason: &str) -> Proxy {
    let mut proxy = Proxy::new(name, ProxySpec::managed("local"));
    proxy
        .owner_references_mut()
        .extend(pool().controller_owner_ref(&()));
    let conditions = &mut proxy.status.get_or_insert_default().conditions;
    let update = ConditionUpdate::new(type_, true, reason, "why");
    c::set(conditions, update, None, Timestamp::UNIX_EPOCH);
    proxy
}

fn ready(name: &str) -> Proxy {
    member(name, c::READY, c::REASON_READY)
}

fn paused(name: &str) -> Proxy {
    let mut proxy = ready(name);
    proxy.spec.paused = true;
    proxy
}

/// Marks a member as created after the pool's request, which therefore does not apply to it.
fn successor(mut proxy: Proxy) -> Proxy {
    let tokens = tokens_annotation(&pool().spec.replace_requests);
    proxy.annotations_mut().extend(tokens);
    proxy
}

/// The progress of the request to replace the member `old`, while the pool has these members.
fn progress(pool: &ProxyPool, members: &[Proxy]) -> Progress {
    let replacement = Replacement {
        pool: "eu".into(),
        request: request(TOKEN, &json!({})),
        members: vec![ready("old")],
    };
    compute_progress(&replacement, pool, members)
}

#[test]
fn the_progress_counts_machines_and_names_the_members_that_hold_up_the_roll() {
    let text = |replaced, rest| format!("{replaced} of 1 machine replaced, 1 of 1 ready{rest}");
    let new = || successor(ready("new"));
    let refused = || successor(member("new", STALLED, "Forbidden"));
    let mut stuck = member("old", RECONCILING, "ProviderError");
    stuck.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    // Each row has the pool's present members. `text` takes the number of replaced machines, and
    // the end of the line.
    for (members, expected) in [
        (vec![ready("old")], Waiting(text(0, ""))),
        (
            vec![stuck, new()],
            Waiting(text(0, "; old is being deleted (ProviderError: why)")),
        ),
        (vec![], Waiting(text(1, ""))),
        (
            vec![refused()],
            Waiting(text(1, "; new is not ready (Forbidden)")),
        ),
        (vec![new()], Done(text(1, ""))),
        (vec![new(), paused("other")], Done(text(1, ""))),
        (
            vec![paused("old")],
            Done("0 of 0 machines replaced, 1 of 1 ready".into()),
        ),
    ] {
        assert_eq!(progress(&pool(), &members), expected);
    }
    let many = describe_awaited(&vec![refused(); 5]).unwrap();
    assert!(many.ends_with("(Forbidden), and 2 more"), "{many}");
}

#[test]
fn the_progress_says_why_the_pool_does_not_continue() {
    let with = |type_, status, reason| {
        let mut pool = pool();
        let conditions = &mut pool.status.get_or_insert_default().conditions;
        let update = ConditionUpdate::new(type_, status, reason, "why");
        c::set(conditions, update, None, Timestamp::UNIX_EPOCH);
        pool
    };
    let mut unseen = pool();
    let mut cancelled = pool();
    unseen.metadata.generation = Some(2);
    cancelled.spec.replace_requests.clear();
    for (pool, expected) in [
        (unseen, Waiting("waiting for proxy-operator".into())),
        (
            cancelled,
            Failed("somebody has removed the request from spec.replaceRequests".into()),
        ),
        (
            with(c::PROGRESSING, false, c::REASON_ROLLOUT_HALTED),
            Failed("the rolling update has halted: why".into()),
        ),
        (
            with(c::WITHHELD, true, c::REASON_PRICE_LIMIT),
            Waiting("0 of 1 machine replaced, 1 of 1 ready; why".into()),
        ),
    ] {
        assert_eq!(progress(&pool, &[ready("old")]), expected);
    }
}

#[test]
fn an_address_of_a_replaced_machine_does_not_count_as_new() {
    let ready_at = |name: &str, address: &str| {
        let mut member = ready(name);
        member.metadata.namespace = Some("fleet".into());
        member.status.get_or_insert_default().exit_ip = Some(address.into());
        member
    };
    let replacement = Replacement {
        pool: "eu".into(),
        request: request(TOKEN, &json!({})),
        members: vec![
            ready_at("old-1", "192.0.2.1"),
            ready_at("old-2", "192.0.2.2"),
        ],
    };
    let members = [
        ready_at("other", "192.0.2.3"),
        successor(ready_at("new", "192.0.2.4")),
        successor(ready_at("same", "192.0.2.1")),
    ];
    let all_new = describe_addresses(&replacement, &members[..2]).unwrap();
    assert_eq!(all_new, "the address is new for 1 of 1 machine");
    let one_old = describe_addresses(&replacement, &members).unwrap();
    assert!(
        one_old.starts_with("the address is new for 1 of 2 machines."),
        "{one_old}"
    );
    assert!(
        one_old.ends_with("kubectl px replace -n fleet same --wait"),
        "{one_old}"
    );
}

#[test]
fn a_paused_member_is_not_selected() {
    assert_eq!(pool_to_replace(&ready("old")).unwrap(), "eu");
    let problem = pool_to_replace(&paused("old")).unwrap_err();
    assert!(problem.contains("old is paused"), "{problem}");
}

#[test]
fn only_an_unfinished_request_of_the_plugin_for_the_same_selection_is_resumed() {
    let all = json!({});
    let cloud = json!({"provider": "local"});
    let named = json!({"proxies": ["old", "gone"]});
    let renamed = json!({"proxies": ["old", "new"]});
    let both = [ready("old"), successor(ready("new"))];
    let only_old = &both[..1];
    let only_new = &both[1..];
    let by_flags = true;
    let by_names = false;
    // Each row has the token and the selection of the pool's earlier request, then the new
    // selection, its members and how the user has made it, and last whether it resumes.
    for (token, earlier, selection, members, is_group, expected) in [
        (TOKEN, &all, &all, &both[..], by_flags, true),
        (TOKEN, &named, &named, only_old, by_names, true),
        // A label selects the successor too, but a user who names it wants it replaced.
        (TOKEN, &named, &renamed, &both[..], by_flags, true),
        (TOKEN, &named, &renamed, &both[..], by_names, false),
        // The earlier request is finished.
        (TOKEN, &all, &all, only_new, by_flags, false),
        // It has another selection, or is not from the plugin.
        (TOKEN, &cloud, &all, &both[..], by_flags, false),
        (TOKEN, &named, &all, &both[..], by_flags, false),
        ("from-git", &all, &all, &both[..], by_flags, false),
    ] {
        let mut replacement = Replacement {
            pool: "eu".into(),
            request: request("kubectl-px-2", selection),
            members: members.to_vec(),
        };
        let is_resumed = replacement.try_resume(&[request(token, earlier)], is_group);
        assert_eq!(is_resumed, expected, "{token}: {earlier}, {selection}");
        assert_eq!(replacement.request.token == token, expected);
        assert_eq!(
            replacement.members.len(),
            if expected { 1 } else { members.len() }
        );
    }
}
