//! Estimates the memory that the allocator needs for a namespace, and frees some of it.

use std::sync::Arc;

use super::State;
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::constraints::SessionKey;

/// The bytes of an active lease beside its object: its indexes, its holder and its pace.
const LEASE_BYTES: usize = 3000;
/// What the object of a learned site or of a reported cooldown typically counts, in bytes. For a
/// cooldown, that also covers the allocator's entry.
const OBJECT_BYTES: usize = 2400;

/// The estimated memory of a namespace in the allocator, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct NamespaceMemory {
    /// What the namespace may have in the whole server.
    pub share: usize,
    /// Its active leases, and the cooldowns that it has reported to other namespaces.
    pub needed: usize,
    /// Its sessions, its sites, and the counts for its selectors.
    pub remembered: usize,
    /// The objects of the cooldowns that others have reported to this namespace. They count for
    /// those others.
    pub foreign_objects: usize,
    /// The number of cooldowns that it has created or reported.
    pub cooldowns: usize,
}

impl NamespaceMemory {
    /// The number of cooldowns that leave a quarter of the share free, because a crawler that meets
    /// many bans must still get leases.
    pub(crate) fn max_cooldowns(&self) -> usize {
        (self.share - self.share / 4) / OBJECT_BYTES
    }
}

enum Forgettable {
    Session(Arc<SessionKey>),
    Site(SiteKey),
}

impl State {
    pub(crate) fn memory(&self, namespace: &str) -> NamespaceMemory {
        let cooldowns = self.proxies.cooldowns().counts(namespace);
        NamespaceMemory {
            share: self.quotas.memory_share(),
            needed: self.leases.number_in(namespace) * LEASE_BYTES
                + cooldowns.reported_to_others * OBJECT_BYTES,
            remembered: self.sessions.memory(namespace)
                + self.sites.memory(namespace)
                + self.proxies.memory_of_selectors(namespace),
            foreign_objects: cooldowns.reported_by_others * OBJECT_BYTES,
            cooldowns: cooldowns.caused,
        }
    }

    /// The sessions without a lease and the learned sites of a namespace, with their bytes. The one
    /// that was used least recently comes first.
    fn least_used(&self, namespace: &str) -> impl Iterator<Item = (Forgettable, usize)> {
        let sessions = self
            .sessions
            .last_uses(namespace)
            .map(|(at, key, bytes)| (at.as_secs_f64(), Forgettable::Session(key), bytes));
        let sites = self
            .sites
            .last_uses(namespace)
            .map(|(at, key, bytes)| (at, Forgettable::Site(key), bytes + OBJECT_BYTES));
        let mut all: Vec<_> = sessions.chain(sites).collect();
        all.sort_by(|(first, ..), (second, ..)| first.total_cmp(second));
        all.into_iter()
            .map(|(_, what, bytes)| (what, bytes))
            .filter(|(what, _)| match what {
                Forgettable::Session(key) => !self.leases.has_session(key),
                Forgettable::Site(_) => true,
            })
    }

    pub(crate) fn can_forget(&self, namespace: &str) -> bool {
        self.least_used(namespace).next().is_some()
    }

    /// Frees about `bytes` of what a namespace has used least recently. Returns the sites that it
    /// has forgotten, whose objects are outdated now, or `None` if there was nothing to free.
    pub(crate) fn forget_least_used(
        &mut self,
        namespace: &str,
        bytes: usize,
    ) -> Option<Vec<SiteKey>> {
        // The groups of selectors come first, because they can be built again.
        let mut freed = self.proxies.forget_selectors(namespace);
        let mut chosen = Vec::new();
        for (what, size) in self.least_used(namespace) {
            if freed >= bytes {
                break;
            }
            freed += size;
            chosen.push(what);
        }
        let mut sites = Vec::new();
        for what in chosen {
            match what {
                Forgettable::Session(key) => self.end_session(&key),
                Forgettable::Site(key) => {
                    self.sites.forget_learned(&key);
                    sites.push(key);
                },
            }
        }
        (freed > 0).then_some(sites)
    }
}
