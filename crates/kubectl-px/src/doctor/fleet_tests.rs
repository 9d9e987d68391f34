//! Tests of the doctor's findings for proxies and pools. The tests give objects their conditions as
//! `(type, status, reason)`, and each condition has the message "details".

use crawl_api::conditions::ConditionUpdate;
use crawl_api::proxy::{Boot, BootState, ProxySpec, ProxyStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::*;
use crate::doctor::pool::PoolState;
use crate::doctor::pool_step::next_pool_step;
use crate::finding::worst_level;

fn proxy(name: &str, phase: Phase, updates: &[(&'static str, bool, &str)]) -> Proxy {
    let mut proxy = Proxy::new(name, ProxySpec::managed("gcp"));
    proxy.metadata.namespace = Some("crawlers".into());
    let mut status = ProxyStatus {
        phase,
        ..ProxyStatus::default()
    };
    for (type_, value, reason) in updates {
        let update = ConditionUpdate::new(type_, *value, reason, "details");
        c::set(&mut status.conditions, update, None, Timestamp::UNIX_EPOCH);
    }
    proxy.status = Some(status);
    proxy
}

/// Returns the first finding whose message contains `text`, and fails the test if there is none.
fn find(findings: &[Finding], text: &str) -> Finding {
    let found = findings
        .iter()
        .find(|finding| finding.message.contains(text));
    found
        .cloned()
        .unwrap_or_else(|| panic!("{text:?} not in {findings:#?}"))
}

#[test]
fn a_lack_of_stock_has_another_remedy_than_a_quota() {
    let refused = &[(c::PROVISIONED, false, c::REASON_QUOTA_EXCEEDED)];
    let no_stock = &[(c::PROVISIONED, false, c::REASON_OUT_OF_STOCK)];
    let sold_out = proxy("a", Phase::Pending, no_stock);
    let findings = check_providers(&[sold_out, proxy("b", Phase::Pending, refused)]);
    let advice = |text| find(&findings, text).remedy.unwrap().advice;
    assert!(advice("crawlers/a").contains("another zone or machineType"));
    assert!(!advice("crawlers/a").contains("quota"));
    assert!(advice("crawlers/b").starts_with("raise the quota"));
}

#[test]
fn credentials_in_a_file_of_two_clouds_need_a_second_file() {
    let rejected = &[(c::PROVISIONED, false, c::REASON_CREDENTIALS_REJECTED)];
    let mut sharing = proxy("a", Phase::Pending, rejected);
    sharing.status.as_mut().unwrap().conditions[0].message =
        "401: the providers a and b read the same file /etc/token".into();
    let findings = check_providers(&[sharing.clone(), proxy("b", Phase::Pending, rejected)]);
    let advice = |text| find(&findings, text).remedy.unwrap().advice;
    assert!(advice("crawlers/a").starts_with("give each cloud its own credentials file"));
    assert!(advice("crawlers/b").starts_with("renew the token"));
    assert_eq!(find(&findings, "crawlers/a").level, Level::Fail);

    assert_eq!(
        next_proxy_step(&sharing).action.advice,
        advice("crawlers/a")
    );
    sharing.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    let deletion = next_proxy_step(&sharing).action.advice;
    assert!(deletion.ends_with(&advice("crawlers/a")), "{deletion}");
}

#[test]
fn a_token_without_the_scope_of_compute_engine_needs_workload_identity_and_no_grant() {
    let forbidden = &[(c::PROVISIONED, false, c::REASON_FORBIDDEN)];
    let mut limited = proxy("a", Phase::Pending, forbidden);
    limited.status.as_mut().unwrap().conditions[0].message =
        "cannot list instances: Request had insufficient authentication scopes.".into();
    let findings = check_providers(&[limited.clone(), proxy("b", Phase::Pending, forbidden)]);
    let advice = |text| find(&findings, text).remedy.unwrap().advice;
    assert!(advice("crawlers/a").contains("turn on Workload Identity"));
    assert!(!advice("crawlers/a").contains("grant"));
    assert!(advice("crawlers/b").starts_with("do what the message says"));
    assert_eq!(find(&findings, "crawlers/a").level, Level::Fail);

    assert_eq!(
        next_proxy_step(&limited).action.advice,
        advice("crawlers/a")
    );
    limited.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    let deletion = next_proxy_step(&limited).action.advice;
    assert!(deletion.ends_with(&advice("crawlers/a")), "{deletion}");
}

#[test]
fn problems_of_an_account_are_reported_once_per_provider_and_reason() {
    let quota = &[(c::PROVISIONED, false, c::REASON_QUOTA_EXCEEDED)];
    let findings = check_providers(&[
        proxy("a", Phase::Pending, quota),
        proxy("b", Phase::Pending, quota),
        proxy(
            "c",
            Phase::Pending,
            &[(c::PROVISIONED, false, c::REASON_CREDENTIALS_REJECTED)],
        ),
    ]);
    assert_eq!(findings.len(), 2);
    let quota = find(
        &findings,
        "QuotaExceeded: 2 objects, crawlers/a among them: details",
    );
    assert_eq!(quota.level, Level::Warn);
    assert_eq!(
        find(&findings, "CredentialsRejected: crawlers/c").level,
        Level::Fail
    );
    let healthy = check_providers(&[proxy("a", Phase::Ready, &[])]);
    assert_eq!(healthy[0].level, Level::Ok);
}

#[test]
fn withheld_actions_and_pauses_are_listed_with_a_remedy() {
    let withheld = [(c::WITHHELD, true, c::REASON_MASS_EXTERNAL_DELETION)];
    let mut paused = proxy("b", Phase::Ready, &[]);
    paused.spec.paused = true;
    let findings = check_withheld(&[proxy("a", Phase::Pending, &withheld), paused], &[]);
    let held = find(&findings, "MassExternalDeletion");
    assert!(held.remedy.is_some_and(|remedy| {
        remedy
            .to_string()
            .ends_with(": kubectl px resume --proxy a -n crawlers")
    }));
    find(&findings, "crawlers/b: spec.paused");
    assert_eq!(check_withheld(&[], &[])[0].level, Level::Ok);
}

/// A pool of 8 replicas with these conditions.
fn pool(name: &str, updates: &[(&'static str, bool, &str)]) -> ProxyPool {
    let with_conditions = proxy(name, Phase::Ready, updates);
    let pool = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "metadata": {"name": name, "namespace": "crawlers"},
        "spec": {"replicas": 8, "template": {"spec": {"provider": "local"}}},
        "status": {"conditions": with_conditions.status.map(|status| status.conditions)}});
    serde_json::from_value(pool).expect("a pool")
}

#[test]
fn a_pool_that_has_stopped_replacing_banned_members_is_listed() {
    let eu = pool(
        "eu",
        &[(c::BAN_REPLACEMENT, false, c::REASON_NEW_ADDRESSES_REFUSED)],
    );
    let remedy = find(&check_pools(&[eu]), "NewAddressesRefused").remedy;
    assert!(remedy.is_some_and(|remedy| remedy.to_string().contains("kubectl px resume")));
}

#[test]
fn withheld_pools_and_cordoned_or_drained_proxies_are_listed() {
    let eu = pool("eu", &[(c::WITHHELD, true, c::REASON_REPLICA_LIMIT)]);
    let withheld = check_withheld(&[], &[eu]);
    let withheld = find(&withheld, "ReplicaLimit: crawlers/eu: details");
    assert_eq!(withheld.level, Level::Warn);
    let remedy = withheld.remedy.expect("a remedy");
    assert!(remedy.to_string().contains("limits.replicas"), "{remedy}");

    let mut cordoned = proxy("a", Phase::Cordoned, &[]);
    cordoned.spec.cordoned = true;
    let mut drained = proxy("b", Phase::Drained, &[]);
    drained.spec.drain = true;
    let findings = check_withheld(&[cordoned, drained], &[]);
    find(&findings, "crawlers/a: spec.cordoned");
    find(&findings, "crawlers/b: spec.drain");
    assert_eq!(findings.len(), 2, "{findings:?}");
}

#[test]
fn pools_with_missing_members_or_a_halted_rollout_are_listed() {
    let lacking = pool("eu", &[(c::READY, false, c::REASON_MEMBERS_NOT_READY)]);
    let stopped = pool("us", &[(c::PROGRESSING, false, c::REASON_ROLLOUT_HALTED)]);
    let mut empty = lacking.clone();
    empty.spec.replicas = Some(0);
    let findings = check_pools(&[lacking, stopped, empty]);
    find(&findings, "MembersNotReady: crawlers/eu: details");
    find(&findings, "RolloutHalted: crawlers/us: details");
    // The pool that is scaled to zero has no finding.
    assert_eq!(findings.len(), 2, "{findings:?}");
}

#[test]
fn a_halted_rollout_is_a_failure_once_the_pool_lacks_members() {
    let halted = (c::PROGRESSING, false, c::REASON_ROLLOUT_HALTED);
    let lacking = (c::READY, false, c::REASON_MEMBERS_NOT_READY);
    let findings = check_pools(&[pool("eu", &[halted]), pool("us", &[halted, lacking])]);
    assert_eq!(
        find(&findings, "RolloutHalted: crawlers/eu").level,
        Level::Warn
    );
    assert_eq!(
        find(&findings, "RolloutHalted: crawlers/us").level,
        Level::Fail
    );
}

#[test]
fn a_ready_pool_whose_list_has_a_problem_is_listed() {
    let conditions = [
        (c::READY, true, c::REASON_ALL_MEMBERS_READY),
        (c::LIST_VALID, false, c::REASON_SECRET_REF_NOT_PERMITTED),
    ];
    let findings = check_pools(&[pool("vendor", &conditions)]);
    let remedy = &find(&findings, "SecretRefNotPermitted: crawlers/vendor: details").remedy;
    assert!(
        remedy
            .as_ref()
            .is_some_and(|text| text.advice.contains("owner of the Secret"))
    );
}

#[test]
fn pools_and_lists_above_the_limit_are_listed_with_a_remedy() {
    let large = pool(
        "eu",
        &[(c::SIZE_SUPPORTED, false, c::REASON_POOL_TOO_LARGE)],
    );
    let long = pool("vendor", &[(c::LIST_VALID, false, c::REASON_LIST_TOO_LONG)]);
    let findings = check_pools(&[large, long]);
    let remedy = |text| find(&findings, text).remedy.unwrap().advice;
    assert!(remedy("PoolTooLarge: crawlers/eu: details").contains("another pool"));
    assert!(remedy("ListTooLong: crawlers/vendor: details").contains("in parts"));
}

#[test]
fn no_ready_proxy_at_all_is_a_failure() {
    let unhealthy = &[(c::HEALTHY, false, c::REASON_CONNECT_TIMEOUT)];
    let findings = check_proxies(&[proxy("a", Phase::Unhealthy, unhealthy)]);
    assert_eq!(find(&findings, "0 of 1 are ready").level, Level::Fail);
    find(&findings, "unhealthy, ConnectTimeout: crawlers/a: details");
    assert_eq!(check_proxies(&[])[0].level, Level::Ok);
}

#[test]
fn proxies_that_are_not_ready_are_never_ok() {
    // Each proxy is checked beside a ready one. A cordon is deliberate, so it is only a note.
    let ready = proxy("a", Phase::Ready, &[]);
    let mut cordoned = proxy("b", Phase::Cordoned, &[]);
    cordoned.spec.cordoned = true;
    let starting = proxy("c", Phase::Provisioning, &[]);
    let level = |other: &Proxy| check_proxies(&[ready.clone(), other.clone()])[0].level;
    assert_eq!(
        [&ready, &cordoned, &starting].map(level),
        [Level::Ok, Level::Note, Level::Warn]
    );
}

#[test]
fn a_pool_that_shrinks_is_no_problem() {
    // Member b is surplus and only waits for its leases to end, so it is not counted among the
    // proxies that should be ready.
    let mut surplus = proxy("b", Phase::Cordoned, &[]);
    let since = crawl_api::names::ANNOTATION_SURPLUS_SINCE.to_owned();
    surplus.metadata.annotations = Some([(since, Timestamp::UNIX_EPOCH.to_string())].into());
    let owner = json!([{"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "u",
        "controller": true}]);
    surplus.metadata.owner_references = serde_json::from_value(owner).expect("an owner");
    let eu = pool("eu", &[(c::SHRINKING, true, c::REASON_WAITING_FOR_LEASES)]);
    let findings = check_fleet(&[proxy("a", Phase::Ready, &[]), surplus], &[eu]);
    assert_eq!(find(&findings, "1 of 1 are ready").level, Level::Ok);
    assert_eq!(find(&findings, "crawlers/eu shrinks").level, Level::Note);
}

#[test]
fn a_forbidden_secret_is_a_failure_whatever_the_message_says() {
    let forbidden = [(c::PROVISIONED, false, c::REASON_SECRET_FORBIDDEN)];
    let findings = check_proxies(&[proxy("a", Phase::Pending, &forbidden)]);
    assert_eq!(find(&findings, "SecretForbidden").level, Level::Fail);
}

#[test]
fn fallback_pools_have_to_exist_and_to_have_a_budget() {
    // Of the three fallbacks of eu, "gone" exists only in another namespace, and "unlimited" has no
    // budget.
    let mut eu = pool(
        "eu",
        &[(c::FALLBACK_POOLS_FOUND, false, c::REASON_POOL_NOT_FOUND)],
    );
    eu.spec.replicas = Some(0);
    eu.spec.fallback_pools = ["gone", "limited", "unlimited"].map(String::from).into();
    let mut limited = pool("limited", &[]);
    let mut foreign = pool("gone", &[]);
    limited.spec.budget_per_day = Some("20".into());
    foreign.metadata.namespace = Some("other".into());
    let mut findings = check_fleet(&[], &[eu, limited, foreign, pool("unlimited", &[])]);
    findings.retain(|finding| finding.level == Level::Warn);
    find(&findings, "PoolNotFound: crawlers/eu: details");
    find(
        &findings,
        "crawlers/unlimited is a fallback of pool eu and has no budget",
    );
    assert_eq!(findings.len(), 2, "{findings:?}");
}

#[test]
fn the_remedy_for_an_open_proxy_depends_on_who_runs_it_and_on_its_credentials() {
    let open = &[(c::OPEN, true, c::REASON_NO_PASSWORD_NEEDED)];
    let bare = proxy("bare", Phase::Ready, open);
    let mut ignoring = proxy("ignoring", Phase::Ready, open);
    ignoring.spec.auth.get_or_insert_default().generate = true;
    let mut external = proxy("external", Phase::Ready, open);
    external.spec.mode = crawl_api::proxy::Mode::External;
    let closed = proxy("closed", Phase::Ready, &[]);
    let mut joined = proxy("joined", Phase::Ready, open);
    joined.spec.mode = crawl_api::proxy::Mode::External;
    joined.spec.auth.get_or_insert_default().per_lease = true;
    let findings = check_access(&[bare, ignoring, external, joined, closed]);
    assert_eq!(findings.len(), 4);
    for (name, advice) in [
        ("bare", "auth.generate"),
        ("ignoring", "ignores"),
        ("external", "auth.allowedCIDRs"),
        ("joined", "lease-logins.py install"),
    ] {
        let finding = find(&findings, &format!("NoPasswordNeeded: crawlers/{name}"));
        assert_eq!(finding.level, Level::Warn);
        assert!(finding.remedy.unwrap().advice.contains(advice), "{name}");
    }
}

#[test]
fn outdated_logins_and_two_proxies_for_one_machine_are_found() {
    let outdated = &[(c::LOGINS_OUTDATED, true, c::REASON_LIST_NOT_ACCEPTED)];
    let vm = |name, conditions| {
        let mut vm = proxy(name, Phase::Ready, conditions);
        vm.spec.endpoint = serde_json::from_value(json!({"host": "vm", "port": 1})).unwrap();
        vm.status.as_mut().unwrap().login = Some(LoginKind::PerLease);
        vm
    };
    let findings = check_access(&[vm("a", outdated), vm("b", &[])]);
    let remedy = find(&findings, "ListNotAccepted: crawlers/a").remedy;
    let advice = remedy.unwrap().advice;
    assert!(advice.contains("lease-logins"));
    assert!(advice.contains("free space on its disk"));
    let twice = find(&findings, "crawlers/a and crawlers/b both have");
    assert_eq!(twice.level, Level::Fail);
    assert_eq!(check_access(&[vm("b", &[])]), []);
}

/// The type, the status and the reason of a condition.
type ConditionRow = (&'static str, bool, &'static str);

const LACKS_MEMBERS: ConditionRow = (c::READY, false, c::REASON_MEMBERS_NOT_READY);
const IS_READY: ConditionRow = (c::READY, true, c::REASON_ALL_MEMBERS_READY);
const HAS_MISTYPED_REQUEST: ConditionRow = (c::REQUESTS_VALID, false, c::REASON_UNKNOWN_FIELD);
/// The command that ends the pause of the proxy `a`.
const UNPAUSE_A: &str =
    r#"kubectl patch proxy a -n crawlers --type merge -p '{"spec":{"paused":false}}'"#;

/// A member of the pool `eu`.
fn member(name: &str, phase: Phase, updates: &[ConditionRow]) -> Proxy {
    let mut member = proxy(name, phase, updates);
    let owner = json!([{"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "u",
        "controller": true}]);
    member.metadata.owner_references = serde_json::from_value(owner).expect("an owner");
    member
}

fn deleted<T: kube::Resource>(mut object: T) -> T {
    object.meta_mut().deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    object
}

/// What `kubectl px doctor POOL` knows about a pool with these members.
fn examine(mut pool: ProxyPool, members: &[Proxy]) -> PoolState {
    // This marks the status as one that the operator has written.
    pool.status.as_mut().unwrap().observed_generation = Some(1);
    PoolState::new(pool, members.to_vec(), Vec::new(), Vec::new())
}

#[track_caller]
fn assert_shows(state: &PoolState, parts: &[&str]) {
    let text = state.render();
    for part in parts {
        assert!(text.contains(part), "{part:?} not in {text}");
    }
}

#[test]
fn a_deleted_pool_says_what_its_deletion_waits_for() {
    // The conditions of a deleted pool are no longer updated, so neither they nor their remedies
    // are shown. The deletion waits for the last member's leases, or for the end of its pause.
    let eu = deleted(pool("eu", &[IS_READY, HAS_MISTYPED_REQUEST]));
    let mut last = deleted(member(
        "a",
        Phase::Draining,
        &[(c::DRAINED, false, c::REASON_DRAINING)],
    ));
    last.spec.drain = true;
    let state = examine(eu.clone(), std::slice::from_ref(&last));
    assert_shows(
        &state,
        &[
            "eu, being deleted, 1 member left",
            "NEXT\nthe deletion waits for the leases of 1 member",
        ],
    );
    for stale in ["uncordon", "Ready", "replaceRequests"] {
        assert!(!state.render().contains(stale), "{}", state.render());
    }
    last.spec.paused = true;
    assert_shows(
        &examine(eu, &[last]),
        &[
            "NEXT\nthe deletion waits for the paused member crawlers/a",
            UNPAUSE_A,
        ],
    );
}

#[test]
fn the_doctor_of_a_pool_fails_for_a_halted_update_that_lacks_members() {
    let halted = (c::PROGRESSING, false, c::REASON_ROLLOUT_HALTED);
    let state = examine(pool("eu", &[halted, LACKS_MEMBERS]), &[]);
    assert_eq!(worst_level(&state.findings()), Level::Fail);
    assert_shows(
        &state,
        &["FAIL  pools  RolloutHalted", "NEXT\ncorrect the template"],
    );
}

#[test]
fn a_cloud_that_does_not_answer_is_no_rate_limit_and_holds_up_a_deletion() {
    // The operator uses the reason RateLimited also for a cloud that is down, so only the message
    // tells them apart. A deleted member no longer counts as ready, although its status still says
    // so.
    let limited = member(
        "a",
        Phase::Ready,
        &[(c::PROVISIONED, true, c::REASON_RATE_LIMITED), IS_READY],
    );
    let mut silent = limited.clone();
    for condition in &mut silent.status.as_mut().unwrap().conditions {
        condition.message =
            "gcp: the provider does not answer; one call every 30 s tries again".into();
    }
    let eu = || pool("eu", &[IS_READY]);
    assert_shows(
        &examine(eu(), &[limited]),
        &["1 of 8 members", "NEXT\nwait until the cloud allows"],
    );
    assert_shows(
        &examine(eu(), &[silent.clone()]),
        &["NEXT\ncheck that the cloud is up", "network"],
    );
    assert_shows(
        &examine(eu(), &[deleted(silent)]),
        &[
            "0 of 8 members",
            "MEMBERS\n1 Deleting\n",
            "cannot be deleted while calls to its cloud fail; check that",
        ],
    );
}

#[test]
fn a_paused_member_stays_although_its_line_was_removed() {
    let mut unlisted = member(
        "a",
        Phase::Drained,
        &[(c::DRAINED, true, c::REASON_NO_LEASES)],
    );
    unlisted.spec.mode = crawl_api::proxy::Mode::External;
    unlisted.spec.paused = true;
    unlisted
        .annotations_mut()
        .insert(crawl_api::names::ANNOTATION_UNLISTED.into(), "true".into());
    let next = next_proxy_step(&unlisted).action;
    assert!(next.advice.contains("only after you unset"), "{next}");
    assert_eq!(next.command.as_deref(), Some(UNPAUSE_A));
}

#[test]
fn an_overdue_password_gets_the_remedy_of_its_cause() {
    // A password is rotated by replacing its member, and the new member waits for the limit on
    // creates. So the next step is the remedy for that limit.
    let overdue = (c::PASSWORDS_ROTATED, false, c::REASON_PASSWORD_OVERDUE);
    let waiting = [
        (c::PROVISIONED, false, c::REASON_PENDING),
        (c::READY, false, c::REASON_PENDING),
        (c::WITHHELD, true, c::REASON_CREATE_LIMIT),
    ];
    let state = examine(
        pool("eu", &[IS_READY, overdue]),
        &[member("a", Phase::Pending, &waiting)],
    );
    assert_shows(
        &state,
        &[
            "\na CreateLimit: ",
            "NEXT\nwait up to an hour, or raise limits.createsPerHour",
        ],
    );
}

#[test]
fn missing_members_come_before_a_pause_or_a_mistyped_request() {
    // The pool first has all three problems, and the quota that keeps member b from starting wins.
    // The pause and the request get their remedy when each is the only problem.
    let mut paused = member(
        "a",
        Phase::Ready,
        &[IS_READY, (c::WITHHELD, true, c::REASON_PAUSED)],
    );
    paused.spec.paused = true;
    let pause = (c::WITHHELD, true, c::REASON_MEMBERS_PAUSED);
    let refused = member(
        "b",
        Phase::Pending,
        &[(c::PROVISIONED, false, c::REASON_QUOTA_EXCEEDED)],
    );
    let state = examine(
        pool("eu", &[LACKS_MEMBERS, HAS_MISTYPED_REQUEST, pause]),
        &[paused.clone(), refused],
    );
    assert_shows(&state, &["NEXT\nraise the quota"]);
    let mut held = pool("eu", &[pause]);
    // The doctor finds the member for its command by the name in this message.
    held.status.as_mut().unwrap().conditions[0].message =
        "the pool neither replaces nor deletes a until".into();
    assert_shows(
        &examine(held, &[paused]),
        &[
            "NEXT\nunset spec.paused",
            &format!("its machine: {UNPAUSE_A}"),
        ],
    );
    assert_shows(
        &examine(pool("eu", &[IS_READY, HAS_MISTYPED_REQUEST]), &[]),
        &[
            "NEXT\na request cannot be changed, so remove it",
            "kubectl edit proxypool eu -n crawlers",
        ],
    );
}

#[test]
fn a_pool_whose_machines_fail_everywhere_is_resumed_unless_an_update_is_the_cause() {
    let stopped = (c::WITHHELD, true, c::REASON_BOOTS_FAILING);
    let halted = (c::PROGRESSING, false, c::REASON_ROLLOUT_HALTED);
    let advice = |updates: &[_]| next_pool_step(&pool("eu", updates), &[], &[]).to_string();
    assert!(advice(&[stopped]).contains("kubectl px resume eu"));
    assert!(advice(&[stopped, halted]).starts_with("correct the template"));
}

#[test]
fn a_pool_whose_new_machines_are_stopped_is_not_told_to_wait() {
    let updates = [
        (c::PROVISIONED, false, c::REASON_PREEMPTED),
        (c::WITHHELD, true, c::REASON_CREATES_FAILING),
    ];
    let mut member = proxy("eu-1", Phase::Replacing, &updates);
    let boot = Boot::new(Time(Timestamp::UNIX_EPOCH), BootState::Pending);
    member.status.as_mut().unwrap().boot = Some(boot);
    let advice = next_pool_step(&pool("eu", &[]), &[member], &[]).advice;
    assert!(advice.contains("stops new machines"), "{advice}");
}
