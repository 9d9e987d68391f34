//! Tracks the bans because of which the operator may replace a proxy of a pool with `replaceBanned`. Only bans count
//! that were reported from the proxy's own namespace, or from one that its pool trusts.
//!
//! The *owner* is the namespace of the proxy, and a *tenant* is any other namespace that leases it.
//!
//! An exit has one cooldown for a site, which rate limits and other namespaces can prolong. So the cooldown also records
//! how long it would last because of the owner's bans alone, and because of one tenant's. Whether the pool trusts that tenant
//! is decided when the bans are read, so a change of the pool also applies to the bans that exist.
//!
//! A tenant's ban is recorded only in a cooldown of the owner's namespace that names the tenant as its reporter, so the owner
//! sees the site and the tenant anyway. A tenant may put only a limited number of exits in cooldown for everybody. Its
//! further cooldowns apply only to itself, and replace no proxy.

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
        self.banned_proxy.as_ref().filter(|_| is_ban)
    }

    fn is_from_owner(&self) -> bool {
        self.lease_namespace == self.proxy_namespace
    }

    fn shared_cooldown_key(&self) -> CooldownKey {
        CooldownKey::for_exit(&self.proxy_namespace, &self.exit, &self.target, true)
    }
}

/// Reports.
impl State {
    /// Counts a report, and returns the owner's ban for its cooldown. `known` is the one that the cooldown has now.
    pub(super) fn count_owner_ban(
        &mut self,
        report: &RefusalReport,
        known: Option<ReportedBan>,
        is_repeated: bool,
        random: f64,
    ) -> Option<ReportedBan> {
        let Some(uid) = report
            .replaceable_proxy()
            .filter(|_| report.is_from_owner())
        else {
            return known;
        };
        Some(self.count_ban(report, uid, known.filter(|_| is_repeated), random))
    }

    /// Counts a report, and returns the tenant's ban for its shared cooldown. `known` is the one that the cooldown
    /// has now. A trusted tenant's ban stays while it lasts, whatever other tenants report.
    pub(super) fn count_tenant_ban(
        &mut self,
        report: &RefusalReport,
        known: Option<(Arc<str>, ReportedBan)>,
        is_repeated: bool,
        random: f64,
    ) -> Option<(Arc<str>, ReportedBan)> {
        let Some(uid) = report
            .replaceable_proxy()
            .filter(|_| !report.is_from_owner())
        else {
            return known;
        };
        let reporter = &report.lease_namespace;
        let must_stay = known.as_ref().is_some_and(|(tenant, ban)| {
            tenant != reporter && ban.ends_at > self.now && self.is_trusted(&ban.proxy_uid, tenant)
        });
        if must_stay {
            return known;
        }
        let repeated = known.filter(|(tenant, _)| is_repeated && tenant == reporter);
        let ban = self.count_ban(report, uid, repeated.map(|(_, ban)| ban), random);
        Some((Arc::clone(reporter), ban))
    }

    /// Returns the ban of a report. `repeated` is the same ban, if the report's namespace has already reported it.
    fn count_ban(
        &mut self,
        report: &RefusalReport,
        uid: &Arc<str>,
        repeated: Option<ReportedBan>,
        random: f64,
    ) -> ReportedBan {
        let now = self.now;
        let wanted_end = report.used_until + report.retry_after;
        if let Some(known) = repeated {
            let ends_at = known.ends_at.max(wanted_end);
            return ReportedBan { ends_at, ..known };
        }
        let cooldown = if report.is_from_owner() || self.is_trusted(uid, &report.lease_namespace) {
            let history = report.shared_history();
            self.ban_history.add_owner_ban(&history, random)
        } else {
            self.ban_history.first_ban_cooldown(random)
        };
        let id = self.proxies.id(uid);
        let visits = id.and_then(|id| self.visits(id, &report.lease_namespace));
        let refused_at_once = match visits {
            Some(visits) => visits.add_ban(&report.target, now),
            None => false,
        };
        ReportedBan {
            ends_at: wanted_end.max(now + cooldown),
            proxy_uid: Arc::clone(uid),
            refused_at_once,
        }
    }

    /// Records a ban whose cooldown an earlier report has started, for example one of another namespace, or one of a 429.
    /// Returns the changed cooldown.
    pub(super) fn confirm_ban(&mut self, report: &RefusalReport, random: f64) -> Option<Cooldown> {
        report.replaceable_proxy()?;
        let key = report.shared_cooldown_key();
        let known = self.proxies.cooldowns().get(&key)?;
        let is_missing = if report.is_from_owner() {
            known.owner_ban.is_none()
        } else {
            known.tenant_ban.is_none() && known.reporter.as_ref() == Some(&report.lease_namespace)
        };
        if !is_missing {
            return None;
        }
        let mut cooldown = known.clone();
        cooldown.owner_ban = self.count_owner_ban(report, cooldown.owner_ban, true, random);
        cooldown.tenant_ban = self.count_tenant_ban(report, cooldown.tenant_ban, true, random);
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
        let key = self
            .proxies
            .get(id)
            .and_then(|it| it.info()?.pool.as_ref())
            .filter(|key| *key.namespace == *namespace || self.trusts(key, namespace));
        key.and_then(|key| self.proxies.pool(key))
            .is_some_and(|pool| pool.replaces_banned)
    }

    /// Whether the bans that this namespace reports may replace the proxy with this uid. A proxy that is gone trusts
    /// nobody.
    fn is_trusted(&self, proxy_uid: &str, namespace: &str) -> bool {
        let id = self.proxies.id(proxy_uid);
        id.is_some_and(|id| self.is_replaced_if_banned(id, namespace))
    }

    fn trusts(&self, pool: &PoolKey, tenant: &str) -> bool {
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
        let counts = self.is_replaced_if_banned(id, namespace);
        let proxy = self.proxies.get_mut(id).filter(|_| counts)?;
        Some(proxy.visits_mut())
    }
}

/// What the operator reads.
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
                let lasts = |ban: &&ReportedBan| !self.time_left(cooldown, ban).is_zero();
                let of_tenant = cooldown.tenant_ban.as_ref();
                let trusted = of_tenant.filter(|(tenant, _)| self.trusts(pool, tenant));
                let candidates = trusted
                    .map(|(_, ban)| ban)
                    .into_iter()
                    .chain(&cooldown.owner_ban);
                match candidates.filter(lasts).max_by_key(|ban| ban.ends_at) {
                    Some(ban) => {
                        counted.push(CountedBan {
                            site: &cooldown.target,
                            ban,
                            time_left: self.time_left(cooldown, ban),
                        });
                    },
                    None if of_tenant.is_some_and(|(_, ban)| lasts(&ban)) => ignored += 1,
                    None => {},
                }
            }
            bans.extend(self.describe_bans(id, proxy, &counted, blocks_any));
        }
        bans.sort_by(|a, b| (&a.member, &a.site).cmp(&(&b.member, &b.site)));
        (bans, ignored)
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
        let need = self.find_need(id, proxy, is_banned);
        let (_, name) = proxy.namespace_and_name();
        let described = bans.iter().map(|counted| {
            let CountedBan {
                site,
                ban,
                time_left,
            } = counted;
            let mut described = MemberBan::default();
            described.member = name.to_string();
            described.site = (*site != ALL_TARGETS).then(|| (*site).to_owned());
            described.seconds_left = u32::try_from(time_left.as_secs()).unwrap_or(u32::MAX);
            described.inherited = ban.proxy_uid != *proxy.uid();
            described.refused_at_once = ban.refused_at_once && !described.inherited;
            let is_blocked = self.is_kept_away(proxy, site, blocks_any);
            described.kept_for = is_blocked.then_some(KeptFor::SiteBlocked).or(need);
            described
        });
        described.collect()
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
    fn find_need(
        &self,
        id: ProxyId,
        proxy: &TrackedProxy,
        is_banned: impl Fn(&str) -> bool,
    ) -> Option<KeptFor> {
        if self.proxies.has_sessions(proxy) {
            return Some(KeptFor::Session);
        }
        self.leases
            .on_proxy(id, None)
            .filter_map(|(uid, _)| self.leases.get(uid))
            .any(|lease| !is_banned(lease.target.as_deref().unwrap_or(ALL_TARGETS)))
            .then_some(KeptFor::OtherSite)
    }

    /// Whether the owner keeps a proxy away from a site, with a block, with `deniedTargets` or with a cooldown of their own.
    /// A ban that names no site may come from any site.
    fn is_kept_away(&self, proxy: &TrackedProxy, site: &str, blocks_any: bool) -> bool {
        let (owner, _) = proxy.namespace_and_name();
        let is_any = site == ALL_TARGETS;
        let is_blocked = if is_any {
            blocks_any
        } else {
            let mut limits = self.sites.limits(site, owner, owner);
            limits.any(|limits| limits.blocked)
        };
        let mut denied = proxy.info().into_iter().flat_map(|it| &it.denied_targets);
        let mut requested = self.owner_cooldowns(proxy).filter(|it| it.is_requested());
        is_blocked
            || denied.any(|entry| target::is_within(site, entry))
            || requested.any(|it| is_any || [site, ALL_TARGETS].contains(&&*it.target))
    }
}
