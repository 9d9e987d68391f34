//! The cooldowns in memory. While an exit is in cooldown for a target, no proxy behind it is leased for that target.
//!
//! Each `ProxyCooldown` object is one [`Cooldown`]. They are kept by exit, not by proxy, so they outlive a proxy
//! and concern the next proxy that gets its exit IP.
//!
//! A cooldown itself records whether it covers an IPv6 /64. If that depended on the pool, one edit would change what
//! stored cooldowns mean.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use runtime_kit::tables::shrink_if_sparse;
use sha2::{Digest, Sha256};

use super::ban_history::BanKind;
use crate::allocator::model::counts::{Change, Counts, NestedCounts};

/// [`Cooldown::target`] of a cooldown that applies to all targets.
pub const ALL_TARGETS: &str = "";
/// How long the leases of a namespace avoid an exit that one of them has given up.
pub(crate) const REPLACEMENT_TIME: Duration = Duration::from_secs(10);
/// The prefix of the names of the cooldowns that last for [`REPLACEMENT_TIME`]. They exist only in memory, and the
/// slash keeps their names apart from those of all objects.
pub(crate) const REPLACEMENT_PREFIX: &str = "replaced/";

/// Namespace and name of a `ProxyCooldown`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CooldownKey {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cooldown {
    pub key: CooldownKey,
    /// The exit IP, or the uid of a proxy without a known one, as [`exit_id`] returns it. It can also be a /64, and then
    /// covers all its addresses.
    ///
    /// [`exit_id`]: crate::allocator::model::proxy_info::exit_id
    pub exit: Arc<str>,
    /// Registrable domain, or [`ALL_TARGETS`].
    pub target: Arc<str>,
    /// Monotonic time.
    pub ends_at: Duration,
    /// Whether it comes from a report that counts for everybody. Every cooldown applies to the proxies of its own
    /// namespace. One that is not shared also applies to the leases of that namespace, whichever proxy they ask for.
    pub shared: bool,
    /// The kind of the reported refusal that caused it, and the number of such refusals in a row. It is `None` if a
    /// user created the cooldown.
    pub cause: Option<(BanKind, u32)>,
    /// Namespace of the lease whose holder reported it.
    pub reporter: Option<Arc<str>>,
    /// The ban that the namespace of the proxy has reported.
    pub owner_ban: Option<ReportedBan>,
    /// A ban that another namespace has reported, with that namespace. Only a shared cooldown has one.
    pub tenant_ban: Option<(Arc<str>, ReportedBan)>,
}

/// The part of a cooldown that is due to the ban that one namespace has reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedBan {
    /// Monotonic time at which the cooldown would end without rate limits and the reports of untrusted namespaces.
    pub ends_at: Duration,
    /// The proxy for which the ban was reported.
    pub proxy_uid: Arc<str>,
    /// Whether the site banned the proxy soon after its first lease, without ever accepting it.
    pub refused_at_once: bool,
}

/// The namespaces of a proxy and of a lease that may get it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parties<'a> {
    pub(crate) proxy: &'a str,
    pub(crate) lease: &'a str,
}

#[derive(Debug, Default)]
pub(crate) struct Cooldowns {
    by_key: HashMap<CooldownKey, Cooldown>,
    /// By exit and target.
    by_exit: HashMap<Arc<str>, HashMap<Arc<str>, Vec<Cooldown>>>,
    by_end: BTreeSet<(Duration, CooldownKey)>,
    /// Targets of the cooldowns that are not shared, by namespace.
    unshared: NestedCounts,
    /// The numbers of [`CooldownCounts`], by namespace.
    caused: Counts,
    reported_to_others: Counts,
    reported_by_others: Counts,
}

/// The numbers of cooldowns that concern a namespace.
pub(crate) struct CooldownCounts {
    /// Those that it has created or reported, in whichever namespace.
    pub(crate) caused: usize,
    /// Those that it has reported, and whose objects are in other namespaces.
    pub(crate) reported_to_others: usize,
    /// Those whose objects it has, and that other namespaces have reported.
    pub(crate) reported_by_others: usize,
}

impl CooldownKey {
    /// The key for an exit and a target. Its name is always the same, so an exit has one cooldown for a target.
    pub fn for_exit(namespace: &Arc<str>, exit: &str, target: &str, shared: bool) -> Self {
        let digest = Sha256::digest(format!("{exit} {target} {shared}"));
        let hex_bytes = digest.iter().take(10).map(|byte| format!("{byte:02x}"));
        let hash: String = hex_bytes.collect();
        let exit = exit.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        Self {
            namespace: Arc::clone(namespace),
            name: format!("exit-{}-{hash}", exit.to_ascii_lowercase()).into(),
        }
    }
}

impl Cooldown {
    /// Whether the cooldown applies when this lease asks for this proxy. It does only if its object is in the
    /// namespace of one of them, so that the owner of the proxy or the holder of the lease can see and delete it.
    pub(crate) fn concerns(&self, parties: Parties<'_>) -> bool {
        let namespace = &*self.key.namespace;
        namespace == parties.proxy || (!self.shared && namespace == parties.lease)
    }

    /// Whether a user has created it.
    pub(crate) fn is_requested(&self) -> bool {
        self.cause.is_none() && !self.is_replacement()
    }

    /// Whether it only keeps the leases of a namespace from an exit that one of them has just given up.
    pub(crate) fn is_replacement(&self) -> bool {
        self.key.name.starts_with(REPLACEMENT_PREFIX)
    }

    /// Whether it is a reported ban for everybody who leases the proxies of this namespace.
    pub(crate) fn is_shared_in(&self, proxy_namespace: &str) -> bool {
        self.shared && *self.key.namespace == *proxy_namespace
    }
}

impl Cooldowns {
    pub(crate) fn get(&self, key: &CooldownKey) -> Option<&Cooldown> {
        self.by_key.get(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(crate) fn counts(&self, namespace: &str) -> CooldownCounts {
        CooldownCounts {
            caused: self.caused.get(Some(namespace)),
            reported_to_others: self.reported_to_others.get(Some(namespace)),
            reported_by_others: self.reported_by_others.get(Some(namespace)),
        }
    }

    fn count(&mut self, cooldown: &Cooldown, change: Change) {
        let namespace = &cooldown.key.namespace;
        let cause = cooldown.reporter.as_ref().unwrap_or(namespace);
        change(&mut self.caused, cause, 1);
        if cause != namespace {
            change(&mut self.reported_to_others, cause, 1);
            change(&mut self.reported_by_others, namespace, 1);
        }
    }

    /// Adds a cooldown. The caller must first remove an earlier one with the same key.
    pub(crate) fn insert(&mut self, cooldown: Cooldown) {
        self.count(&cooldown, Counts::add);
        let Cooldown {
            key, exit, target, ..
        } = &cooldown;
        if !cooldown.shared {
            self.unshared
                .change(&key.namespace, |targets| targets.add(target, 1));
        }
        self.by_end.insert((cooldown.ends_at, key.clone()));
        self.by_exit
            .entry(Arc::clone(exit))
            .or_default()
            .entry(Arc::clone(target))
            // Most have one cooldown, and `push` alone would make room for four.
            .or_insert_with(|| Vec::with_capacity(1))
            .push(cooldown.clone());
        self.by_key.insert(key.clone(), cooldown);
    }

    pub(crate) fn remove(&mut self, key: &CooldownKey) -> Option<Cooldown> {
        let cooldown = self.by_key.remove(key)?;
        shrink_if_sparse(&mut self.by_key);
        self.count(&cooldown, Counts::subtract);
        self.by_end.remove(&(cooldown.ends_at, key.clone()));
        if !cooldown.shared {
            self.unshared.change(&key.namespace, |targets| {
                targets.subtract(&cooldown.target, 1);
            });
        }
        if let Some(targets) = self.by_exit.get_mut(&cooldown.exit) {
            if let Some(cooldowns) = targets.get_mut(&cooldown.target) {
                cooldowns.retain(|other| other.key != *key);
                if cooldowns.is_empty() {
                    targets.remove(&cooldown.target);
                }
            }
            if targets.is_empty() {
                self.by_exit.remove(&cooldown.exit);
            }
        }
        Some(cooldown)
    }

    /// When an exit can be leased for a target again; `None` if it is not in cooldown.
    pub(crate) fn end(
        &self,
        exit: &str,
        target: Option<&str>,
        parties: Parties<'_>,
    ) -> Option<Duration> {
        let targets = self.by_exit.get(exit)?;
        [Some(ALL_TARGETS), target]
            .into_iter()
            .flatten()
            .filter_map(|target| targets.get(target))
            .flatten()
            .filter(|cooldown| cooldown.concerns(parties))
            .map(|cooldown| cooldown.ends_at)
            .max()
    }

    /// Whether an exit is in cooldown for any target.
    pub(crate) fn has_any(&self, exit: &str, parties: Parties<'_>) -> bool {
        self.all_of(exit).any(|cooldown| cooldown.concerns(parties))
    }

    pub(crate) fn all_of(&self, exit: &str) -> impl Iterator<Item = &Cooldown> + use<'_> {
        let targets = self.by_exit.get(exit).into_iter().flat_map(HashMap::values);
        targets.flatten()
    }

    /// Counts, by target, the cooldowns of an exit for which `is_counted` is true.
    pub(crate) fn of_exit(&self, exit: &str, is_counted: impl Fn(&Cooldown) -> bool) -> Counts {
        let mut counts = Counts::default();
        for cooldown in self.all_of(exit) {
            if is_counted(cooldown) {
                counts.add(&cooldown.target, 1);
            }
        }
        counts
    }

    /// For how many targets an exit is in cooldown because of reports from a namespace.
    pub(crate) fn reported_targets(&self, exit: &str, reporter: &str) -> usize {
        let targets = self.by_exit.get(exit).into_iter().flat_map(HashMap::values);
        let is_reported = |cooldown: &Cooldown| cooldown.reporter.as_deref() == Some(reporter);
        targets
            .filter(|cooldowns| cooldowns.iter().any(is_reported))
            .count()
    }

    /// Whether this namespace has cooldowns for the target that do not apply to other namespaces.
    pub(crate) fn differ_for(&self, lease_namespace: &str, target: Option<&str>) -> bool {
        let targets = self.unshared.get(lease_namespace);
        targets.is_some_and(|targets| targets.get(Some(ALL_TARGETS)) > 0 || targets.get(target) > 0)
    }

    /// The cooldowns of a namespace that exist only in memory.
    pub(crate) fn replacements_of(&self, namespace: &str) -> Vec<CooldownKey> {
        self.by_key
            .values()
            .filter(|it| it.is_replacement() && *it.key.namespace == *namespace)
            .map(|it| it.key.clone())
            .collect()
    }

    pub(crate) fn next_end(&self) -> Option<Duration> {
        self.by_end.first().map(|(end, _)| *end)
    }

    /// The first cooldown that has ended.
    pub(crate) fn first_ended(&self, now: Duration) -> Option<&Cooldown> {
        let (end, key) = self.by_end.first()?;
        if *end <= now { self.get(key) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cooldown(namespace: &str, target: &str, ends_at: u64, shared: bool) -> Cooldown {
        Cooldown {
            key: CooldownKey {
                namespace: namespace.into(),
                name: format!("{target}-{shared}").into(),
            },
            exit: "203.0.113.7".into(),
            target: target.into(),
            ends_at: Duration::from_secs(ends_at),
            shared,
            cause: None,
            reporter: None,
            owner_ban: None,
            tenant_ban: None,
        }
    }

    #[test]
    fn an_exit_rests_until_the_last_cooldown_that_concerns_the_lease_ends() {
        // The proxy is in `fleet`. Its exit has shared cooldowns until second 10 for the shop and until second 5 for
        // all sites. A third one, until second 20, applies only to the leases of `crawlers`.
        let mut cooldowns = Cooldowns::default();
        cooldowns.insert(cooldown("fleet", "shop.example", 10, true));
        cooldowns.insert(cooldown("crawlers", "shop.example", 20, false));
        cooldowns.insert(cooldown("fleet", ALL_TARGETS, 5, true));
        let end = |cooldowns: &Cooldowns, exit: &str, target: Option<&str>, lease: &str| {
            let proxy = "fleet";
            let end = cooldowns.end(exit, target, Parties { proxy, lease });
            end.map(|end| end.as_secs())
        };
        let exit = "203.0.113.7";
        let shop = Some("shop.example");
        assert_eq!(end(&cooldowns, exit, shop, "crawlers"), Some(20));
        assert_eq!(end(&cooldowns, exit, shop, "others"), Some(10));
        assert_eq!(end(&cooldowns, exit, Some("b.example"), "others"), Some(5));
        assert_eq!(end(&cooldowns, exit, None, "others"), Some(5));
        assert_eq!(end(&cooldowns, "203.0.113.8", shop, "others"), None);
        assert!(cooldowns.differ_for("crawlers", shop));
        assert!(!cooldowns.differ_for("crawlers", Some("b.example")));

        let now = Duration::from_secs(10);
        let mut ended = Vec::new();
        while let Some(Cooldown { key, .. }) = cooldowns.first_ended(now).cloned() {
            ended.extend(cooldowns.remove(&key));
        }
        assert_eq!(ended.len(), 2);
        assert_eq!(cooldowns.next_end(), Some(Duration::from_secs(20)));
        assert_eq!(end(&cooldowns, exit, shop, "others"), None);
        let last = cooldown("crawlers", "shop.example", 20, false);
        assert_eq!(cooldowns.remove(&last.key), Some(last));
        assert!(cooldowns.by_exit.is_empty());
        assert!(cooldowns.unshared.is_empty());
    }
}
