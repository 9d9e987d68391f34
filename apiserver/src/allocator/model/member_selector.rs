//! The selector of a lease that also names a pool. It narrows the members that the lease accepts.
//! The lease remains one of the whole pool for every limit and count, and so does its session.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crawl_api::names::LABELS_EXIT;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::core::{Selector, SelectorExt};

const MAX_SHOWN_BYTES: usize = 256;

/// A selector in two parts, because a member gets its labels from two places.
#[derive(Debug)]
pub struct MemberSelector {
    /// The whole selector as JSON, which identifies it.
    pub(super) json: Arc<str>,
    /// What it asks of the labels that a member has from the start.
    own: Selector,
    /// What it asks of the labels of the exit, which only a probe finds out.
    exit: Selector,
}

impl MemberSelector {
    /// Returns `None` for a selector that matches every member.
    ///
    /// # Errors
    /// The selector has an unknown operator.
    pub fn parse(selector: &LabelSelector) -> Result<Option<Arc<Self>>, String> {
        let part = |is_for_exit: bool| {
            let belongs = |key: &str| key.starts_with(LABELS_EXIT) == is_for_exit;
            let mut part = selector.clone();
            if let Some(labels) = &mut part.match_labels {
                labels.retain(|key, _| belongs(key));
            }
            if let Some(expressions) = &mut part.match_expressions {
                expressions.retain(|expression| belongs(&expression.key));
            }
            exclude_unknown_exits(&mut part);
            Selector::try_from(part).map_err(|error| error.to_string())
        };
        let (own, exit) = (part(false)?, part(true)?);
        if own.selects_all() && exit.selects_all() {
            return Ok(None);
        }
        let json = serde_json::to_string(selector).map_err(|error| error.to_string())?;
        let json = json.into();
        Ok(Some(Arc::new(Self { json, own, exit })))
    }

    /// The selector as JSON, for a lease to keep while it has a proxy. That is only for display, so a
    /// long one is not worth its memory.
    pub(crate) fn to_show(&self) -> Option<Arc<str>> {
        (self.json.len() <= MAX_SHOWN_BYTES).then(|| Arc::clone(&self.json))
    }

    pub(crate) fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.matches_own(labels) && self.matches_exit(labels)
    }

    pub(crate) fn matches_own(&self, labels: &BTreeMap<String, String>) -> bool {
        self.own.matches(labels)
    }

    pub(crate) fn matches_exit(&self, labels: &BTreeMap<String, String>) -> bool {
        self.exit.matches(labels)
    }

    pub(crate) fn asks_about_exit(&self) -> bool {
        !self.exit.selects_all()
    }
}

/// Changes `NotIn` so that it does not match proxies whose exit country or ASN is unknown. In Kubernetes a missing
/// label matches `NotIn`, but such a proxy may be in the excluded country.
pub(super) fn exclude_unknown_exits(selector: &mut LabelSelector) {
    let Some(expressions) = &mut selector.match_expressions else {
        return;
    };
    let exists: Vec<_> = expressions
        .iter()
        .filter(|expression| {
            expression.operator == "NotIn" && expression.key.starts_with(LABELS_EXIT)
        })
        .map(|expression| LabelSelectorRequirement {
            key: expression.key.clone(),
            operator: "Exists".into(),
            values: None,
        })
        .collect();
    expressions.extend(exists);
}

impl PartialEq for MemberSelector {
    fn eq(&self, other: &Self) -> bool {
        self.json == other.json
    }
}

impl Eq for MemberSelector {}

impl Hash for MemberSelector {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.json.hash(state);
    }
}

/// Writes the selector as kubectl takes it.
impl fmt::Display for MemberSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_both = !self.own.selects_all() && self.asks_about_exit();
        let comma = if has_both { "," } else { "" };
        write!(f, "{}{comma}{}", self.own, self.exit)
    }
}
