//! The end of the validity of the certificate in use, as a Prometheus metric.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntGauge, Registry};
use runtime_kit::tls::ReloadingCertificate;

struct Expiry {
    certificate: Arc<ReloadingCertificate>,
    gauge: IntGauge,
}

pub(crate) fn register(
    registry: &Registry,
    certificate: Arc<ReloadingCertificate>,
) -> Result<(), prometheus::Error> {
    let gauge = IntGauge::new(
        "lease_apiserver_certificate_expiry_timestamp_seconds",
        "When the serving certificate in use expires, as Unix time.",
    )?;
    registry.register(Box::new(Expiry { certificate, gauge }))
}

impl Collector for Expiry {
    fn desc(&self) -> Vec<&Desc> {
        self.gauge.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let current = self.certificate.current();
        let ends = current.cert.iter().filter_map(|der| {
            let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
            Some(certificate.validity().not_after.timestamp())
        });
        // Clients refuse the chain as soon as one of its certificates has expired.
        let Some(end) = ends.min() else {
            return Vec::new();
        };
        self.gauge.set(end);
        self.gauge.collect()
    }
}
