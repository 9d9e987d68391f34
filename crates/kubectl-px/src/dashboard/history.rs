//! Records the replicas of each AutoScaler over time, for the dashboard's charts. For the time
//! before the dashboard started, they are taken from the AutoScaler's events.

use std::collections::{HashMap, VecDeque};

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::names::{ANNOTATION_SCALED_FROM, ANNOTATION_SCALED_TO, ANNOTATION_SCALING_CAUSE};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use kube::ResourceExt;
use serde::Serialize;

/// The most samples that are kept for each AutoScaler, and for each site.
pub(super) const MAX_SAMPLES: usize = 500;

/// The replicas of an AutoScaler from `time` until the next sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) struct Sample {
    time: Timestamp,
    replicas: Option<u32>,
    /// What the metrics ask for.
    recommended: Option<u32>,
}

/// The samples of each AutoScaler, by its UID.
#[derive(Debug, Default)]
pub(super) struct History(HashMap<String, VecDeque<Sample>>);

impl History {
    /// Adds a sample for each AutoScaler whose numbers have changed, and forgets those that are not
    /// in `scalers`.
    pub(super) fn record(&mut self, scalers: &[AutoScaler], time: Timestamp) {
        let mut previous = std::mem::take(&mut self.0);
        for scaler in scalers {
            let uid = scaler.uid().unwrap_or_default();
            let mut samples = previous.remove(&uid).unwrap_or_default();
            let status = scaler.status.as_ref();
            let sample = Sample {
                time,
                replicas: status.and_then(|status| status.target_replicas),
                recommended: status.and_then(|status| status.recommended_replicas),
            };
            // A sample is new if anything but its time differs from the last one. Recording begins
            // only when the status has replicas, and until then the events tell the history.
            let is_new = match samples.back() {
                Some(last) => Sample { time, ..*last } != sample,
                None => sample.replicas.is_some(),
            };
            if is_new {
                samples.push_back(sample);
            }
            if samples.len() > MAX_SAMPLES {
                samples.pop_front();
            }
            self.0.insert(uid, samples);
        }
    }

    /// Returns the samples of an AutoScaler, the oldest first. The `changes`, in the same order,
    /// fill the time before the first recorded sample.
    pub(super) fn samples(&self, scaler: &AutoScaler, changes: &[Change]) -> Vec<Sample> {
        let recorded = self.0.get(&scaler.uid().unwrap_or_default());
        let first_recorded = recorded.and_then(VecDeque::front).map(|sample| sample.time);
        let earlier = changes
            .iter()
            .filter(|change| first_recorded.is_none_or(|first| change.time < first))
            .flat_map(|change| {
                [change.from, change.to].map(|replicas| Sample {
                    time: change.time,
                    replicas: Some(replicas),
                    recommended: None,
                })
            });
        earlier
            .chain(recorded.into_iter().flatten().copied())
            .collect()
    }
}

/// A change of the replicas by the operator.
#[derive(Debug, Serialize)]
pub(super) struct Change {
    time: Timestamp,
    from: u32,
    to: u32,
    cause: String,
}

/// Reads the changes of an AutoScaler from its events, the oldest first. If an event was repeated,
/// only its first and its last time are known.
pub(super) fn changes(scaler: &AutoScaler, events: &[Event]) -> Vec<Change> {
    let mut changes = Vec::new();
    for event in events {
        if event.involved_object.uid != scaler.metadata.uid {
            continue;
        }
        let series = event.series.as_ref();
        let last = series.and_then(|series| series.last_observed_time.as_ref());
        let times = event.event_time.iter().chain(last);
        changes.extend(times.filter_map(|time| change_of(event, time.0)));
    }
    changes.sort_by_key(|change| change.time);
    changes
}

fn change_of(event: &Event, time: Timestamp) -> Option<Change> {
    let annotations = event.annotations();
    Some(Change {
        time,
        from: annotations.get(ANNOTATION_SCALED_FROM)?.parse().ok()?,
        to: annotations.get(ANNOTATION_SCALED_TO)?.parse().ok()?,
        cause: annotations.get(ANNOTATION_SCALING_CAUSE)?.clone(),
    })
}
