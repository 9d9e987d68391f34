//! Predicts whether the members that a pool would add match a selector. Only then may a lease with
//! that selector make the pool grow.
//!
//! A new member has the labels of the template, and none that somebody has given to present members
//! by hand. The labels of its exit are known only after a probe, so the present members in the same
//! place stand in for it. Most of them must match. If the prediction is wrong, the new members thus
//! correct it, and the pool stops growing.

use std::collections::BTreeMap;

use crawl_api::names;
use crawl_api::pool::{PlacementPolicy, ProxyPool};
use kube::ResourceExt;

use super::member_selector::MemberSelector;
use super::proxy_info::{Lifecycle, Place, ProxyInfo};

/// What a pool says about the members that it would add.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMembers {
    labels: BTreeMap<String, String>,
    /// The sets of places of which each gets some of the new members. A spread has one set for each
    /// placement. Any other pool has one for all, because it may use any or only the first.
    destinations: Vec<Vec<Place>>,
}

/// Whether new members would match a selector. The best answer comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Prospect {
    NoMatch,
    /// The selector asks about exits, and no member shows yet where these will be.
    Unknown,
    Match,
}

impl NewMembers {
    pub fn of(pool: &ProxyPool) -> Self {
        let spec = &pool.spec;
        let mut labels = spec.template.metadata.labels.clone();
        labels.insert(names::LABEL_POOL.to_owned(), pool.name_any());
        let open = spec.placements.iter().filter(|it| !it.paused);
        let places = open.map(|it| Place {
            provider: it.provider.clone(),
            zone: it.zone.clone(),
        });
        let destinations = if spec.placements.is_empty() {
            vec![vec![Place::default()]]
        } else if spec.placement_policy == Some(PlacementPolicy::Spread) {
            places.map(|place| vec![place]).collect()
        } else {
            vec![places.collect()]
        };
        Self {
            labels,
            destinations,
        }
    }

    /// `members` are the present ones. They are read only if the selector asks about exits.
    pub(crate) fn prospect<'a>(
        &self,
        selector: &MemberSelector,
        members: impl Iterator<Item = &'a ProxyInfo>,
    ) -> Prospect {
        if !selector.matches_own(&self.labels) {
            return Prospect::NoMatch;
        }
        if !selector.asks_about_exit() {
            return Prospect::Match;
        }
        // The number of probed members in each destination, and of those that match.
        let mut counts = vec![(0_usize, 0_usize); self.destinations.len()];
        let mut has_unprobed = false;
        for member in members {
            if member.lifecycle == Lifecycle::Starting {
                has_unprobed = true;
                continue;
            }
            let matches = selector.matches_exit(&member.labels);
            for (places, (all, matching)) in self.destinations.iter().zip(&mut counts) {
                if places.iter().any(|place| place.contains(&member.place)) {
                    *all += 1;
                    *matching += usize::from(matches);
                }
            }
        }
        let prospects = counts.into_iter().map(|(all, matching)| match all {
            0 => Prospect::Unknown,
            _ if matching * 2 > all => Prospect::Match,
            // It may be the successor of the only member that has matched.
            _ if has_unprobed => Prospect::Unknown,
            _ => Prospect::NoMatch,
        });
        prospects.max().unwrap_or(Prospect::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::Prospect::{Match, NoMatch, Unknown};
    use super::*;
    use crate::allocator::testing;

    /// `members` has the zone and the country of each, where `?` is one that has passed no probe.
    fn prospect(mut spec: Value, labels: &Value, members: &[(&str, &str)]) -> Prospect {
        spec["template"] =
            json!({"metadata": {"labels": {"geo": "eu"}}, "spec": {"provider": "cloud"}});
        let pool = from_value(json!({"metadata": {"name": "dc"}, "spec": spec})).unwrap();
        let member = |(zone, country): &(&str, &str)| {
            let mut member = testing::proxy(zone, 1);
            member.place.zone = Some((*zone).to_owned());
            member.labels.insert("by".into(), "hand".into());
            if *country == "?" {
                member.lifecycle = Lifecycle::Starting;
            } else {
                let label = names::LABEL_EXIT_COUNTRY.to_owned();
                member.labels.insert(label, (*country).to_owned());
            }
            member
        };
        let members: Vec<_> = members.iter().map(member).collect();
        let selector = from_value(json!({"matchLabels": labels})).unwrap();
        let selector = MemberSelector::parse(&selector).unwrap().unwrap();
        NewMembers::of(&pool).prospect(&selector, members.iter())
    }

    #[test]
    fn new_members_have_only_the_labels_of_the_template_and_the_pool() {
        for members in [&[][..], &[("fsn1", "DE")]] {
            for (labels, expected) in [
                (json!({"geo": "eu"}), Match),
                (json!({names::LABEL_POOL: "dc"}), Match),
                (json!({"geo": "us"}), NoMatch),
                (json!({"by": "hand"}), NoMatch),
                (
                    json!({"by": "hand", names::LABEL_EXIT_COUNTRY: "DE"}),
                    NoMatch,
                ),
            ] {
                assert_eq!(prospect(json!({}), &labels, members), expected, "{labels}");
            }
        }
    }

    #[test]
    fn the_members_in_the_same_place_predict_the_country() {
        let (de, fi) = (("fsn1", "DE"), ("hel1", "FI"));
        let pool = |policy: &str, is_paused: bool| {
            let placements = json!([{"zone": "hel1"}, {"zone": "fsn1", "paused": is_paused}]);
            json!({"placementPolicy": policy, "placements": placements})
        };
        for (spec, members, expected) in [
            (json!({}), &[][..], Unknown),
            (json!({}), &[("fsn1", "?")], Unknown),
            (json!({}), &[de, ("fsn1", "?")], Match),
            (json!({}), &[fi], NoMatch),
            (json!({}), &[fi, fi, ("fsn1", "?")], Unknown),
            (pool("Ordered", false), &[fi, fi, de], NoMatch),
            (pool("Ordered", false), &[fi, de, de], Match),
            (pool("Ordered", true), &[fi, de, de], NoMatch),
            (pool("Spread", false), &[fi, fi, de], Match),
            (pool("Spread", false), &[fi, fi], Unknown),
            (pool("Spread", true), &[fi, de, de], NoMatch),
        ] {
            let labels = json!({names::LABEL_EXIT_COUNTRY: "DE"});
            let found = prospect(spec.clone(), &labels, members);
            assert_eq!(found, expected, "{spec} {members:?}");
        }
    }
}
