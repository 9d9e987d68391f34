//! Puts the autoscaler together: it starts the watches, builds the context that all reconciles share, and runs the controller.

use std::collections::BTreeMap;
use std::sync::Arc;

use controller_kit::controllers::{Controllers, log_result, measure, skip_unreadable};
use controller_kit::events::Events;
use controller_kit::object_state::ObjectStates;
use controller_kit::watch::SharedWatch;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::metric_profile::MetricProfile;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use futures::StreamExt;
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
use super::ownership::{Owners, scalers_of_binding, scalers_of_hpa};
use super::prometheus::Prometheus;
use super::query_budgets::QueryBudgets;
use super::sources_file;
use super::target::Targets;
use super::waiting_leases::{WaitingLeases, scalers_of_waiting_leases};

/// The concurrency that lets any number of passes run at once.
const UNLIMITED: u16 = 0;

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

    pub fn scalers(&self) -> &SharedWatch<AutoScaler> {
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
        let controller = run_autoscalers(
            controllers,
            &scalers,
            &bindings,
            &hpas,
            Arc::clone(&context),
        );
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

/// Runs the controller of AutoScalers. A pass over an AutoScaler starts when it changes, when a
/// related `ScaleBinding` or `HorizontalPodAutoscaler` changes, and when a lease begins to wait
/// for its pool.
fn run_autoscalers(
    controllers: &Controllers,
    scalers: &SharedWatch<AutoScaler>,
    bindings: &SharedWatch<ScaleBinding>,
    hpas: &SharedWatch<HorizontalPodAutoscaler>,
    ctx: Arc<Context>,
) -> impl Future<Output = ()> + Send + use<> {
    let forget = {
        let ctx = Arc::clone(&ctx);
        move |scaler: &AutoScaler| ctx.forget(scaler)
    };
    let of_binding = scalers.store();
    let of_hpa = scalers.store();
    // Without a limit, metric sources that hang delay only the AutoScalers that use them.
    controllers
        .controller(scalers, UNLIMITED, forget)
        .watches_shared_stream(bindings.touched_objects(), move |binding| {
            scalers_of_binding(&of_binding, &binding)
        })
        .watches_shared_stream(hpas.touched_objects(), move |hpa| {
            scalers_of_hpa(&of_hpa, &hpa)
        })
        .reconcile_on(scalers_of_waiting_leases(scalers, &ctx))
        .run(
            skip_unreadable(
                scalers.clone(),
                measure(
                    controllers.metrics.clone(),
                    "autoscaler",
                    controller::reconcile,
                ),
            ),
            controller::error_policy,
            ctx,
        )
        .for_each(log_result)
}
