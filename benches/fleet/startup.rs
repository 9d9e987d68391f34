//! The first phase of the benchmark `fleet`, from the creation of the pool until all of its proxies
//! are Ready. It is compared with a *peer*, a client that only creates the objects.

use anyhow::Result;
use bench_support::table::{Goal, Row};
use crawl_api::names;
use k8s_openapi::api::core::v1::Event;
use kube::Api;
use kube::api::ListParams;

use crate::environment::Operator;
use crate::flags::Pool;
use crate::peer::PeerResult;
use crate::phases::{Bench, number};
use crate::pool;
use crate::prepare::NAMESPACE;
use crate::span::{Measurement, Span};
use crate::usage::{CLOUD, OPERATOR};

const PHASE: &str = "coming up";
const PEER: &str = "client that only creates the objects";

impl Bench<'_> {
    pub(crate) async fn measure_startup(
        &mut self,
        operator: &Operator,
        peer: Option<PeerResult>,
    ) -> Result<()> {
        let count = self.plan.proxies();
        let span = Measurement::begin(self.env, operator).await?;
        pool::create(self.env, self.plan).await?;
        self.wait_until("all proxies to be Ready", async || {
            operator.process.check_running()?;
            Ok(pool::ready(self.env).await? == count)
        })
        .await?;
        let span = span.end().await?;
        let proxies = number(count);
        let row = |name: &str, unit, value| Row::new(format!("{PHASE}: {name}"), unit, Some(value));
        let mut ready = row(&format!("{count} proxies Ready after"), "s", span.seconds());
        let mut rate = row(
            "kube writes of the operator",
            "1/s",
            span.writes() / span.seconds(),
        );
        if let Some(peer) = peer {
            ready = ready.beside(Some(peer.seconds), PEER, None);
            rate = rate.beside(Some(peer.writes), PEER, None);
        }
        let name = format!("{PHASE}: kube writes per proxy");
        let writes = self.recorded.row(&name, "", span.writes() / proxies);
        let name = format!("{PHASE}: kube reads per proxy");
        let reads = self.recorded.row(&name, "", span.reads() / proxies);
        let events = self.count_events().await?;
        self.rows.extend([
            ready,
            rate,
            writes,
            row("of these, events", "", events / proxies),
            reads,
            row("reconciles", "1/s", span.passes() / span.seconds()),
            row("reconciles per proxy", "", span.passes() / proxies),
            row("mean time of a reconcile", "ms", span.pass_milliseconds()),
        ]);
        if self.plan.pool == Pool::Managed {
            self.cloud_calls(&span);
        }
        self.usage(PHASE, &span);
        let cloud = row(
            "mock-cloud against the operator",
            "s",
            span.processor_time(CLOUD),
        );
        let ours = Some(span.processor_time(OPERATOR));
        self.row(cloud.beside(ours, "the operator", Some(Goal::AtMost(1.0))));
        Ok(())
    }

    /// Adds the rows for the operator's calls of the cloud. They use mock-cloud's counts, because
    /// the operator's metric does not say what a list is for.
    fn cloud_calls(&mut self, span: &Span) {
        let proxies = number(self.plan.proxies());
        // The lists with which the operator looks for the instance of one proxy, by that proxy's tag.
        let by_proxy = span.cloud_calls(&format!("list by {}", names::TAG_PROXY_UID));
        let others = ["create", "get", "operation", "console", "delete"]
            .map(|kind| (kind, span.cloud_calls(kind)));
        let mut all = 0.0;
        for (kind, calls) in others.into_iter().chain([("list by its tag", by_proxy)]) {
            all += calls;
            let name = format!("{PHASE}: cloud calls per proxy, {kind}");
            self.figure(&name, "", calls / proxies);
        }
        let name = format!("{PHASE}: cloud calls per proxy, all of these");
        self.count(&name, "", all / proxies);
        let name = format!("{PHASE}: shared lists of the account");
        self.figure(&name, "", span.cloud_calls("list") - by_proxy);
    }

    /// Counts the Events in the namespace. It lists only one, and adds the number of those that remain.
    async fn count_events(&self) -> Result<f64> {
        let events = Api::<Event>::namespaced(self.env.client.clone(), NAMESPACE);
        let first = events
            .list_metadata(&ListParams::default().limit(1))
            .await?;
        let further = usize::try_from(first.metadata.remaining_item_count.unwrap_or(0))?;
        Ok(number(first.items.len() + further))
    }
}
