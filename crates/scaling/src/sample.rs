//! The value of a metric in one evaluation: the load of the whole workload, or why there is none. A
//! [`Measurement`] converts an average or a queue into such a load.

use std::fmt;

use jiff::SignedDuration;

/// The answer of a metric source: the load, or why there is none.
pub type Sample = Result<Reading, MetricFailure>;

/// The load of all replicas of a workload together.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Reading {
    /// In the unit of `target_per_replica`. Finite and not negative.
    pub load: f64,
    /// False if the real load may be higher: the value is old, or a part of the replicas is missing in it.
    pub may_decrease: bool,
}

/// Why a metric has no usable value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetricFailure {
    /// The answer has no value.
    Empty,
    /// The value is not a number.
    NotANumber,
    /// The value is infinite.
    Infinite,
    /// The value is below 0.
    Negative,
    /// The average was taken over no replicas.
    NoReplicas,
    /// The value is too old.
    Stale,
    /// The answer has several values.
    SeveralValues,
    /// The source did not answer in time.
    TimedOut,
    /// The source cannot be asked, or answers with an error.
    Unavailable,
}

/// A measured value, before it is converted to a load.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Measurement {
    /// The load of all replicas together.
    Total(f64),
    /// The average load of a replica.
    PerReplicaAverage {
        /// The average.
        average: f64,
        /// The number of replicas in the average.
        replicas: u32,
    },
    /// Work that waits in a queue.
    Backlog {
        /// New items per second.
        arrival_rate: f64,
        /// Items that wait or are in progress. An empty queue with busy workers still needs the workers.
        unfinished: f64,
        /// The time within which the unfinished items should be done.
        clear_within: SignedDuration,
    },
}

impl Measurement {
    /// Converts the measurement to the load of all replicas together. Fails if a number is negative or not finite.
    pub fn reading(self) -> Sample {
        let load = match self {
            Self::Total(total) => check(total)?,
            Self::PerReplicaAverage { replicas: 0, .. } => return Err(MetricFailure::NoReplicas),
            Self::PerReplicaAverage { average, replicas } => check(average)? * f64::from(replicas),
            Self::Backlog {
                arrival_rate,
                unfinished,
                clear_within,
            } => check(arrival_rate)? + check(unfinished)? / clear_within.as_secs_f64(),
        };
        Ok(Reading {
            load: check(load)?,
            may_decrease: true,
        })
    }
}

fn check(value: f64) -> Result<f64, MetricFailure> {
    if value.is_nan() {
        Err(MetricFailure::NotANumber)
    } else if value.is_infinite() {
        Err(MetricFailure::Infinite)
    } else if value < 0.0 {
        Err(MetricFailure::Negative)
    } else {
        Ok(value)
    }
}

impl fmt::Display for MetricFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Empty => "the answer has no value",
            Self::NotANumber => "the value is not a number",
            Self::Infinite => "the value is infinite",
            Self::Negative => "the value is negative",
            Self::NoReplicas => "the average is over no replicas",
            Self::Stale => "the value is too old",
            Self::SeveralValues => "the answer has several values",
            Self::TimedOut => "the source did not answer in time",
            Self::Unavailable => "the source is not available",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_measurement_becomes_the_load_of_the_whole_target() {
        let average = |average, replicas| Measurement::PerReplicaAverage { average, replicas };
        let backlog = |arrival_rate, unfinished| Measurement::Backlog {
            arrival_rate,
            unfinished,
            clear_within: SignedDuration::from_secs(60),
        };
        for (measurement, load) in [
            (Measurement::Total(900.0), Ok(900.0)),
            (average(90.0, 10), Ok(900.0)),
            (backlog(5.0, 0.0), Ok(5.0)),
            (backlog(5.0, 600.0), Ok(15.0)),
            (average(90.0, 0), Err(MetricFailure::NoReplicas)),
            (Measurement::Total(f64::NAN), Err(MetricFailure::NotANumber)),
            (
                Measurement::Total(f64::INFINITY),
                Err(MetricFailure::Infinite),
            ),
            (
                Measurement::Total(f64::NEG_INFINITY),
                Err(MetricFailure::Infinite),
            ),
            (Measurement::Total(-1.0), Err(MetricFailure::Negative)),
            (backlog(f64::NAN, 1.0), Err(MetricFailure::NotANumber)),
            (average(f64::MAX, 10), Err(MetricFailure::Infinite)),
        ] {
            let reading = measurement.reading().map(|reading| reading.load);
            assert_eq!(reading, load, "{measurement:?}");
        }
    }
}
