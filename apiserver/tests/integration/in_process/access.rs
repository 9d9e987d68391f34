//! Tests what happens to a lease whose holder loses a permission that the lease needs. The lease is
//! *suspended* first: it keeps its proxy, but gets no renewal, no password and no other proxy. After thirty
//! seconds it is revoked.
//!
//! Most leases here come from a pool of another namespace, for which the holder needs the verb `lease`. An
//! *offer* is a report with `rotation`, with which a crawler offers its exit in exchange for another. A
//! request returns its status code and its body.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::auth::{Attributes, AuthError, Authorizer, Decision, User};
use aggregated_api::store::testing::FaultyStore;
use aggregated_api::store::{Op, Store};
use async_trait::async_trait;
use lease_apiserver::allocator::pool_info::PoolKey;
use parking_lot::Mutex;
use runtime_kit::SteppedClock;
use serde_json::{Value, json};

use super::fallback::{add_pool, with_closed_pool, with_pools};
use super::sites::{CRAWLER, SITE};
use super::{Caller, LEASES, Server};
use crate::lease;

const MANAGER: Caller = Caller::named("manager");
/// A time in which the server is sure to notice a lost permission. It reuses a permission for 15 seconds, and checks
/// the holders every five.
pub(super) const SECONDS_TO_SUSPEND: u64 = 20;
/// A time in which the server is sure to revoke a lease after a lost permission: [`SECONDS_TO_SUSPEND`], 30 seconds
/// of suspension, and five until the next check.
pub(super) const SECONDS_TO_REVOKE: u64 = 55;
/// The prefix under which the store keeps the identities of the holders.
const HOLDERS: &str = "/internal/holders/";

/// What the cluster's authorizer answers: whether a request is allowed, or `None` if it cannot tell.
type Rule = Box<dyn Fn(&User, &Request<'_>) -> Option<bool> + Send>;

struct Request<'a> {
    verb: &'a str,
    subresource: &'a str,
    name: &'a str,
}

/// Permissions that a test can change. They decide only about existing leases, and allow everything at first.
#[derive(Default)]
pub(super) struct Permissions {
    rule: Mutex<Option<Rule>>,
    /// The user of each access review that the server has asked for.
    reviews: Mutex<Vec<User>>,
}

#[async_trait]
impl Authorizer for Permissions {
    async fn authorize(&self, user: &User, attrs: &Attributes) -> Result<Decision, AuthError> {
        self.reviews.lock().push(user.clone());
        let Attributes::Resource {
            verb,
            subresource,
            name,
            ..
        } = attrs
        else {
            panic!("{attrs:?}");
        };
        let request = Request {
            verb,
            subresource,
            name,
        };
        let rule = self.rule.lock();
        match rule
            .as_ref()
            .map_or(Some(true), |rule| rule(user, &request))
        {
            Some(true) => Ok(Decision::Allow),
            Some(false) => Ok(Decision::Deny(String::new())),
            None => Err(AuthError::Unavailable {
                review: "SubjectAccessReview",
                cause: "the webhook is down".into(),
            }),
        }
    }
}

impl Server {
    /// Replaces the rule that decides on all permissions.
    fn set_rule(&self, rule: impl Fn(&User, &Request<'_>) -> Option<bool> + Send + 'static) {
        *self.permissions.rule.lock() = Some(Box::new(rule));
    }

    pub(super) fn allow_all(&self) {
        self.set_rule(|_, _| Some(true));
    }

    /// Allows everything to the users for whom `is_allowed` holds, and nothing to the others.
    pub(super) fn allow_users(&self, is_allowed: impl Fn(&User) -> bool + Send + 'static) {
        self.set_rule(move |user, _| Some(is_allowed(user)));
    }

    /// Denies this verb to everybody, and allows all others.
    pub(super) fn deny(&self, verb: &'static str) {
        self.set_rule(move |_, request| Some(request.verb != verb));
    }

    /// Lets time pass. Every five seconds, the server checks the holders' permissions, as its controller
    /// would.
    pub(super) async fn pass_seconds(&self, seconds: u64) {
        for _ in 0..seconds / 5 {
            self.clock.advance(Duration::from_secs(5));
            self.context.review_holders().await;
        }
    }

    async fn lease_status(&self, name: &str) -> Value {
        self.get(name).await.unwrap()["status"].clone()
    }

    /// Creates the lease that [`of_pool`] describes, and returns its status.
    async fn lease_from_pool(&self, caller: &Caller, name: &str, more: &Value) -> Value {
        let (code, made) = self.create(caller, &of_pool(name, more)).await;
        assert_eq!(code, 201, "{made}");
        made["status"].clone()
    }

    async fn assert_phase(&self, name: &str, phase: &str) {
        let status = self.lease_status(name).await;
        assert_eq!(status["phase"], phase, "{name}: {status}");
    }

    pub(super) async fn assert_revoked(&self, name: &str, why: &str) {
        self.assert_phase(name, "Revoked").await;
        let status = self.lease_status(name).await;
        let bound = status["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|condition| condition["type"] == "Bound")
            .unwrap();
        assert_eq!(bound["reason"], "AccessLost");
        assert!(bound["message"].as_str().unwrap().contains(why), "{bound}");
    }

    /// The keys of the holders' identities in the store.
    async fn stored_holders(&self) -> Vec<String> {
        let listed = self.context.store.list(HOLDERS, None, None, None).await;
        let records = listed.unwrap().records;
        records
            .iter()
            .map(|record| record.key.to_string())
            .collect()
    }
}

/// The manifest of a lease from the pool `owner/eu`. The fields of `more` are added to its spec.
fn of_pool(name: &str, more: &Value) -> Value {
    let mut spec = json!({"poolRef": {"namespace": "owner", "name": "eu"}, "ttlSeconds": 3600});
    for (field, value) in more.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    lease(name, &spec)
}

/// Starts a server with the pool `owner/eu`. It allows no other namespace, so a holder needs the
/// verb `lease`.
async fn with_pool(exits: usize) -> Server {
    let server = Server::start().await;
    add_pool(&server, "eu", exits, json!({}));
    server
}

/// Asserts that a response has the status code `expected`, and says that the lease is suspended.
#[track_caller]
fn assert_suspended((code, answer): (u16, Value), expected: u16) {
    assert_eq!(code, expected, "{answer}");
    let message = answer["message"].as_str().unwrap();
    assert!(
        message.contains("suspended, because pool owner/eu"),
        "{message}"
    );
}

#[tokio::test]
async fn a_suspended_lease_gets_nothing_more_and_ends_after_thirty_seconds() {
    let server = with_pool(3).await;
    let spec = json!({"target": SITE, "keepsPace": true, "crawl": {"id": "a"}});
    let before = server.lease_from_pool(&CRAWLER, "a", &spec).await;
    server.deny("lease");

    let replace = json!({"result": "OK", "then": "Replace"});
    for caller in [CRAWLER, MANAGER] {
        assert_suspended(server.renew(&caller, "a").await, 403);
        assert_suspended(server.credentials(&caller, "a").await, 403);
        assert_suspended(server.report(&caller, "a", &replace).await, 403);
    }
    assert_suspended(server.create(&CRAWLER, &of_pool("a", &spec)).await, 403);
    // A report that names its sender is safe to repeat, so it gets 503 instead.
    let binding = json!({"proxyUID": before["proxy"]["uid"], "token": before["lastToken"]});
    let sender = json!({"id": "me", "sequence": 1, "totals": {}});
    let repeatable =
        json!({"result": "OK", "then": "Replace", "binding": binding, "sender": sender});
    assert_suspended(server.report(&CRAWLER, "a", &repeatable).await, 503);
    let batch = json!({"items": [{"name": "a", "subresource": "renew"}]});
    let path = format!("{LEASES}/_batch/report");
    let (_, answers) = server
        .call(&CRAWLER, "POST", &path, "application/json", Some(&batch))
        .await;
    assert_eq!(answers["items"][0]["code"], 403, "{answers}");

    // Neither an offer nor a refusal moves the suspended lease to another exit.
    let offer = json!({"result": "OK", "rotation": {}});
    assert_eq!(
        server.report_status("a", &offer).await["rotation"]["outcome"],
        "Kept"
    );
    let refusal =
        json!({"result": "RateLimited", "retryAfterSeconds": 3600, "pace": {"mayMove": true}});
    assert_eq!(server.report_status("a", &refusal).await["phase"], "Bound");

    // Nothing changes for 25 seconds, and after five more the lease is revoked.
    server.pass_seconds(25).await;
    let after = server.lease_status("a").await;
    for field in ["phase", "proxy", "lastToken", "expiresAt"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    server.clock.advance(Duration::from_secs(5));
    let (code, answer) = server.renew(&CRAWLER, "a").await;
    assert_eq!(code, 409, "{answer}");
    assert_eq!(answer["reason"], "LeaseRevoked");
    assert!(
        answer["message"]
            .as_str()
            .unwrap()
            .contains("pool owner/eu"),
        "{answer}"
    );
    server
        .assert_revoked("a", "pool owner/eu is not open")
        .await;
    assert_eq!(server.active(), 0);
}

/// The response to a repeated offer normally has the lease's new proxy with its password. Once the lease is
/// suspended, the repeat is refused instead.
#[tokio::test]
async fn the_repeat_of_an_offer_shows_a_suspended_lease_no_password() {
    let server = with_pool(2).await;
    let spec = json!({"target": SITE, "keepsPace": true, "crawl": {"id": "a"}});
    let first = server.lease_from_pool(&CRAWLER, "a", &spec).await;
    let offer = json!({
        "result": "OK", "rotation": {}, "sender": {"id": "me", "sequence": 1, "totals": {}},
        "binding": {"proxyUID": first["proxy"]["uid"], "token": first["lastToken"]},
    });
    assert_eq!(
        server.report_status("a", &offer).await["rotation"]["outcome"],
        "Exchanged"
    );
    server.deny("lease");
    server.pass_seconds(SECONDS_TO_SUSPEND).await;
    assert_suspended(server.report(&CRAWLER, "a", &offer).await, 503);
}

#[tokio::test]
async fn the_controller_ends_the_leases_of_a_silent_holder_within_a_minute_with_few_reviews() {
    let server = with_pool(1).await;
    for number in 0..20 {
        server
            .lease_from_pool(&CRAWLER, &format!("a-{number}"), &Value::Null)
            .await;
    }
    server
        .lease_from_pool(&Caller::named("other"), "b", &Value::Null)
        .await;
    server.pass_seconds(5).await;
    // A holder needs two permissions: to create leases, and the verb `lease` on the pool.
    assert_eq!(
        server.permissions.reviews.lock().len(),
        4,
        "two for each holder"
    );

    server.set_rule(|user, request| Some(user.name == "other" || request.verb != "lease"));
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    for number in 0..20 {
        server
            .assert_revoked(&format!("a-{number}"), "pool owner/eu")
            .await;
    }
    server.assert_phase("b", "Bound").await;
    // The server reviews each holder, and not each of the 21 leases.
    assert!(server.permissions.reviews.lock().len() < 30);
    server.pass_seconds(5).await;
    // The identities of the revoked leases' holder are deleted, and only that of `b` is left.
    assert_eq!(server.stored_holders().await.len(), 1);

    // This time only the clock drives the controller.
    server.deny("lease");
    let has_ended = async || {
        server.clock.advance(Duration::from_secs(1));
        (server.lease_status("b").await["phase"] != "Bound").then_some(())
    };
    server.until("the end of the lease", has_ended).await;
    server.assert_revoked("b", "pool owner/eu").await;
}

/// The pods of one ServiceAccount. Each has a lease of its own name in [`with_idle_pods`].
const PODS: [&str; 4] = ["w-0", "w-1", "w-2", "w-3"];

/// The user of a pod whose uid is its name.
fn in_pod(name: &'static str) -> Caller {
    Caller::named("system:serviceaccount:crawlers:worker").in_pod(name, name)
}

fn is_of_pod(user: &User, name: &str) -> bool {
    user.extra.values().flatten().any(|value| value == name)
}

async fn with_idle_pods() -> Server {
    let server = with_pool(1).await;
    for pod in PODS {
        server.pod(pod, pod);
        server
            .lease_from_pool(&in_pod(pod), pod, &Value::Null)
            .await;
    }
    server
}

#[tokio::test]
async fn the_idle_pods_of_a_service_account_share_their_reviews_and_lose_their_pool_together() {
    let server = with_idle_pods().await;
    server.pass_seconds(5).await;
    let reviews = server.permissions.reviews.lock().len();
    assert_eq!(reviews, 2, "one for each permission");

    server.deny("lease");
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    for pod in PODS {
        server.assert_revoked(pod, "pool owner/eu").await;
    }
}

#[tokio::test]
async fn the_denial_of_one_idle_pod_acts_from_its_next_request() {
    let server = with_idle_pods().await;
    server.allow_users(|user| !is_of_pod(user, "w-0"));
    server.pass_seconds(120).await;
    server.assert_phase("w-0", "Bound").await;

    // What the ServiceAccount may do neither serves this request, nor ends the suspension.
    assert_eq!(server.renew(&in_pod("w-0"), "w-0").await.0, 403);
    server.pass_seconds(30).await;
    server.assert_revoked("w-0", "may not create").await;
    server.assert_phase("w-1", "Bound").await;
}

#[tokio::test]
async fn a_pod_keeps_its_lease_if_it_may_do_more_than_its_service_account() {
    let server = with_idle_pods().await;
    server.allow_users(|user| is_of_pod(user, "w-0"));
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server.assert_revoked("w-1", "may not create").await;
    server.pass_seconds(60).await;
    server.assert_phase("w-0", "Bound").await;
}

#[tokio::test]
async fn a_waiting_lease_is_checked_with_the_attributes_of_its_pod() {
    let server = with_pool(0).await;
    server.pod("w-0", "w-0");
    let waits = json!({"waitSeconds": 3600});
    server.lease_from_pool(&in_pod("w-0"), "a", &waits).await;
    server.allow_users(|user| !is_of_pod(user, "w-0"));
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server.assert_revoked("a", "may not create").await;
}

/// If a start read all holders at once, it would need more memory than the running server.
#[tokio::test]
async fn a_start_reads_the_holders_in_pages_and_misses_none() {
    let store = FaultyStore::in_memory().unwrap();
    let server = Server::start_on(Arc::<FaultyStore>::clone(&store), SteppedClock::default()).await;
    add_pool(&server, "eu", 1, json!({}));
    server.lease_from_pool(&CRAWLER, "a", &Value::Null).await;
    // These holders belong to no lease, and their keys come before that of the real one.
    let real = server.stored_holders().await;
    let record = store.get(&real[0]).await.unwrap().unwrap().value;
    for hundred in 0..11 {
        let put = |number| {
            Op::Put(
                format!("{HOLDERS}-{hundred}-{number}").into(),
                record.clone(),
            )
        };
        let puts = (0..100).map(put).collect();
        store.txn(Vec::new(), puts).await.unwrap();
    }

    let server = server.restarted(Duration::from_secs(1)).await;
    assert!(store.longest_listing() <= 1000);
    assert_eq!(server.stored_holders().await, real);
    add_pool(&server, "eu", 1, json!({}));
    server.deny("lease");
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server.assert_revoked("a", "pool owner/eu").await;
}

#[tokio::test]
async fn a_permission_that_returns_within_thirty_seconds_costs_no_lease() {
    let server = with_pool(1).await;
    server.lease_from_pool(&CRAWLER, "a", &Value::Null).await;
    // In each round, the server notices the denial after 20 seconds. The permission returns 29
    // seconds later, just before the lease would be revoked.
    for _ in 0..3 {
        server.deny("lease");
        server.clock.advance(Duration::from_secs(20));
        assert_suspended(server.renew(&CRAWLER, "a").await, 403);
        server.clock.advance(Duration::from_secs(29));
        assert_suspended(server.renew(&CRAWLER, "a").await, 403);
        server.allow_all();
        server.clock.advance(Duration::from_secs(1));
        assert_eq!(server.renew(&CRAWLER, "a").await.0, 201);
    }
}

#[tokio::test]
async fn a_failed_check_neither_ends_a_lease_nor_lifts_its_suspension() {
    let server = with_pool(1).await;
    server.lease_from_pool(&CRAWLER, "a", &Value::Null).await;
    // The rule `None` makes every check fail, as if the authorizer were down.
    server.set_rule(|_, _| None);
    server.pass_seconds(120).await;
    assert_eq!(server.renew(&CRAWLER, "a").await.0, 201);

    server.deny("lease");
    server.pass_seconds(SECONDS_TO_SUSPEND).await;
    server.set_rule(|_, _| None);
    server.pass_seconds(120).await;
    assert_suspended(server.renew(&CRAWLER, "a").await, 403);
    // The suspension ends once the denied verb is allowed, although the other checks still fail.
    server.set_rule(|_, request| (request.verb == "lease").then_some(true));
    server.pass_seconds(10).await;
    assert_eq!(server.renew(&CRAWLER, "a").await.0, 201);
}

#[tokio::test]
async fn names_and_labels_close_a_pool_but_its_deletion_and_an_invalid_selector_do_not() {
    let by_name = json!({"allowedNamespaces": {"names": ["crawlers"]}});
    let by_label = json!({"allowedNamespaces": {"selector": {"matchLabels": {"team": "shop"}}}});
    let expression = json!({"key": "team", "operator": "Near"});
    let invalid = json!({"allowedNamespaces": {"selector": {"matchExpressions": [expression]}}});
    let server = with_pool(1).await;
    server.deny("lease");
    // Nobody has the verb `lease` here, so only the pool's `allowedNamespaces` can open it to the lease.
    let set_pool_spec = |spec: &Value| add_pool(&server, "eu", 0, spec.clone());

    // The lease outlasts an invalid selector and the deletion of its pool. It is revoked only when the pool is back
    // and no longer names the namespace.
    set_pool_spec(&by_name);
    server
        .lease_from_pool(&CRAWLER, "named", &Value::Null)
        .await;
    server.pass_seconds(60).await;
    set_pool_spec(&invalid);
    server.pass_seconds(60).await;
    server.context.cluster.remove_pool(&PoolKey {
        namespace: "owner".into(),
        name: "eu".into(),
    });
    server.pass_seconds(60).await;
    assert_eq!(server.renew(&CRAWLER, "named").await.0, 201);
    set_pool_spec(&json!({}));
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server
        .assert_revoked("named", "not open to namespace \"crawlers\"")
        .await;

    // This lease is revoked when its namespace loses the label that the pool selects.
    set_pool_spec(&by_label);
    server
        .lookup
        .labels
        .lock()
        .insert("team".to_owned(), "shop".to_owned());
    server
        .lease_from_pool(&CRAWLER, "labelled", &Value::Null)
        .await;
    server.pass_seconds(60).await;
    assert_eq!(server.renew(&CRAWLER, "labelled").await.0, 201);
    server.lookup.labels.lock().clear();
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server
        .assert_revoked("labelled", "not open to namespace \"crawlers\"")
        .await;
}

#[tokio::test]
async fn every_lease_needs_the_permission_to_create_it_but_none_to_renew_it() {
    let server = with_pool(1).await;
    server.pool("eu");
    server.pool_member("member", 5);
    let specs = [
        ("any", json!({"ttlSeconds": 3600})),
        (
            "own",
            json!({"ttlSeconds": 3600, "poolRef": {"name": "eu"}}),
        ),
        ("foreign", of_pool("foreign", &Value::Null)["spec"].clone()),
    ];
    for (name, spec) in &specs {
        assert_eq!(server.create(&CRAWLER, &lease(name, spec)).await.0, 201);
    }
    let path = format!("{LEASES}/applied?fieldManager=test");
    let manifest = of_pool("applied", &Value::Null);
    let (code, made) = server
        .call(
            &CRAWLER,
            "PATCH",
            &path,
            "application/apply-patch+yaml",
            Some(&manifest),
        )
        .await;
    assert_eq!(code, 201, "{made}");

    // Losing the subresources, such as `renew`, ends no lease.
    server.set_rule(|_, request| Some(request.subresource.is_empty()));
    server.pass_seconds(60).await;
    assert_eq!(server.active(), 4);
    // Then the holder may create only the lease named `applied`.
    server.set_rule(|_, request| Some(request.verb == "lease" || request.name == "applied"));
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    for (name, _) in &specs {
        server
            .assert_revoked(name, "may not create proxyleases")
            .await;
    }
    server.assert_phase("applied", "Bound").await;
}

/// Only the group `shoppers` is allowed after the restart, so the leases `a` and `b` survive only if the server has
/// stored their holders' groups. A manager's request or a dry run does not replace that identity, but a real request
/// of the holder does.
#[tokio::test]
async fn the_whole_identity_of_the_holder_counts_and_outlasts_a_restart_unseen() {
    let member = CRAWLER.in_group("shoppers");
    let only_members = |user: &User, _: &Request<'_>| Some(user.in_group("shoppers"));
    let server = with_pool(1).await;
    server.pod("worker", "uid-worker");
    let in_pod = Caller::named("system:serviceaccount:crawlers:worker")
        .in_group("shoppers")
        .in_pod("worker", "uid-worker");
    server.lease_from_pool(&in_pod, "a", &Value::Null).await;
    server.lease_from_pool(&member, "b", &Value::Null).await;
    server.lease_from_pool(&member, "c", &Value::Null).await;

    let server = server.restarted(Duration::from_secs(1)).await;
    add_pool(&server, "eu", 1, json!({}));
    server.set_rule(only_members);
    assert_eq!(server.renew(&MANAGER, "a").await.0, 201);
    assert_eq!(server.credentials(&CRAWLER, "b?dryRun=All").await.0, 201);
    // The holder's next token lacks the group.
    server.clock.advance(Duration::from_secs(20));
    assert_eq!(server.renew(&CRAWLER, "c").await.0, 403);
    server.pass_seconds(60).await;
    server.assert_phase("a", "Bound").await;
    server.assert_phase("b", "Bound").await;
    server.assert_revoked("c", "may not create").await;
    // The reviews are about the holders, with their uid and their pod's name and uid, and never
    // about the manager. The group is not visible in the leases.
    let reviews = server.permissions.reviews.lock().clone();
    assert!(reviews.iter().all(|user| user.name != "manager"));
    assert!(
        reviews
            .iter()
            .any(|user| user.extra.len() == 2 && user.uid == "uid-of-user")
    );
    assert!(!json!(server.list().await).to_string().contains("shoppers"));
}

#[tokio::test]
async fn a_lease_from_an_older_store_waits_for_the_next_request_of_its_holder() {
    let server = with_pool(1).await;
    server.lease_from_pool(&CRAWLER, "a", &Value::Null).await;
    // A store of an earlier release has no identities of holders.
    let stored = server.stored_holders().await;
    let deletes = stored.into_iter().map(|key| Op::Delete(key.into()));
    server
        .context
        .store
        .txn(Vec::new(), deletes.collect())
        .await
        .unwrap();

    let server = server.restarted(Duration::from_secs(1)).await;
    add_pool(&server, "eu", 1, json!({}));
    server.deny("lease");
    server.pass_seconds(120).await;
    assert_eq!(server.renew(&MANAGER, "a").await.0, 201);
    assert!(server.permissions.reviews.lock().is_empty());
    // The holder's own request tells the server who to check.
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(server.patch(&CRAWLER, "a", &label).await.0, 200);
    server.pass_seconds(5).await;
    assert_eq!(server.stored_holders().await.len(), 1);
    server.pass_seconds(25).await;
    server.assert_revoked("a", "pool owner/eu").await;
}

/// Four leases wait for one exit, in the order `a`, `second`, `third`, `b`. While the holder of `a` has no
/// permission, `second` overtakes it. When the permission is back, `a` still comes before `third`.
#[tokio::test]
async fn a_suspended_lease_that_waits_leaves_the_slot_to_others_and_keeps_its_place() {
    let other = Caller::named("other");
    let waits = json!({"target": SITE, "waitSeconds": 3600});
    let server = with_pool(1).await;
    server.lease_from_pool(&other, "first", &waits).await;
    for (caller, name) in [
        (CRAWLER, "a"),
        (other, "second"),
        (other, "third"),
        (CRAWLER, "b"),
    ] {
        assert_eq!(
            server.lease_from_pool(&caller, name, &waits).await["phase"],
            "Pending"
        );
    }
    // Deletes the lease that has the only exit, and waits until the lease `to` has got it.
    let hand_over = async |from: &str, to: &str| {
        assert_eq!(server.delete(&MANAGER, from).await.0, 200);
        let is_bound = async || (server.lease_status(to).await["phase"] == "Bound").then_some(());
        server.until(to, is_bound).await;
    };
    let only_other = |user: &User, _: &Request<'_>| Some(user.name == "other");
    server.set_rule(only_other);
    hand_over("first", "second").await;
    server.assert_phase("a", "Pending").await;

    server.allow_all();
    server.pass_seconds(10).await;
    hand_over("second", "a").await;
    // A lease that stays suspended is revoked, even if it has never had a proxy.
    server.set_rule(only_other);
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server.assert_revoked("b", "may not create").await;
    assert_eq!(server.lease_status("b").await["proxy"], Value::Null);
}

#[tokio::test]
async fn a_lease_in_a_fallback_pool_ends_when_its_holder_loses_that_pool() {
    // The site has refused the lease's first pool, so the lease `a` has a proxy of the fallback pool `dear`.
    let server = with_closed_pool().await;
    server.deny("lease");
    server.pass_seconds(SECONDS_TO_REVOKE).await;
    server.assert_revoked("a", "pool owner/dear").await;
}

#[tokio::test]
async fn a_lease_does_not_move_into_a_fallback_pool_that_its_holder_has_lost() {
    let server = with_pools(Server::start().await, 4);
    let spec = json!({"poolRef": {"namespace": "owner", "name": "cheap"}, "target": SITE, "crawl": {"id": "a"}});
    assert_eq!(
        server.lease_from_pool(&CRAWLER, "a", &spec).await["fallbackPools"],
        json!(["dear"])
    );
    server.deny("lease");
    // Sixteen such reports would normally close the pool `cheap`, and move the lease to `dear`.
    let fallback_worked = json!({"result": "OK", "fallbackWorked": true, "then": "Replace"});
    for _ in 0..20 {
        server.report_status("a", &fallback_worked).await;
        let pool = async || {
            server.lease_status("a").await["pool"]
                .as_str()
                .map(str::to_owned)
        };
        assert_eq!(server.until("a proxy", pool).await, "cheap");
    }
}

#[tokio::test]
async fn leases_can_be_selected_by_their_holder() {
    let name = "system:serviceaccount:crawlers:crawler";
    let server = with_pool(1).await;
    server
        .lease_from_pool(&Caller::named(name), "a", &Value::Null)
        .await;
    server.lease_from_pool(&MANAGER, "b", &Value::Null).await;
    let path = format!("{LEASES}?fieldSelector=status.holder.username%3D{name}");
    let list = server.read(&path).await.unwrap();
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
    assert_eq!(list["items"][0]["metadata"]["name"], "a");
}
