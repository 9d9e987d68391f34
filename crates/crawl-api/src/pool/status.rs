//! `ProxyPool.status`. Only the operator writes it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::ban_replacement::BanReplacementStatus;
use crate::history::History;
use crate::replace_request::RequestProgress;

/// The observed state of a pool.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ProxyPoolStatus {
    /// Members that the pool should have: `spec.replicas`, or the number of endpoints in its list.
    #[serde(default)]
    pub desired_replicas: i32,
    /// Members that exist, and are neither surplus nor being deleted.
    #[serde(default)]
    pub replicas: i32,
    /// Members that can be leased.
    #[serde(default)]
    pub ready_replicas: i32,
    /// Members that match the template and its Secrets, and that the pool has no other reason to replace.
    #[serde(default)]
    pub updated_replicas: i32,
    /// Members that have been Ready for `strategy.minReadySeconds`.
    #[serde(default)]
    pub available_replicas: i32,
    /// Members that the pool no longer needs. They get no new leases, and are deleted when they have none left, or later with
    /// `usePaidTime`. The other numbers do not include them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub surplus_replicas: Option<i32>,
    /// Whether an AutoScaler with `countCooldown` adds members when exits are in cooldown. A lease that is denied for a
    /// cooldown is then told to try again soon.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows_for_cooldowns: bool,
    /// What all members cost per hour by `placements[].pricePerHour`, including those that are surplus or being deleted.
    /// Missing if no placement has a price.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub price_per_hour: Option<String>,
    /// The label selector of the members, for the scale subresource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Whether the rollout deletes each member before it creates another, because no capacity is left for
    /// a surge.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete_first: bool,
    /// With `replaceBanned`: which members are being replaced, and whether earlier replacements have helped. The condition
    /// BanReplacement explains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ban_replacement: Option<BanReplacementStatus>,
    /// The placements whose new machines have passed no probe. Present only while the pool remembers such machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_boots: Option<FailedBoots>,
    /// The progress of each entry of `spec.replaceRequests`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["token".into()]))]
    pub replace_requests: Vec<RequestProgress>,
    /// The last 100 machines of its members that have ended. `kubectl px history` shows them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    /// Ready, Progressing, and Withheld while something prevents new members or replacements. Shrinking while
    /// there are surplus members, PlacementsMet while members are misplaced, RequestsValid while a request has no effect,
    /// PasswordsRotated while a password is overdue, and ListValid with `external.listFrom`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
    /// The metadata.generation that this status describes. It is -1 until the operator has seen the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
}

/// What a pool remembers about new machines that have passed no probe in time.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct FailedBoots {
    /// The placements that have had such a machine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placements: Vec<FailedPlacement>,
    /// Whether the pool has tried all its placements, and buys no machine until you resume or edit it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// A hash of the annotation `crawl.example.com/resume`, and of the spec without `replicas`. If it changes, the pool
    /// tries all placements again.
    pub settings_hash: String,
    /// When the pool was last edited or resumed. Older machines do not count against their placements.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub edited: Option<Time>,
}

/// A placement in which a new machine has passed no probe in time.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct FailedPlacement {
    /// Its position in `spec.placements`, from 0.
    #[schemars(with = "i32")]
    pub index: usize,
    /// When the latest such machine was created.
    pub since: Time,
    /// Whether a machine has failed that was bought after an earlier one had failed here.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repeated: bool,
}

impl FailedPlacement {
    /// The first failure of the placement with this index.
    pub fn new(index: usize, since: Time) -> Self {
        Self {
            index,
            since,
            repeated: false,
        }
    }
}
