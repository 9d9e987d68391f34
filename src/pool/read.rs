//! The first step of a *pass*, which is one reconciliation of a pool. It reads the members from the
//! cache, the writes that the cache does not show yet, the pool's list of proxies, and the bans.

use std::collections::HashSet;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crawl_api::conditions::REASON_INVALID_REFERENCE;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};

use super::context::Context;
use super::expectations::{Expectations, Expected};
use super::harmless_edits::HarmlessEdits;
use super::list;
use super::list::secrets::{ListData, Unreadable};
use super::membership;
use crate::brakes::exhaustion::ExhaustedPlacements;
use crate::brakes::failed_boots::Trials;
use crate::lease_api_client::BanView;
use crate::placement::PlacementState;
use crate::references;

/// What a pass has read.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    /// All members, including those that are being deleted.
    pub proxies: Vec<Arc<Proxy>>,
    /// Writes that the cache does not show yet.
    pub expected: Expected,
    /// The state of each entry of the pool's `placements`.
    pub placements: Vec<PlacementState>,
    /// A message for each placement that has just stopped giving members a machine.
    pub newly_exhausted: Vec<String>,
    /// What the pool knows about machines that pass no probe, if it has had any.
    pub trials: Option<Trials>,
    /// The members that keep their machines after an edit of the template. The caller sets this.
    pub edits: HarmlessEdits,
    /// The pool's list of proxies, if it has one. The caller sets this from [`read_list`].
    pub list: Option<Result<ListData, Unreadable>>,
    /// The names of all Proxies in the namespace. It is empty for a pool without a list.
    pub taken_names: HashSet<String>,
    /// The `maxReplicas` of an AutoScaler that adds members when exits are in cooldown, if any does.
    pub max_replicas_for_cooldowns: Option<usize>,
}

/// Reads the pool's list of proxies, if it has one. Call this before [`read`], so that the members
/// are taken from the cache after the wait for the list, and not before it.
///
/// Returns `Poll::Pending` during the first download of a list.
pub(super) async fn read_list(
    ctx: &Context,
    pool: &ProxyPool,
) -> Poll<Option<Result<ListData, Unreadable>>> {
    let Some(secret) = pool.list_secret() else {
        ctx.forget_list(&pool.uid().unwrap_or_default());
        return Poll::Ready(None);
    };
    let field = "spec.external.listFrom.secretRef.name";
    if let Some(message) = references::secret_name_problem(field, &secret.name) {
        let reason = REASON_INVALID_REFERENCE;
        return Poll::Ready(Some(Err(Unreadable { reason, message })));
    }
    match list::secrets::read(ctx, pool, secret).await {
        Ok(Some(list)) => Poll::Ready(Some(Ok(list))),
        Ok(None) => Poll::Pending,
        Err(problem) => Poll::Ready(Some(Err(problem))),
    }
}

/// Reads the bans of the members, if the pool replaces banned ones. Those of paused members are left out, because a paused
/// Proxy cannot be deleted.
pub(super) async fn read_bans(ctx: &Context, pool: &ProxyPool) -> Option<BanView> {
    let replaces_banned = pool.spec.replace_banned.is_some();
    if !replaces_banned {
        return None;
    }
    let namespace = pool.namespace().unwrap_or_default();
    let mut view = ctx.lease_api.read_bans(&namespace, &pool.name_any()).await;
    if let BanView::Known { bans, .. } = &mut view {
        bans.retain(|ban| {
            let member = ctx
                .proxies
                .get(&ObjectRef::new(&ban.member).within(&namespace));
            member.is_some_and(|member| !member.spec.paused)
        });
    }
    Some(view)
}

/// All Proxies in the pool's namespace.
fn proxies_in_namespace(pool: &ProxyPool, cache: &Store<Proxy>) -> Vec<Arc<Proxy>> {
    cache.state_filter(|proxy| proxy.metadata.namespace == pool.metadata.namespace)
}

/// Picks the pool's members. They are sorted by name, because the cache has no order and the same
/// members should lead to the same writes and messages.
fn members_among(pool: &ProxyPool, mut proxies: Vec<Arc<Proxy>>) -> Vec<Arc<Proxy>> {
    proxies.retain(|proxy| membership::belongs_to(pool, proxy));
    proxies.sort_unstable_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    proxies
}

/// Reads a pool's members and placements. `elapsed` is monotonic time.
pub(super) fn read(
    pool: &ProxyPool,
    cache: &Store<Proxy>,
    expectations: &Expectations,
    exhausted: &ExhaustedPlacements,
    now: Timestamp,
    elapsed: Duration,
) -> Observed {
    let all_proxies = proxies_in_namespace(pool, cache);
    let taken_names = match pool.list_secret() {
        Some(_) => all_proxies.iter().map(|proxy| proxy.name_any()).collect(),
        None => HashSet::new(),
    };
    let proxies = members_among(pool, all_proxies);
    let (mut placements, mut newly_exhausted) = exhausted.update(pool, &proxies, now, elapsed);
    let trials = Trials::update(pool, &proxies, &mut placements, now);
    newly_exhausted.extend(trials.iter().flat_map(|it| it.announce(pool)));
    Observed {
        expected: expectations.unmet(pool, &proxies, elapsed),
        placements,
        newly_exhausted,
        trials,
        proxies,
        edits: HarmlessEdits::default(),
        list: None,
        taken_names,
        max_replicas_for_cooldowns: None,
    }
}
