//! Counts the free slots that a lease could get, in all and by label, for the list of the pools that a
//! team may use. It is only shown, and decides nothing.

use std::collections::BTreeMap;
use std::convert::Infallible;

use super::LockedState;
use super::explain::visit_candidates;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::Reason;

#[derive(Debug, Default)]
pub(crate) struct FreeSlots {
    pub(crate) total: usize,
    /// By the key and the value of each label that some candidate has.
    pub(crate) by_label: BTreeMap<String, BTreeMap<String, usize>>,
}

pub(crate) fn count(state: &mut impl LockedState, request: &LeaseRequest) -> FreeSlots {
    let mut slots = FreeSlots::default();
    let candidates = state.proxies.candidates(&request.candidates);
    let Ok(()) = visit_candidates(state, request, &candidates, |state, _, id, verdict| {
        if let Some(proxy) = state.proxies.facts(id) {
            // The request names no site, but a proxy that is reserved for some is free for those.
            let free = match verdict {
                Ok(()) | Err(Reason::TargetNotAllowed) => {
                    (proxy.info.max_leases).saturating_sub(proxy.usage.used_slots())
                },
                Err(_) => 0,
            };
            slots.total += free;
            for (key, value) in &proxy.info.labels {
                let values = slots.by_label.entry(key.clone()).or_default();
                *values.entry(value.clone()).or_default() += free;
            }
        }
        Ok::<_, Infallible>(())
    });
    slots
}
