//! Tests who replaces an instance that no longer matches its spec or its Secrets, which is called
//! *drift*, and what the status shows until then.
//!
//! A member of a pool normally *asks its pool* by setting the condition `Drifted`, and stays in
//! use. A Proxy that was edited, or has no pool, replaces its own instance.

use crawl_api::names;
use crawl_api::pool::{ProxyPool, ProxyPoolSpec, ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::{DeletionPolicy, Phase};
use kube::{Resource, ResourceExt};

use super::super::plan::plan;
use super::super::secrets::{ProxyAuth, secret_credentials};
use super::super::state::ProxyState;
use super::tests::{
    NOW, at, ready_proxy, request, seen_healthy, set_created_with, status_after, with_effect,
};
use super::*;
use crate::spec_hash;

/// The action with which a Proxy begins to replace its own instance.
const REPLACES_ITSELF: Action = Action::Drain(TerminationCause::SpecChanged);

/// A ready member whose instance was created with the cloud-init `old`.
fn member() -> Proxy {
    let mut proxy = ready_proxy();
    let template = ProxyTemplate {
        metadata: TemplateMetadata::default(),
        spec: proxy.spec.clone(),
    };
    let mut pool = ProxyPool::new("eu", ProxyPoolSpec::of(template));
    pool.metadata.uid = Some("pool".into());
    proxy.metadata.owner_references = Some(vec![pool.controller_owner_ref(&()).unwrap()]);
    proxy.status.as_mut().unwrap().provider_id = Some("mock://a/1".into());
    set_created_with(&mut proxy, &request("old", 3128));
    annotate_with_spec(&mut proxy, names::ANNOTATION_INSTANCE_FIELDS_HASH);
    proxy
}

/// Stores the hash of the Proxy's present spec in the annotation `key`.
fn annotate_with_spec(proxy: &mut Proxy, key: &str) {
    let hash = spec_hash::of_template(&proxy.spec);
    proxy.annotations_mut().insert(key.into(), hash);
}

/// What the operator reads if the instance is healthy and the Secret has this cloud-init. With
/// `None`, the Secret cannot be used.
fn with_secret(cloud_init: Option<&str>) -> Observed {
    Observed {
        request: cloud_init.map(|cloud_init| request(cloud_init, 3128)),
        ..seen_healthy()
    }
}

/// Reconciles the Proxy once without any I/O. It updates the status, and returns the planned
/// action.
fn pass(proxy: &mut Proxy, observed: &Observed) -> Action {
    let action = plan(ProxyState::new(proxy, observed, at(NOW)));
    proxy.status = Some(status_after(proxy, observed, action));
    action
}

/// A member that has asked its pool for a replacement, because its cloud-init has changed.
fn drifted_member() -> Proxy {
    let mut proxy = member();
    pass(&mut proxy, &with_secret(Some("new")));
    proxy
}

#[test]
fn after_a_change_of_its_secret_a_member_stays_in_use_and_asks_its_pool() {
    let mut proxy = member();
    let action = pass(&mut proxy, &with_secret(Some("new")));
    assert_eq!(action, Action::PublishEndpoint);
    assert_eq!(proxy.drifted_since(), Some(at(NOW)));
    assert_eq!(proxy.condition(c::DRIFTED).unwrap().reason, "SecretChanged");
    assert_eq!(proxy.phase(), Phase::Ready);
    assert_eq!(proxy.accepts_leases(), Ok(()));
}

#[test]
fn a_member_whose_password_is_due_asks_its_pool() {
    let mut proxy = member();
    let mut observed = with_secret(Some("old"));
    observed.auth = ProxyAuth::RotationDue(secret_credentials("1"));
    assert_eq!(pass(&mut proxy, &observed), Action::PublishEndpoint);
    assert_eq!(proxy.condition(c::DRIFTED).unwrap().reason, "RotationDue");
}

#[test]
fn the_drift_lasts_while_the_secret_cannot_be_used_and_ends_when_it_is_reverted() {
    let mut proxy = drifted_member();
    pass(&mut proxy, &with_secret(None));
    assert!(proxy.drifted_since().is_some());
    pass(&mut proxy, &with_secret(Some("old")));
    assert_eq!(proxy.condition(c::DRIFTED), None);
    pass(&mut proxy, &with_secret(None));
    assert_eq!(proxy.condition(c::DRIFTED), None);
}

#[test]
fn an_edited_or_orphaned_member_replaces_its_own_instance() {
    let changes: [fn(&mut Proxy); 2] = [
        |proxy| proxy.spec.port = 8080,
        |proxy| proxy.metadata.owner_references = None,
    ];
    for change in changes {
        let mut proxy = drifted_member();
        change(&mut proxy);
        assert_eq!(pass(&mut proxy, &with_secret(Some("new"))), REPLACES_ITSELF);
        assert_eq!(proxy.condition(c::DRIFTED), None);
    }
}

#[test]
fn a_member_whose_instance_would_be_abandoned_replaces_it_itself() {
    let mut proxy = member();
    proxy.spec.deletion_policy = DeletionPolicy::Abandon;
    assert_eq!(pass(&mut proxy, &with_secret(Some("new"))), REPLACES_ITSELF);
    assert_eq!(proxy.condition(c::DRIFTED), None);
}

#[test]
fn a_change_in_place_is_not_an_edit() {
    let mut proxy = member();
    // This field can change without a new instance.
    proxy.spec.max_leases += 1;
    proxy.metadata.generation = Some(5);
    pass(&mut proxy, &with_secret(Some("new")));
    assert!(proxy.drifted_since().is_some());
}

#[test]
fn a_replacement_that_has_begun_is_finished() {
    let mut proxy = member();
    let observed = with_secret(Some("new"));
    proxy.status = Some(status_after(&proxy, &observed, REPLACES_ITSELF));
    assert_eq!(pass(&mut proxy, &observed), REPLACES_ITSELF);
}

#[test]
fn a_member_of_an_older_release_asks_its_pool_if_it_is_known_to_be_unedited() {
    let action = |change: fn(&mut Proxy)| {
        let mut proxy = member();
        let annotations = proxy.annotations_mut();
        annotations.remove(names::ANNOTATION_INSTANCE_FIELDS_HASH);
        change(&mut proxy);
        pass(&mut proxy, &with_secret(Some("new")))
    };
    let is_first_generation = |proxy: &mut Proxy| proxy.metadata.generation = Some(1);
    let is_template =
        |proxy: &mut Proxy| annotate_with_spec(proxy, names::ANNOTATION_TEMPLATE_HASH);
    assert_eq!(action(is_first_generation), Action::PublishEndpoint);
    assert_eq!(action(is_template), Action::PublishEndpoint);
    assert_eq!(action(|_| ()), REPLACES_ITSELF);
}

#[test]
fn a_paused_member_stays_drifted_so_that_its_pool_knows_it_is_outdated() {
    let mut proxy = drifted_member();
    proxy.spec.paused = true;
    pass(&mut proxy, &Observed::empty(ReconcileMode::Paused));
    assert!(proxy.drifted_since().is_some());
}

#[test]
fn a_member_without_an_instance_is_not_drifted_because_its_next_one_gets_the_new_secret() {
    let mut proxy = drifted_member();
    let mut observed = with_secret(Some("new"));
    let instance = Box::new(observed.instance.take().unwrap());
    let created = Effect::InstanceFound {
        instance,
        operation: None,
    };
    for (action, effect) in [
        (Action::ClearId, Effect::InstanceGone),
        (Action::Create, created),
    ] {
        proxy.status = Some(with_effect(&proxy, &observed, action, &effect, None));
        assert_eq!(proxy.drifted_since(), None);
    }
}
