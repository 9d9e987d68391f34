//! How a cloud bills an instance, and until when the instance is paid for.
//!
//! The operator records this in `Proxy.status.billing`. A pool with `usePaidTime` keeps a surplus member until its paid hour
//! is nearly over.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const HOUR: SignedDuration = SignedDuration::from_hours(1);

/// Which hours of an instance its cloud bills in full, however little of them is used.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WholeHours {
    /// Every hour that has begun.
    Every,
    /// Only the first hour, which a minimum charge covers. After that, the cloud bills by the second.
    First,
}

/// The billing of an instance whose cloud charges for whole hours.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Billing {
    /// When the cloud created the instance. Its hours count from this time.
    pub since: Time,
    /// Which hours the cloud bills in full: Every (each one that has begun) or First (only the first, by a minimum charge).
    pub whole_hours: WholeHours,
}

impl Billing {
    /// The billing of an instance that the cloud created at `since`.
    pub fn new(since: Time, whole_hours: WholeHours) -> Self {
        Self { since, whole_hours }
    }

    /// The end of the hour that is paid for at `now`. It is `None` if the cloud bills by the second by then.
    pub fn paid_until(&self, now: Timestamp) -> Option<Timestamp> {
        let age = now.duration_since(self.since.0);
        let past_hours = i32::try_from(age.as_hours().max(0)).ok()?;
        if self.whole_hours == WholeHours::First && past_hours > 0 {
            return None;
        }
        let paid_time = HOUR.checked_mul(past_hours.checked_add(1)?)?;
        self.since.0.checked_add(paid_time).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minutes since its creation that are paid for when an instance has this age.
    fn paid_minutes(whole_hours: WholeHours, age_in_minutes: i64) -> Option<i64> {
        let since = Timestamp::UNIX_EPOCH;
        let now = since + SignedDuration::from_mins(age_in_minutes);
        let end = Billing::new(Time(since), whole_hours).paid_until(now)?;
        Some(end.duration_since(since).as_mins())
    }

    #[test]
    fn each_hour_that_has_begun_is_paid_to_its_end() {
        // The age is negative if the cloud's clock is ahead of ours.
        for (age, paid) in [(-2, 60), (0, 60), (59, 60), (60, 120), (601, 660)] {
            assert_eq!(paid_minutes(WholeHours::Every, age), Some(paid), "{age}");
        }
    }

    #[test]
    fn a_minimum_charge_pays_only_for_the_first_hour() {
        assert_eq!(paid_minutes(WholeHours::First, 59), Some(60));
        assert_eq!(paid_minutes(WholeHours::First, 60), None);
    }
}
