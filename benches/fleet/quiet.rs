//! The phase of the benchmark `fleet` that counts what idle machines and idle pods with leases ask of kube-apiserver.

use std::time::Duration;

use anyhow::Result;

use crate::phases::{Bench, number};
use crate::scrape::Scrape;

/// The length of the phase. It begins soon after a start of the operator, which reads each Secret again after eight or nine
/// minutes. So it includes one read of each.
const DURATION: Duration = Duration::from_mins(10);

impl Bench<'_> {
    pub(crate) async fn measure_quiet(&mut self) -> Result<()> {
        let before = self.env.kube_requests().await?;
        self.env.clock.sleep(DURATION).await;
        let after = self.env.kube_requests().await?;
        let grown = |verb, resource| count(&after, verb, resource) - count(&before, verb, resource);
        self.count(
            "ten idle minutes: reads of Secrets per proxy",
            "",
            grown("GET", "secrets") / number(self.plan.proxies()),
        );
        self.count(
            "ten idle minutes: permission checks in the cluster",
            "",
            grown("POST", "subjectaccessreviews"),
        );
        Ok(())
    }
}

fn count(requests: &Scrape, verb: &str, resource: &str) -> f64 {
    requests.sum("apiserver_request_total", |labels| {
        let has = |label: &str, value: &str| labels.get(label).is_some_and(|it| it == value);
        has("verb", verb) && has("resource", resource)
    })
}
