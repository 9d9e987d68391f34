//! Tells the operator which proxies a site has banned, so that a pool with `replaceBanned` can replace them.
//!
//! Replacing a machine costs money, so not every report may cause it. The *owner* of a proxy is its namespace, and any
//! other namespace that leases it is a *tenant*. Only the bans of the owner count, and those of the tenants that the
//! pool trusts.
//!
//! The end of a cooldown cannot tell the operator how long such a ban lasts, because an exit has only one cooldown for
//! a site. If the owner reports a ban of 10 minutes and an untrusted tenant prolongs the cooldown to an hour, only the
//! 10 minutes count. So a cooldown also holds two bans with ends of their own: the owner's, and one tenant's.
//!
//! The first half of this file records these bans, and the second half lists them. Trust is checked when they are
//! listed, so a change of the pool also applies to the bans that exist.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::ban_replacement::{KeptFor, MemberBan};
use crawl_api::target;

use super::State;
use super::bans::RefusalReport;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::ban_history::BanKind;
use crate::allocator::limits::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey, ReportedBan};
use crate::allocator::limits::visits::Visits;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::ProxyId;

/// A ban that may replace a member of a pool.
struct CountedBan<'a> {
    site: &'a str,
    ban: &'a ReportedBan,
    time_left: Duration,
}

impl RefusalReport {
    /// The uid of the proxy, if the report is a ban that another address could avoid.
    fn replaceable_proxy(&self) -> Option<&Arc<str>> {
        let is_ban = self.refusal == BanKind::Banned;
        if is_ban {
            self.banned_proxy.as_ref()
        } else {
            None
        }
    }

    fn is_from_owner(&self) -> bool {
        self.lease_namespace == self.proxy_namespace
    }

    fn shared_cooldown_key(&self) -> CooldownKey {
        let shared = true;
        CooldownKey::for_exit(&self.proxy_namespace, &self.exit, &self.target, shared)
    }
}

/// Returns a ban that was reported again, with the later of its own end and the end that the report asks for.
fn prolonged(ban: ReportedBan, report: &RefusalReport) -> ReportedBan {
    let ends_at = ban.ends_at.max(report.wanted_end());
    ReportedBan { ends_at, ..ban }
}

/// Recording bans. Every `random` is between 0 and 1, and varies the length of a new ban.
impl State {
    /// Records the report if it is a ban of the owner. Returns the owner's ban that the cooldown should hold in place
    /// of `known`.
    pub(super) fn record_owner_ban(
        &mut self,
        report: &RefusalReport,
        known: Option<ReportedBan>,
        is_repeated: bool,
        random: f64,
    ) -> Option<ReportedBan> {
        let Some(proxy_uid) = report.replaceable_proxy() else {
            return known;
        };
        if !report.is_from_owner() {
            return known;
        }
        if is_repeated && let Some(ban) = known {
            return Some(prolonged(ban, report));
        }
        Some(self.record_new_ban(report, proxy_uid, random))
    }

    /// Records the report if it is a ban of a tenant. Returns the tenant and the ban that the cooldown should hold in
    /// place of `known`.
    ///
    /// This is only for a shared cooldown. That is in the owner's namespace and names its reporter, so the ban reveals
    /// nothing new to the owner. Once a tenant has started too many of those, its cooldowns apply only to itself, and
    /// replace no proxy.
    pub(super) fn record_tenant_ban(
        &mut self,
        report: &RefusalReport,
        known: Option<(Arc<str>, ReportedBan)>,
        is_repeated: bool,
        random: f64,
    ) -> Option<(Arc<str>, ReportedBan)> {
        let Some(proxy_uid) = report.replaceable_proxy() else {
            return known;
        };
        if report.is_from_owner() {
            return known;
        }
        let reporter = &report.lease_namespace;
        if let Some((tenant, ban)) = known {
            if tenant == *reporter {
                if is_repeated {
                    return Some((tenant, prolonged(ban, report)));
                }
            } else if self.must_stay(&tenant, &ban) {
                return Some((tenant, ban));
            }
        }
        let ban = self.record_new_ban(report, proxy_uid, random);
        Some((Arc::clone(reporter), ban))
    }

    /// Whether no other tenant may displace this ban, because it still lasts and may replace its proxy.
    fn must_stay(&self, tenant: &str, ban: &ReportedBan) -> bool {
        ban.ends_at > self.now && self.is_uid_replaced_if_banned(&ban.proxy_uid, tenant)
    }

    /// Adds a new ban to the history of the exit and to the visits of the proxy, and returns it.
    fn record_new_ban(
        &mut self,
        report: &RefusalReport,
        proxy_uid: &Arc<str>,
        random: f64,
    ) -> ReportedBan {
        let now = self.now;
        let reporter = &report.lease_namespace;
        // Only the bans of the owner and of trusted tenants get longer each time.
        let length =
            if report.is_from_owner() || self.is_uid_replaced_if_banned(proxy_uid, reporter) {
                let history = report.shared_history();
                self.ban_history.add_owner_ban(&history, random)
            } else {
                self.ban_history.first_ban_cooldown(random)
            };
        let id = self.proxies.id(proxy_uid);
        let visits = id.and_then(|id| self.visits(id, reporter));
        let refused_at_once = match visits {
            Some(visits) => visits.add_ban(&report.target, now),
            None => false,
        };
        ReportedBan {
            ends_at: report.wanted_end().max(now + length),
            proxy_uid: Arc::clone(proxy_uid),
            refused_at_once,
        }
    }

    /// Adds a ban to a cooldown that an earlier report has started without it, for example one of another namespace, or
    /// one of a 429. Returns the changed cooldown, or `None` if nothing was missing.
    pub(super) fn add_missing_ban(
        &mut self,
        report: &RefusalReport,
        random: f64,
    ) -> Option<Cooldown> {
        let proxy_uid = report.replaceable_proxy()?;
        let reporter = &report.lease_namespace;
        let key = report.shared_cooldown_key();
        let known = self.proxies.cooldowns().get(&key)?;
        let is_missing = if report.is_from_owner() {
            known.owner_ban.is_none()
        } else {
            known.tenant_ban.is_none() && known.reporter.as_ref() == Some(reporter)
        };
        if !is_missing {
            return None;
        }
        let mut cooldown = known.clone();
        let ban = self.record_new_ban(report, proxy_uid, random);
        if report.is_from_owner() {
            cooldown.owner_ban = Some(ban);
        } else {
            cooldown.tenant_ban = Some((Arc::clone(reporter), ban));
        }
        self.start_cooldown(cooldown.clone());
        Some(cooldown)
    }

    /// Records that a lease of this namespace has got the proxy. If the site bans the proxy soon after its first visit,
    /// the ban is marked as `refused_at_once`.
    pub(super) fn count_visit(&mut self, id: ProxyId, target: Option<&Arc<str>>, namespace: &str) {
        let now = self.now;
        if let Some(visits) = self.visits(id, namespace) {
            let target = target.map_or_else(|| ALL_TARGETS.into(), Arc::clone);
            visits.add_lease(&target, now);
        }
    }

    /// Records that a site has accepted the proxy.
    pub(crate) fn count_acceptance(&mut self, proxy_uid: &str, target: &Arc<str>, namespace: &str) {
        let now = self.now;
        let id = self.proxies.id(proxy_uid);
        if let Some(visits) = id.and_then(|id| self.visits(id, namespace)) {
            visits.add_success(target, now);
        }
    }

    /// Whether the proxy's pool replaces the members for which this namespace reports bans.
    pub(super) fn is_replaced_if_banned(&self, id: ProxyId, namespace: &str) -> bool {
        let info = self.proxies.get(id).and_then(TrackedProxy::info);
        let Some(pool) = info.and_then(|info| info.pool.as_ref()) else {
            return false;
        };
        let is_owner = *pool.namespace == *namespace;
        if is_owner || self.pool_trusts(pool, namespace) {
            self.proxies.pool(pool).is_some_and(|it| it.replaces_banned)
        } else {
            false
        }
    }

    /// [`Self::is_replaced_if_banned`] for the proxy with this uid. It is `false` if that proxy is gone.
    fn is_uid_replaced_if_banned(&self, proxy_uid: &str, namespace: &str) -> bool {
        let id = self.proxies.id(proxy_uid);
        id.is_some_and(|id| self.is_replaced_if_banned(id, namespace))
    }

    /// Whether a tenant is among the `trustedNamespaces` of a pool.
    fn pool_trusts(&self, pool: &PoolKey, tenant: &str) -> bool {
        let mut trusted = self.trusted_namespaces.get(pool).into_iter().flatten();
        trusted.any(|name| name == tenant)
    }

    pub(crate) fn set_trusted_namespaces(&mut self, pool: &PoolKey, names: &[String]) {
        if names.is_empty() {
            self.trusted_namespaces.remove(pool);
        } else {
            self.trusted_namespaces.insert(pool.clone(), names.to_vec());
        }
    }

    /// The first visits of a proxy to each site. They are kept only if the bans of this namespace may replace the
    /// proxy.
    fn visits(&mut self, id: ProxyId, namespace: &str) -> Option<&mut Visits> {
        if !self.is_replaced_if_banned(id, namespace) {
            return None;
        }
        self.proxies.get_mut(id).map(TrackedProxy::visits_mut)
    }
}

/// Listing bans for the operator.
impl State {
    /// The bans that may replace a pool's members, sorted by member and site, and the number of those that untrusted
    /// namespaces have reported.
    pub(crate) fn member_bans(&mut self, pool: &PoolKey) -> (Vec<MemberBan>, usize) {
        let members = self.proxies.candidates(&Candidates::Pool(pool.clone()));
        let blocks_any = self.sites.blocks_any(&pool.namespace);
        let mut bans = Vec::new();
        let mut ignored = 0;
        for id in members {
            let Some(proxy) = self.proxies.get(id) else {
                continue;
            };
            let mut counted = Vec::new();
            for cooldown in self.owner_cooldowns(proxy) {
                if let Some(ban) = self.counted_ban(pool, cooldown) {
                    counted.push(ban);
                } else if self.has_lasting_tenant_ban(cooldown) {
                    ignored += 1;
                }
            }
            bans.extend(self.describe_bans(id, proxy, &counted, blocks_any));
        }
        bans.sort_by(|a, b| (&a.member, &a.site).cmp(&(&b.member, &b.site)));
        (bans, ignored)
    }

    /// The ban of a cooldown that may replace a member of `pool`: the owner's or a trusted tenant's, whichever ends
    /// later. It is `None` if neither still lasts.
    fn counted_ban<'a>(&self, pool: &PoolKey, cooldown: &'a Cooldown) -> Option<CountedBan<'a>> {
        let of_trusted_tenant = match &cooldown.tenant_ban {
            Some((tenant, ban)) if self.pool_trusts(pool, tenant) => Some(ban),
            Some(_) | None => None,
        };
        let ban = [of_trusted_tenant, cooldown.owner_ban.as_ref()]
            .into_iter()
            .flatten()
            .filter(|ban| !self.time_left(cooldown, ban).is_zero())
            .max_by_key(|ban| ban.ends_at)?;
        Some(CountedBan {
            site: &cooldown.target,
            ban,
            time_left: self.time_left(cooldown, ban),
        })
    }

    fn has_lasting_tenant_ban(&self, cooldown: &Cooldown) -> bool {
        let Some((_, ban)) = &cooldown.tenant_ban else {
            return false;
        };
        !self.time_left(cooldown, ban).is_zero()
    }

    fn time_left(&self, cooldown: &Cooldown, ban: &ReportedBan) -> Duration {
        // A user may have shortened the cooldown.
        ban.ends_at.min(cooldown.ends_at).saturating_sub(self.now)
    }

    /// Describes the bans of one proxy for the operator. `blocks_any` says whether the owner has blocked any site.
    fn describe_bans(
        &self,
        id: ProxyId,
        proxy: &TrackedProxy,
        bans: &[CountedBan<'_>],
        blocks_any: bool,
    ) -> Vec<MemberBan> {
        if bans.is_empty() {
            return Vec::new();
        }
        let is_banned = |site: &str| bans.iter().any(|counted| counted.site == site);
        let reason_to_keep = self.reason_to_keep(id, proxy, is_banned);
        let (_, name) = proxy.namespace_and_name();
        let member_bans = bans.iter().map(|counted| {
            let CountedBan {
                site,
                ban,
                time_left,
            } = counted;
            let mut described = MemberBan {
                member: name.to_string(),
                site: if *site == ALL_TARGETS {
                    None
                } else {
                    Some((*site).to_owned())
                },
                seconds_left: u32::try_from(time_left.as_secs()).unwrap_or(u32::MAX),
                // The ban was reported for an earlier proxy with the same exit.
                inherited: ban.proxy_uid != *proxy.uid(),
                ..MemberBan::default()
            };
            described.refused_at_once = ban.refused_at_once && !described.inherited;
            described.kept_for = if self.is_kept_away(proxy, site, blocks_any) {
                Some(KeptFor::SiteBlocked)
            } else {
                reason_to_keep
            };
            described
        });
        member_bans.collect()
    }

    /// The cooldowns in the namespace of a proxy that cover it.
    fn owner_cooldowns<'a>(
        &'a self,
        proxy: &'a TrackedProxy,
    ) -> impl Iterator<Item = &'a Cooldown> {
        let cooldowns = self.proxies.cooldowns();
        let covering = proxy
            .covering_exits()
            .flat_map(|exit| cooldowns.all_of(exit));
        let (owner, _) = proxy.namespace_and_name();
        covering.filter(move |cooldown| cooldown.key.namespace == *owner)
    }

    /// Returns why a banned proxy must stay, if a session or a lease in any namespace still needs its address.
    fn reason_to_keep(
        &self,
        id: ProxyId,
        proxy: &TrackedProxy,
        is_banned: impl Fn(&str) -> bool,
    ) -> Option<KeptFor> {
        if self.proxies.has_sessions(proxy) {
            return Some(KeptFor::Session);
        }
        let serves_other_site = self
            .leases
            .on_proxy(id, None)
            .filter_map(|(uid, _)| self.leases.get(uid))
            .any(|lease| !is_banned(lease.target.as_deref().unwrap_or(ALL_TARGETS)));
        serves_other_site.then_some(KeptFor::OtherSite)
    }

    /// Whether the owner keeps a proxy away from a site, with a block, with `deniedTargets` or with a cooldown of their own.
    /// A ban that names no site may come from any site.
    fn is_kept_away(&self, proxy: &TrackedProxy, site: &str, blocks_any: bool) -> bool {
        let (owner, _) = proxy.namespace_and_name();
        let is_any_site = site == ALL_TARGETS;
        let is_blocked = if is_any_site {
            blocks_any
        } else {
            let mut limits = self.sites.limits(site, owner, owner);
            limits.any(|limits| limits.blocked)
        };
        if is_blocked {
            return true;
        }
        let mut denied = proxy.info().into_iter().flat_map(|it| &it.denied_targets);
        if denied.any(|entry| target::is_within(site, entry)) {
            return true;
        }
        let covers_site = |target: &str| is_any_site || target == site || target == ALL_TARGETS;
        self.owner_cooldowns(proxy)
            .any(|cooldown| cooldown.is_requested() && covers_site(&cooldown.target))
    }
}
