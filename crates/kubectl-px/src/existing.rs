//! Checks that the objects, pools and namespaces that the user names exist. If one does not, the
//! error lists those that do, provided that the user may list them.

use std::fmt::Debug;
use std::time::Duration;

use crawl_api::lease::PoolRef;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::lease_review::LeaseReviewSpec;
use crawl_api::pool::ProxyPool;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::core::Status;
use kube::core::response::StatusDetails;
use kube::{Api, Resource, ResourceExt};
use runtime_kit::names::subdomain_errors;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::session::Session;

/// The most names in one message.
const MAX_NAMES: usize = 10;
/// The longest wait for the check of a forwarder's pool. The forwarder has to start while the API server is down, too.
const START_CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// A kind whose objects are in namespaces.
pub(crate) trait NamespacedKind:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned
{
}

impl<K> NamespacedKind for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
{
}

impl Session {
    /// Sends a request about the object that the user has named. If there is no such object, the error names those that
    /// exist.
    pub(crate) async fn for_object<K: NamespacedKind, T>(
        &self,
        name: &str,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        // No object can have an invalid name, and such a name could change the meaning of the URL.
        let answer = if subdomain_errors(name).is_empty() {
            Box::pin(request).await
        } else {
            Err(not_found::<K>(name))
        };
        match answer {
            Err(error) if error.is_object_missing() => {
                Err(error.with_hint(Box::pin(self.describe_existing::<K>()).await))
            },
            answer => answer,
        }
    }

    /// Fails if the session's namespace does not exist. Succeeds if the user may not find that out.
    pub(crate) async fn require_namespace(&self) -> Result<(), Error> {
        if Box::pin(self.is_namespace_missing()).await {
            let error = not_found::<Namespace>(&self.namespace);
            return Err(error.with_hint(Box::pin(self.describe_namespaces()).await));
        }
        Ok(())
    }

    /// Fails if a pool does not exist. Succeeds if the user may not find that out.
    pub(crate) async fn require_pool(&self, pool: &PoolRef) -> Result<(), Error> {
        match Box::pin(self.in_namespace_of(pool).pool_names()).await {
            Some(names) if names.contains(&pool.name) => Ok(()),
            Some(_) => Err(Box::pin(self.pool_not_found(pool)).await),
            None => Box::pin(self.require_open_pool(pool)).await,
        }
    }

    /// The check before a forwarder starts: fails if the server says that no lease can come from this namespace and pool.
    pub(crate) async fn require_lease_source(&self, pool: Option<&PoolRef>) -> Result<(), Error> {
        let check = async {
            match pool {
                Some(pool) => self.require_open_pool(pool).await,
                None => self.require_namespace().await,
            }
        };
        let checked = tokio::time::timeout(START_CHECK_TIMEOUT, Box::pin(check)).await;
        checked.unwrap_or(Ok(()))
    }

    /// Fails if the lease API says that a pool does not exist or is not open to the user. It ignores other failures.
    async fn require_open_pool(&self, pool: &PoolRef) -> Result<(), Error> {
        let spec = LeaseReviewSpec {
            pool_ref: Some(pool.clone()),
            ..LeaseReviewSpec::default()
        };
        match self.review(spec).await {
            Err(error) if error.is_pool_missing() || error.is_lease_forbidden() => {
                Err(self.explain_refusal(error, Some(pool)).await)
            },
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Improves the error of a refused lease or review. If its pool or its namespace does not
    /// exist, the new error names those that do.
    pub(crate) async fn explain_refusal(&self, error: Error, pool: Option<&PoolRef>) -> Error {
        match pool {
            Some(pool) if error.is_pool_missing() => Box::pin(self.pool_not_found(pool)).await,
            _ if error.is_object_missing() => self.require_namespace().await.err().unwrap_or(error),
            Some(_) | None => error,
        }
    }

    async fn pool_not_found(&self, pool: &PoolRef) -> Error {
        let session = self.in_namespace_of(pool);
        let hint = match session.pool_names().await {
            Some(names) => session.describe_names("proxypools", &names).await,
            None => format!("Check its name in namespace {}.", session.namespace),
        };
        not_found::<ProxyPool>(&pool.name).with_hint(Some(hint))
    }

    fn in_namespace_of(&self, pool: &PoolRef) -> Self {
        self.in_namespace(pool.namespace.as_ref().unwrap_or(&self.namespace))
    }

    /// A sentence that names the objects of a kind in the session's namespace. `None` if they cannot be listed.
    pub(crate) async fn describe_existing<K: NamespacedKind>(&self) -> Option<String> {
        let names = self.names::<K>().await?;
        Some(self.describe_names(&K::plural(&()), &names).await)
    }

    async fn describe_names(&self, plural: &str, names: &[String]) -> String {
        let namespace = &self.namespace;
        if !names.is_empty() {
            let names = enumerate(names);
            return format!("Namespace {namespace} has these {plural}: {names}.");
        }
        if !self.is_namespace_missing().await {
            let hint = if plural == ProxyPool::plural(&()) {
                " For a pool of another namespace, write --pool NAMESPACE/NAME."
            } else {
                ""
            };
            return format!("Namespace {namespace} has no {plural}.{hint}");
        }
        let others = self.describe_namespaces().await.unwrap_or_default();
        let text = format!("There is no namespace {namespace}. {others}");
        text.trim_end().to_owned()
    }

    async fn describe_namespaces(&self) -> Option<String> {
        let api = Api::<Namespace>::all(self.client.clone());
        let names = enumerate(&self.list_names(api).await?);
        Some(format!("The cluster has these namespaces: {names}."))
    }

    async fn is_namespace_missing(&self) -> bool {
        let api = Api::<Namespace>::all(self.client.clone());
        let found = self.request_for("namespaces", "get", async || {
            api.get_metadata(&self.namespace).await
        });
        found.await.is_err_and(|error| error.is_object_missing())
    }

    /// The names of the pools in the session's namespace. Crawlers may not list pools, so this
    /// falls back to the `LeaseDemand` objects, which have the same names.
    pub(crate) async fn pool_names(&self) -> Option<Vec<String>> {
        match self.names::<ProxyPool>().await {
            Some(names) => Some(names),
            None => self.names::<LeaseDemand>().await,
        }
    }

    /// The sorted names of the objects in the session's namespace. `None` if they cannot be listed.
    pub(crate) async fn names<K: NamespacedKind>(&self) -> Option<Vec<String>> {
        Box::pin(self.list_names(self.api::<K>())).await
    }

    async fn list_names<K>(&self, api: Api<K>) -> Option<Vec<String>>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let params = ListParams::default();
        let plural = K::plural(&());
        let list = self
            .request_for(&plural, "list", async || api.list_metadata(&params).await)
            .await
            .ok()?;
        let mut names: Vec<_> = list.iter().map(ResourceExt::name_any).collect();
        names.sort();
        Some(names)
    }
}

/// The error that the API server has for a missing object.
fn not_found<K: Resource<DynamicType = ()>>(name: &str) -> Error {
    let plural = K::plural(&());
    let group = K::group(&());
    let resource = format!("{plural}.{group}");
    let message = format!("{} {name:?} not found", resource.trim_end_matches('.'));
    let mut status = Status::failure(&message, "NotFound").with_code(404);
    status.details = Some(StatusDetails {
        // With an empty name, the error would mean that the whole resource is missing.
        name: if name.is_empty() { "\"\"" } else { name }.to_owned(),
        group: group.into_owned(),
        kind: plural.into_owned(),
        uid: String::new(),
        causes: Vec::new(),
        retry_after_seconds: 0,
    });
    Error::Request(kube::Error::Api(status.boxed()))
}

/// Writes names as a list for a message, such as `a, b, c`. A long list ends with `and 2 more`.
pub(crate) fn enumerate(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, others)) if !others.is_empty() => {
            format!("{} and {} more", first.join(", "), others.len())
        },
        Some(_) | None => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_names_is_cut() {
        let names: Vec<_> = (0..12).map(|number| number.to_string()).collect();
        assert_eq!(enumerate(&names[..2]), "0, 1");
        assert_eq!(enumerate(&names[..10]), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9");
        assert_eq!(enumerate(&names), "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 2 more");
    }
}
