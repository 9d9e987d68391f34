//! Puts the autoscaler together: it starts the watches, builds the context that all reconciles share, and runs the controller.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Namespace;
use kube::Client;
use kube::core::PartialObjectMeta;
use prometheus::Registry;
use runtime_kit::Clock;
use runtime_kit::tasks::Spawner;

use super::args::Args;
use super::context::Context;
use super::controller;
use super::in_memory_state::InMemoryStates;
use super::instrumentation::Metrics;
use super::metrics::MetricReader;
use super::ownership::Owners;
use super::prometheus::Prometheus;
use super::query_budgets::QueryBudgets;
use super::sources_file;
use super::target::Targets;
use super::waiting_leases::WaitingLeases;
use crate::controllers::Controllers;
use crate::events::Events;
use crate::object_state::ObjectStates;
use crate::watch::SharedWatch;

/// The autoscaler. Its watches run from the start, and its controller when this replica leads.
pub struct Autoscaling {
    scalers: SharedWatch<AutoScaler>,
    bindings: SharedWatch<ScaleBinding>,
    hpas: SharedWatch<HorizontalPodAutoscaler>,
    profiles: SharedWatch<MetricProfile>,
    namespaces: SharedWatch<PartialObjectMeta<Namespace>>,
    context: Arc<Context>,
}

impl Autoscaling {
    /// Reads the metric sources, and starts the watches.
    ///
    /// # Errors
    /// The metric sources are invalid.
    pub fn new(
        client: &Client,
        args: &Args,
        namespaces: &[String],
        events: Events,
        clock: &Arc<dyn Clock>,
        registry: &Registry,
        tasks: &Spawner,
    ) -> anyhow::Result<Self> {
        let configs = match &args.metric_sources {
            Some(path) => sources_file::read(path)?,
            None => Vec::new(),
        };
        let mut sources = BTreeMap::new();
        for config in configs {
            sources.insert(config.name.clone(), Prometheus::new(&config)?);
        }
        let scalers = SharedWatch::start(client, namespaces, tasks);
        let bindings = SharedWatch::start(client, namespaces, tasks);
        let hpas = SharedWatch::start_without(&["status"], client, namespaces, tasks);
        let profiles = SharedWatch::start_cluster_scoped(client, tasks);
        let all_namespaces = SharedWatch::start_cluster_scoped(client, tasks);
        let metrics = Metrics::register(registry)?;
        let context = Context {
            client: client.clone(),
            clock: Arc::clone(clock),
            clock_id: rand::random(),
            events,
            owners: Owners {
                scalers: scalers.store(),
                bindings: bindings.store(),
                hpas: hpas.store(),
            },
            targets: Targets::new(client.clone(), args.scalable_kinds.clone()),
            metric_reader: MetricReader {
                client: client.clone(),
                clock: Arc::clone(clock),
                profiles: profiles.store(),
                unreadable_profiles: profiles.unreadable(),
                namespaces: all_namespaces.store(),
                sources,
                budgets: QueryBudgets::default(),
                metrics: metrics.clone(),
            },
            max_replicas_limit: args.max_replicas_limit,
            in_memory: InMemoryStates::default(),
            states: ObjectStates::default(),
            metrics,
            waiting_leases: WaitingLeases::new(namespaces, tasks),
        };
        Ok(Self {
            scalers,
            bindings,
            hpas,
            profiles,
            namespaces: all_namespaces,
            context: Arc::new(context),
        })
    }

    pub(crate) fn scalers(&self) -> &SharedWatch<AutoScaler> {
        &self.scalers
    }

    /// Waits until all caches are complete. Returns `false` if a watch has ended before that.
    pub async fn wait_until_listed(&self) -> bool {
        self.scalers.wait_until_listed().await
            && self.bindings.wait_until_listed().await
            && self.hpas.wait_until_listed().await
            && self.profiles.wait_until_listed().await
            && self.namespaces.wait_until_listed().await
    }

    /// Runs the controller until the process stops. Then stores what the next leader continues from.
    pub fn run(self, controllers: &Controllers) -> impl Future<Output = ()> + Send + use<> {
        let Self {
            scalers,
            bindings,
            hpas,
            context,
            ..
        } = self;
        let controller =
            controllers.run_autoscalers(&scalers, &bindings, &hpas, Arc::clone(&context));
        let warnings = scalers.unreadable().publish_events(context.events.clone());
        async move {
            tokio::select! {
                () = controller => {},
                () = warnings => {},
            }
            controller::hand_over(context).await;
        }
    }
}
