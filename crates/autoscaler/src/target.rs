//! Reads and changes the replicas of an AutoScaler's workload, its *target*. That goes through the scale subresource, which
//! alone knows where a kind keeps them.
//!
//! The subresource is read once per poll, as a HorizontalPodAutoscaler does, and the whole workload only after it has changed.
//! A cache of all Deployments would need more memory than the rest of the operator.

use std::collections::HashMap;
use std::convert::Infallible;
use std::str::FromStr;

use controller_kit::post_params;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::{ScaleTargetRef, conditions as c};
use futures::future::OptionFuture;
use k8s_openapi::api::autoscaling::v1::Scale;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::core::gvk::GroupVersion;
use kube::discovery::{self, Scope};
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use runtime_kit::{Classify, ErrorClass};
use tokio::sync::Semaphore;

use super::error::{Obstacle, describe};
use super::target_details::{add_details, add_usual_details, is_known};

/// How many workloads of one kind are read at once. Each read needs a connection of its own, and a new leader evaluates all
/// AutoScalers together.
const CONCURRENT_READS: usize = 32;

/// A kind that may be scaled, such as `Deployment.apps`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalableKind {
    kind: String,
    group: String,
}

impl FromStr for ScalableKind {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        let (kind, group) = text.split_once('.').unwrap_or((text, ""));
        Ok(Self {
            kind: kind.into(),
            group: group.into(),
        })
    }
}

/// Reads and scales workloads through the API server.
pub(super) struct Targets {
    client: Client,
    scalable: Vec<ScalableKind>,
    /// The resources of the kinds that have a scale subresource, as the API server names them.
    resources: Mutex<HashMap<GroupVersionKind, ApiResource>>,
    /// Limits the reads of each kind, so that a kind whose API hangs does not delay the others.
    read_slots: HashMap<String, Semaphore>,
}

/// The result of the last read of a whole workload, with the scale subresource that was read just before. The subresource
/// contains the workload's resourceVersion, so `target` is up to date for as long as the subresource stays the same.
#[derive(Debug)]
pub(super) struct CachedTarget {
    scale: Scale,
    target: Target,
}

/// A workload. The optional fields come from the whole object, so they are missing if the operator may only read its subresource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) uid: String,
    /// The replicas that it should have.
    pub(super) replicas: u32,
    /// The replicas that exist, whether they are ready or not.
    pub(super) existing: u32,
    pub(super) ready: Option<u32>,
    /// Why fewer replicas exist than it should have, if a limit is the reason.
    pub(super) capacity_limit: Option<String>,
    /// The field manager that has set the replicas last.
    pub(super) last_writer: Option<String>,
    /// How many leases a new member of a ProxyPool would accept.
    pub(super) leases_per_member: Option<u32>,
}

impl From<&Scale> for Target {
    fn from(scale: &Scale) -> Self {
        let count = |replicas: Option<i32>| u32::try_from(replicas.unwrap_or(0)).unwrap_or(0);
        Self {
            uid: scale.metadata.uid.clone().unwrap_or_default(),
            replicas: count(scale.spec.as_ref().and_then(|spec| spec.replicas)),
            existing: count(scale.status.as_ref().map(|status| status.replicas)),
            ready: None,
            capacity_limit: None,
            last_writer: None,
            leases_per_member: None,
        }
    }
}

/// The result of reading a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    Found(Target),
    Unavailable(Obstacle),
}

/// The result of changing the replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Applied,
    /// Nothing was written, because the workload is no longer what the decision was made for: it is gone, is another object,
    /// or has other replicas.
    Changed,
    /// The replicas are as they were.
    Refused(Obstacle),
    /// The replicas may have changed.
    Unknown(Obstacle),
}

/// Why there is no API for the kind of a workload.
enum NoApi {
    /// The kind may not be scaled, or cannot be.
    Obstacle(Obstacle),
    /// A request failed, and may succeed if it is repeated.
    Request(kube::Error),
}

impl NoApi {
    fn not_allowed(message: String) -> Self {
        Self::Obstacle(Obstacle::new(c::REASON_KIND_NOT_ALLOWED, message))
    }

    fn not_scalable(message: String) -> Self {
        Self::Obstacle(Obstacle::new(c::REASON_KIND_NOT_SCALABLE, message))
    }
}

impl Targets {
    pub(super) fn new(client: Client, scalable: Vec<ScalableKind>) -> Self {
        let slots = |kind: &ScalableKind| (kind.kind.clone(), Semaphore::new(CONCURRENT_READS));
        Self {
            client,
            read_slots: scalable.iter().map(slots).collect(),
            scalable,
            resources: Mutex::default(),
        }
    }

    /// Reads the workload of an AutoScaler, and updates `cached`. An error is a failed request that may succeed if it is repeated.
    /// A lasting problem, such as a missing workload, is returned as `Lookup::Unavailable`.
    pub(super) async fn read(
        &self,
        scaler: &AutoScaler,
        cached: &mut Option<CachedTarget>,
    ) -> Result<Lookup, kube::Error> {
        let namespace = scaler.namespace().unwrap_or_default();
        let target_ref = &scaler.spec.target_ref;
        let slots = self.read_slots.get(&target_ref.kind);
        // The slot is held until this function returns.
        let _slot = OptionFuture::from(slots.map(Semaphore::acquire)).await;
        let api = match self.api(&namespace, target_ref).await {
            Ok(api) => api,
            Err(NoApi::Obstacle(obstacle)) => return Ok(Lookup::Unavailable(obstacle)),
            Err(NoApi::Request(error)) => return Err(error),
        };

        // Reads the scale subresource.
        let unavailable = |reason, message| Ok(Lookup::Unavailable(Obstacle::new(reason, message)));
        let scale = match api.get_scale(&target_ref.name).await {
            Ok(scale) => scale,
            Err(error) if error.class() == ErrorClass::NotFound => {
                // The response is the same if the kind or its subresource was removed, so the next read asks for them again.
                let mut resources = self.resources.lock();
                resources.retain(|gvk, _| gvk.kind != target_ref.kind);
                let message = format!(
                    "the namespace has no {} {}",
                    target_ref.kind, target_ref.name
                );
                return unavailable(c::REASON_TARGET_NOT_FOUND, message);
            },
            Err(error) if error.class() == ErrorClass::Forbidden => {
                return unavailable(c::REASON_FORBIDDEN, describe(&error));
            },
            Err(error) => return Err(error),
        };
        if let Some(cached) = cached.as_ref().filter(|cached| cached.scale == scale) {
            return Ok(Lookup::Found(cached.target.clone()));
        }

        // The workload has changed, so the whole object is read for the details.
        let mut target = Target::from(&scale);
        match api.get(&target_ref.name).await {
            Ok(object) if is_known(target_ref) => add_details(&mut target, &object),
            Ok(object) => add_usual_details(&mut target, &object, scaler.status.as_ref()),
            // The permission for the subresource is enough to scale.
            Err(error) if error.class() == ErrorClass::Forbidden => {},
            Err(error) if is_known(target_ref) => return Err(error),
            // The API of another kind need not serve more than the subresource. The error may also pass, so this result
            // is not cached.
            Err(error) => {
                tracing::debug!(
                    error = describe(&error),
                    "only the scale subresource was read"
                );
                return Ok(Lookup::Found(target));
            },
        }
        *cached = Some(CachedTarget {
            scale,
            target: target.clone(),
        });
        Ok(Lookup::Found(target))
    }

    /// Sets the replicas, but only if the workload still has the UID and the replicas of `evaluated`, for which the decision was made.
    pub(super) async fn write(
        &self,
        namespace: &str,
        target_ref: &ScaleTargetRef,
        evaluated: &Target,
        replicas: u32,
    ) -> Written {
        let api = match self.api(namespace, target_ref).await {
            Ok(api) => api,
            // The kind could be scaled when the workload was read. The next read reports the obstacle.
            Err(NoApi::Obstacle(_)) => return Written::Changed,
            Err(NoApi::Request(error)) => return classify_write_error(&error),
        };
        replace_replicas(&api, &target_ref.name, evaluated, replicas)
            .await
            .unwrap_or_else(|error| classify_write_error(&error))
    }

    /// The API of a workload's kind. The API server is asked for each kind only once.
    async fn api(
        &self,
        namespace: &str,
        target_ref: &ScaleTargetRef,
    ) -> Result<Api<DynamicObject>, NoApi> {
        let gvk = self.allowed_kind(target_ref).map_err(NoApi::not_allowed)?;
        let api = |resource| Api::namespaced_with(self.client.clone(), namespace, resource);
        let known = self.resources.lock().get(&gvk).cloned();
        if let Some(resource) = &known {
            return Ok(api(resource));
        }
        let resource = self.discover(&gvk, &target_ref.api_version).await?;
        self.resources.lock().insert(gvk, resource.clone());
        Ok(api(&resource))
    }

    /// The kind of a workload, if `--scalable-kinds` has it. The error is a message for the user.
    fn allowed_kind(&self, target_ref: &ScaleTargetRef) -> Result<GroupVersionKind, String> {
        let ScaleTargetRef {
            api_version, kind, ..
        } = target_ref;
        let Ok(version) = api_version.parse::<GroupVersion>() else {
            return Err(format!("{api_version} is not an API version"));
        };
        let gvk = version.with_kind(kind);
        let is_this_kind =
            |scalable: &ScalableKind| scalable.kind == gvk.kind && scalable.group == gvk.group;
        if !self.scalable.iter().any(is_this_kind) {
            let name = format!("{kind}.{}", gvk.group);
            return Err(format!(
                "the operator may not scale the kind {}: check apiVersion and kind of targetRef, or add the kind to --scalable-kinds \
                 and grant the permissions",
                name.trim_end_matches('.')
            ));
        }
        Ok(gvk)
    }

    /// Asks the API server for the resource of a kind, and checks that it has a scale subresource and a namespace.
    async fn discover(
        &self,
        gvk: &GroupVersionKind,
        api_version: &str,
    ) -> Result<ApiResource, NoApi> {
        let kind = &gvk.kind;
        let (resource, capabilities) = match discovery::pinned_kind(&self.client, gvk).await {
            Ok(found) => found,
            Err(kube::Error::Discovery(_)) => {
                let message = format!("the cluster has no kind {kind} in {api_version}");
                return Err(NoApi::not_allowed(message));
            },
            Err(error) if error.class() == ErrorClass::NotFound => {
                let message = format!("the cluster has no API version {api_version}");
                return Err(NoApi::not_allowed(message));
            },
            Err(error) => return Err(NoApi::Request(error)),
        };
        let has_scale = capabilities
            .subresources
            .iter()
            .any(|(subresource, _)| subresource.plural == "scale");
        if !has_scale {
            return Err(NoApi::not_scalable(format!(
                "the kind {kind} has no scale subresource in {api_version}"
            )));
        }
        if capabilities.scope == Scope::Cluster {
            return Err(NoApi::not_scalable(format!(
                "the kind {kind} has no namespace, and an AutoScaler only scales workloads in its own namespace"
            )));
        }
        Ok(resource)
    }
}

/// Reads the scale subresource, and writes it back with these replicas unless the workload differs from `evaluated`.
async fn replace_replicas(
    api: &Api<DynamicObject>,
    name: &str,
    evaluated: &Target,
    replicas: u32,
) -> Result<Written, kube::Error> {
    let mut scale = api.get_scale(name).await?;
    let present = Target::from(&scale);
    if present.uid != evaluated.uid || present.replicas != evaluated.replicas {
        return Ok(Written::Changed);
    }
    scale.spec.get_or_insert_default().replicas = i32::try_from(replicas).ok();
    // The resourceVersion in `scale` lets the API server refuse the write if the workload has changed.
    let params = post_params();
    let stored = api.replace_scale(name, &params, &scale).await?;
    let stored_replicas = Target::from(&stored).replicas;
    Ok(check_stored(evaluated.replicas, replicas, stored_replicas))
}

/// Tells what a successful write has achieved. A mutating webhook can store other replicas than those that were sent.
fn check_stored(before: u32, sent: u32, stored: u32) -> Written {
    if stored == sent {
        return Written::Applied;
    }
    let message = format!(
        "the API server stored {stored} replicas instead of {sent}: look for a mutating webhook or policy"
    );
    if stored == before {
        Written::Refused(Obstacle::new(c::REASON_SCALE_REFUSED, message))
    } else {
        Written::Unknown(Obstacle::new(c::REASON_SCALE_FAILED, message))
    }
}

/// Tells from the error of a write whether the replicas are certainly unchanged, and which reason the status shows.
fn classify_write_error(error: &kube::Error) -> Written {
    let message = describe(error);
    // Webhooks and policies choose their own status codes, so only the words of the API server identify them.
    let from_admission = [
        "admission webhook",
        "failed calling webhook",
        "ValidatingAdmissionPolicy",
    ];
    if from_admission.iter().any(|words| message.contains(words)) {
        return Written::Refused(Obstacle::new(c::REASON_SCALE_REFUSED, message));
    }
    match error.class() {
        ErrorClass::NotFound | ErrorClass::Conflict => Written::Changed,
        ErrorClass::Forbidden => Written::Refused(Obstacle::new(c::REASON_FORBIDDEN, message)),
        ErrorClass::AlreadyExists | ErrorClass::Quota | ErrorClass::Invalid => {
            Written::Refused(Obstacle::new(c::REASON_SCALE_REFUSED, message))
        },
        ErrorClass::RateLimited | ErrorClass::Unauthenticated => {
            Written::Refused(Obstacle::new(c::REASON_SCALE_FAILED, message))
        },
        ErrorClass::Transient => Written::Unknown(Obstacle::new(c::REASON_SCALE_FAILED, message)),
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    fn summarize(written: &Written) -> String {
        match written {
            Written::Applied | Written::Changed => format!("{written:?}"),
            Written::Refused(obstacle) => format!("Refused {}", obstacle.reason),
            Written::Unknown(obstacle) => format!("Unknown {}", obstacle.reason),
        }
    }

    #[test]
    fn only_a_change_of_the_workload_fails_a_write_without_a_reason() {
        let denied = "admission webhook \"limit.example.com\" denied the request: no";
        for (code, message, expected) in [
            (409, "the object has been modified", "Changed"),
            (404, "deployments.apps \"shop\" not found", "Changed"),
            (
                403,
                "User \"a\" cannot update resource",
                "Refused Forbidden",
            ),
            (403, "exceeded quota: pods", "Refused ScaleRefused"),
            (400, denied, "Refused ScaleRefused"),
            (403, denied, "Refused ScaleRefused"),
            (409, denied, "Refused ScaleRefused"),
            (
                422,
                "should be less than or equal to 5",
                "Refused ScaleRefused",
            ),
            (401, "Unauthorized", "Refused ScaleFailed"),
            (429, "Too many requests", "Refused ScaleFailed"),
            (504, "Timeout", "Unknown ScaleFailed"),
        ] {
            let status = Status::failure(message, "").with_code(code);
            let written = classify_write_error(&kube::Error::Api(Box::new(status)));
            assert_eq!(summarize(&written), expected, "{code} {message}");
        }
    }

    #[test]
    fn a_write_is_applied_only_if_its_replicas_were_stored() {
        for (stored, expected) in [
            (6, "Applied"),
            (2, "Refused ScaleRefused"),
            (4, "Unknown ScaleFailed"),
        ] {
            let before = 2;
            let sent = 6;
            assert_eq!(summarize(&check_stored(before, sent, stored)), expected);
        }
    }
}
