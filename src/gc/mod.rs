//! The garbage collector of instances. It deletes orphans: instances that no Proxy owns.
//!
//! Orphans remain when a finalizer is removed by hand, when the cluster loses its objects, or when
//! a Proxy has a second instance. Only the leader runs the collector. It lists instances first and
//! Proxies second, so that it sees the Proxy of each instance. If the Proxies cannot be listed,
//! nothing is deleted.
//!
//! This file has the flags, and does the listing and deleting. `plan` decides what is an orphan, and
//! `tags` deletes the tags that instances leave behind in some clouds. The admin server gets a report
//! from the same search, which deletes nothing.

mod metrics;
mod plan;
mod successors;
mod tags;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::admin_api::OrphansView;
use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::SignedDuration;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use prometheus::Registry;
use providers::{Listing, Provider, Providers, Tags, UnreadableZone};
use runtime_kit::Clock;
use runtime_kit::decode::RawObject;
use runtime_kit::duration::parse_nonzero;
use runtime_kit::watch::Scope;
use tokio_util::sync::CancellationToken;

use self::metrics::Metrics;
use self::plan::{Orphans, OwnedInstances, ProviderInstance};
use crate::abandoned_instances::AbandonedInstances;

/// How many Proxies one list request returns.
const PAGE_SIZE: u32 = 500;

#[derive(Clone, Debug, clap::Args)]
#[group(id = "gc")]
pub struct Args {
    /// How often the operator searches for instances that no Proxy owns. The first search is one
    /// interval after the start.
    #[arg(long = "gc-interval", value_name = "DURATION", default_value = "10m", value_parser = parse_nonzero)]
    pub interval: Duration,

    /// How old an instance must be before it is deleted because no Proxy owns it.
    #[arg(long = "gc-min-age", value_name = "DURATION", default_value = "20m", value_parser = parse_nonzero)]
    pub min_age: Duration,

    /// Log which instances would be deleted because no Proxy owns them, and delete none.
    #[arg(id = "gc_dry_run", long = "gc-dry-run")]
    pub dry_run: bool,

    /// Search for instances that no Proxy owns even if --namespaces is set. Only instances of these
    /// namespaces are deleted.
    #[arg(long = "gc-allow-namespaced")]
    pub allow_namespaced: bool,

    /// Clusters that no longer exist, separated by commas. All their instances that no Proxy of this cluster owns are
    /// deleted. The ID of a cluster is in the label crawl-cluster of its instances.
    #[arg(long = "gc-previous-clusters", value_name = "ID", value_delimiter = ',', value_parser = parse_cluster_id)]
    pub previous_clusters: Vec<String>,
}

/// Accepts a UUID, which has five groups of hexadecimal digits.
fn parse_cluster_id(text: &str) -> Result<String, &'static str> {
    let id = text.trim().to_ascii_lowercase();
    let is_uuid = id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && id.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
    is_uuid
        .then_some(id)
        .ok_or("write the UUID in the label crawl-cluster of an old instance")
}

/// Searches all providers for orphans at regular intervals, and deletes them.
pub struct Collector {
    client: Client,
    abandoned: AbandonedInstances,
    providers: Providers,
    namespaces: Vec<String>,
    cluster_id: String,
    clock: Arc<dyn Clock>,
    args: Args,
    metrics: Metrics,
    /// Lets one report run at a time, because each lists all instances and Proxies.
    reporting: tokio::sync::Mutex<()>,
}

/// The result of one search for orphans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunResult {
    /// Everything was listed, and all orphans were deleted.
    Done,
    /// A provider or zone could not be listed, or an orphan or a tag could not be deleted.
    Partial,
    /// The Proxies could not be listed, so nothing was deleted.
    Failed,
    /// There were too many orphans, so nothing was deleted.
    Refused,
}

impl Collector {
    /// Builds the collector. `namespaces` limits it to these namespaces, unless it is empty.
    #[expect(
        clippy::too_many_arguments,
        reason = "the parts of the program, each named by its type"
    )]
    pub fn new(
        client: Client,
        abandoned: AbandonedInstances,
        providers: Providers,
        namespaces: Vec<String>,
        cluster_id: String,
        clock: Arc<dyn Clock>,
        args: Args,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        Ok(Self {
            metrics: Metrics::register(registry, &providers)?,
            reporting: tokio::sync::Mutex::default(),
            client,
            abandoned,
            providers,
            namespaces,
            cluster_id,
            clock,
            args,
        })
    }

    /// Deletes orphans at each interval until `shutdown`.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        if self.is_disabled() {
            tracing::info!(
                "garbage collection of instances is off: --namespaces is set and \
                 --gc-allow-namespaced is not"
            );
            return;
        }
        if self.args.previous_clusters.contains(&self.cluster_id) {
            tracing::warn!(
                id = self.cluster_id,
                "--gc-previous-clusters names this cluster, which has no effect: name the old one"
            );
        }
        let collections = async {
            loop {
                self.clock.sleep(self.args.interval).await;
                let outcome = Box::pin(self.collect()).await;
                self.metrics.count_collection(outcome);
            }
        };
        shutdown.run_until_cancelled(collections).await;
    }

    /// Searches once for orphans and for their tags, and deletes them.
    async fn collect(&self) -> RunResult {
        let (instances, errors) = self.list_instances().await;
        for error in &errors {
            tracing::warn!(error, "cannot search a provider for orphans");
        }
        let (unused_tags, all_tags_listed) = self.list_unused_tags().await;
        let all_listed = errors.is_empty() && all_tags_listed;
        // The owners must be listed last. Otherwise the instance or tag of a Proxy that is created
        // in between would seem to have none.
        let owned = match self.list_owners().await {
            Ok(owned) => owned,
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::warn!(
                    error,
                    "cannot list Proxies, so no orphaned instance is deleted"
                );
                return RunResult::Failed;
            },
        };
        let min_age = SignedDuration::try_from(self.args.min_age).unwrap_or(SignedDuration::MAX);
        let Orphans { orphans, too_many } = plan::find_orphans(
            &instances,
            &owned,
            &self.cluster_id,
            min_age,
            self.clock.now(),
        );
        self.metrics.set_orphans(&self.providers, &orphans);
        if too_many {
            tracing::warn!(
                orphans = orphans.len(),
                instances = instances.len(),
                "too many instances have no Proxy, so none is deleted: kubectl px doctor --operator-url names them"
            );
            return RunResult::Refused;
        }
        let mut all_deleted = true;
        for orphan in &orphans {
            let is_deleted = self.delete(orphan).await;
            all_deleted &= is_deleted;
        }
        let all_tags_deleted = self.delete_tags(unused_tags, &owned).await;
        if all_listed && all_deleted && all_tags_deleted {
            RunResult::Done
        } else {
            RunResult::Partial
        }
    }

    /// Searches for orphans of any age, and deletes nothing.
    pub(crate) async fn report(&self) -> OrphansView {
        let _reporting = self.reporting.lock().await;
        let mut view = OrphansView {
            min_age_seconds: self.args.min_age.as_secs(),
            interval_seconds: self.args.interval.as_secs(),
            ..OrphansView::default()
        };
        let (instances, errors) = self.list_instances().await;
        view.errors = errors;
        let owned = match self.list_owners().await {
            Ok(owned) => owned,
            Err(error) => {
                let error = runtime_kit::chain(&error);
                view.errors.push(format!("cannot list Proxies: {error}"));
                return view;
            },
        };
        let any_age = SignedDuration::MIN;
        let now = self.clock.now();
        let found = plan::find_orphans(&instances, &owned, &self.cluster_id, any_age, now);
        view.kept_because = self.reason_to_keep(&found).map(Into::into);
        for ProviderInstance { provider, instance } in found.orphans {
            let of_provider = view.orphans.entry(provider).or_default();
            of_provider.push(instance.into());
        }
        view
    }

    /// Why the collector would delete none of these orphans, if there is a reason.
    fn reason_to_keep(&self, found: &Orphans) -> Option<&'static str> {
        if self.is_disabled() {
            Some("it runs with --namespaces and without --gc-allow-namespaced")
        } else if self.args.dry_run {
            Some("it runs with --gc-dry-run or --dry-run")
        } else if found.too_many {
            Some(
                "they are more than a tenth of all instances. It may still delete a few that are much older than the rest",
            )
        } else {
            None
        }
    }

    fn is_disabled(&self) -> bool {
        !self.namespaces.is_empty() && !self.args.allow_namespaced
    }

    /// Lists the instances of this cluster and the previous ones at all providers. Returns also what could not be listed.
    async fn list_instances(&self) -> (Vec<ProviderInstance>, Vec<String>) {
        let mut found = Vec::new();
        let mut errors = Vec::new();
        let clusters: BTreeSet<_> = self
            .args
            .previous_clusters
            .iter()
            .chain([&self.cluster_id])
            .collect();
        for cluster in clusters {
            let tags = Tags::from([(names::TAG_CLUSTER.to_owned(), cluster.clone())]);
            for (provider, account) in self.providers.iter() {
                let listing = account.list_all_zones(&tags).await.unwrap_or_else(|error| {
                    let error = runtime_kit::chain(&error);
                    errors.push(format!("provider {provider}: {error}"));
                    Listing::default()
                });
                for UnreadableZone { zone, error } in &listing.unreadable_zones {
                    let error = runtime_kit::chain(error);
                    errors.push(format!("provider {provider}, zone {zone}: {error}"));
                }
                for instance in listing.instances {
                    let provider = provider.to_owned();
                    found.push(ProviderInstance { provider, instance });
                }
            }
        }
        (found, errors)
    }

    /// Finds out which instances have an owner. It asks the API server, because the cache may not
    /// have new Proxies yet.
    async fn list_owners(&self) -> Result<OwnedInstances, kube::Error> {
        let mut owned = OwnedInstances {
            previous_clusters: self.args.previous_clusters.clone(),
            ..OwnedInstances::default()
        };
        if !self.namespaces.is_empty() {
            owned.namespaces = Some(self.namespaces.iter().cloned().collect());
        }
        for scope in Scope::of(&self.namespaces) {
            add_pools(&scope.api(&self.client), &mut owned).await?;
            add_proxies(&scope.api(&self.client), &mut owned).await?;
        }
        // Abandoned instances are read after the Proxies. A Proxy is added to that record before it
        // disappears, so at least one of the two reads has its UID.
        let abandoned = self.abandoned.proxy_uids().await?;
        for uid in abandoned {
            owned.by_proxy.insert(uid, None);
        }
        Ok(owned)
    }

    /// Deletes an orphan, or only logs it in a dry run. Returns whether it succeeded.
    async fn delete(&self, orphan: &ProviderInstance) -> bool {
        let ProviderInstance { provider, instance } = orphan;
        let span = tracing::info_span!(
            "orphan",
            provider,
            id = instance.id,
            uid = instance.proxy_uid(),
            namespace = instance.tags.get(names::TAG_NAMESPACE),
            proxy = instance.tags.get(names::TAG_NAME),
        );
        if self.args.dry_run {
            span.in_scope(|| {
                tracing::warn!("no Proxy owns this instance; --gc-dry-run keeps it");
            });
            return true;
        }
        let Some(account) = self.providers.get(provider) else {
            return false;
        };
        span.in_scope(|| tracing::warn!("deleting an instance that no Proxy owns"));
        match account.delete(&instance.id).await {
            Ok(()) => {
                self.metrics.count_deletion(provider);
                true
            },
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                span.in_scope(|| tracing::warn!(error, "cannot delete an orphaned instance"));
                false
            },
        }
    }
}

/// Lists the pools, and notes when each was created. A pool that is younger than its instances was
/// probably restored from a backup, which explains many orphans at once.
async fn add_pools(
    api: &Api<RawObject<ProxyPool>>,
    owned: &mut OwnedInstances,
) -> Result<(), kube::Error> {
    for pool in api.list(&ListParams::default()).await? {
        if let Ok(pool) = pool.without(&["status"]).decode() {
            owned.successors.add_pool(&pool);
        }
    }
    Ok(())
}

/// Lists the Proxies page by page, and notes the instance of each and when it was created.
async fn add_proxies(
    api: &Api<RawObject<Proxy>>,
    owned: &mut OwnedInstances,
) -> Result<(), kube::Error> {
    let mut params = ListParams::default().limit(PAGE_SIZE);
    loop {
        let page = api.list(&params).await?;
        for raw in page.items {
            let Some(uid) = raw.uid() else {
                continue;
            };
            let Ok(proxy) = raw.decode() else {
                // An unreadable Proxy owns all instances that have its UID.
                owned.by_proxy.insert(uid, None);
                continue;
            };
            owned.successors.add_proxy(&proxy);
            let instance_id = proxy.status.and_then(|status| status.provider_id);
            owned.by_proxy.insert(uid, instance_id);
        }
        match page.metadata.continue_ {
            Some(token) if !token.is_empty() => params = params.continue_token(&token),
            Some(_) | None => return Ok(()),
        }
    }
}
