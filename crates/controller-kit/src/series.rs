//! Helpers that build Prometheus series directly during a scrape, for collectors with thousands of
//! series. A `GaugeVec` would need several times the memory and the processor time, because it
//! validates and stores a description for each series.

use std::collections::HashMap;

use prometheus::core::{Desc, Number};
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

/// The name and the value of a label.
pub type Label<'a> = (&'static str, &'a str);

pub fn labelled(labels: &[Label<'_>]) -> Metric {
    let pairs = labels.iter().map(|&(name, value)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.into());
        pair.set_value(value.into());
        pair
    });
    Metric::from_label(pairs.collect())
}

pub fn gauge(labels: &[Label<'_>], value: impl Number) -> Metric {
    let mut gauge = Gauge::default();
    gauge.set_value(value.into_f64());
    let mut metric = labelled(labels);
    metric.set_gauge(gauge);
    metric
}

pub fn counter(labels: &[Label<'_>], value: u64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(value.into_f64());
    let mut metric = labelled(labels);
    metric.set_counter(counter);
    metric
}

pub fn describe(name: &str, help: &str, labels: &[&str]) -> prometheus::Result<Desc> {
    let labels = labels.iter().map(|&label| label.into()).collect();
    Desc::new(name.into(), help.into(), labels, HashMap::new())
}

pub fn family(desc: &Desc, kind: MetricType, metrics: Vec<Metric>) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(desc.fq_name.clone());
    family.set_help(desc.help.clone());
    family.set_field_type(kind);
    family.set_metric(metrics);
    family
}
