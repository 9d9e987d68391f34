//! The traits that each provider type implements ([`ProviderConfig`], [`Provider`]), and the types
//! in their signatures. `docs/contributing/writing-a-provider.md` describes each call.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::admin_api::InstanceView;
use crawl_api::names;
use crawl_api::proxy::{Placement, WholeHours};
use crawl_api::proxy_secret::ProxySecret;
use jiff::Timestamp;
use runtime_kit::{Clock, ErrorClass};

use super::{Error, Limits, RateLimiter};

/// The configuration of a provider: the block in the providers file that has the name of its type.
/// The struct derives `Deserialize` with `deny_unknown_fields`.
#[async_trait]
pub trait ProviderConfig: fmt::Debug + Send + Sync {
    /// The shortest valid block, for the error about a missing one. For example
    /// `{url: http://ADDRESS:PORT}`.
    fn example() -> &'static str
    where
        Self: Sized;

    /// Validates the values without a call.
    ///
    /// # Errors
    /// The first problem and its remedy, for example
    /// `("gcp.zones is empty", "name at least one zone")`.
    fn validate(&self) -> Result<(), (String, &'static str)>;

    /// The account to which the cloud's rate limits apply, for example a project. Providers of one
    /// type with the same account share its limits.
    fn account(&self) -> String;

    /// The rate limits of an account if the providers file has none. By default there is no limit.
    fn default_limits(&self) -> Limits {
        Limits::default()
    }

    /// Builds the provider. Reads its credentials from a file or from the environment, but makes no
    /// call. If they have to be exchanged for a token, the first call does that.
    ///
    /// # Errors
    /// The credentials are missing or malformed.
    async fn build(&self, context: BuildContext) -> Result<Arc<dyn Provider>, Error>;
}

/// What a provider is built with, in addition to its configuration.
pub struct BuildContext {
    pub clock: Arc<dyn Clock>,
    /// The account's rate limiter, with which [`super::Middleware`] counts the calls. If the cloud
    /// reports how many calls are left, the provider passes that to [`RateLimiter::set_remaining`].
    pub rate_limiter: RateLimiter,
}

/// A cloud or vendor account that runs instances.
///
/// Every call may be cancelled at any point and repeated. No call retries or waits, because the
/// controllers decide what happens next.
#[async_trait]
pub trait Provider: Send + Sync {
    /// Creates an instance, and does not wait until it runs. If an earlier request for the same
    /// Proxy has created the instance, returns that one (see `Created::existing`). Without
    /// [unique names](Self::has_unique_names), that is required only as far as the cloud allows it.
    ///
    /// # Errors
    /// - [`ErrorClass::Transient`] whenever this call may have created an instance.
    /// - [`ErrorClass::Conflict`]: names are unique, and the instance with this one was not created
    ///   for this Proxy.
    /// - [`ErrorClass::AlreadyExists`]: the cloud accepts this [attempt](InstanceRequest::attempt)
    ///   no more, so the next one is needed.
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error>;

    /// Whether the cloud refuses a second instance with the same name. If it does not, each request
    /// has an [attempt](InstanceRequest::attempt), and a create without a response is repeated only
    /// if its instance has not appeared within the [`Self::consistency_delay`].
    fn has_unique_names(&self) -> bool {
        true
    }

    /// The machine type that a request gets if it names none.
    fn default_machine_type(&self) -> Option<&str> {
        None
    }

    /// Whether this placement and the provider's configuration result in the image that the provider
    /// has by default. That image must be able to run the operator's templates for squid.
    fn has_default_image(&self, _placement: &Placement) -> bool {
        false
    }

    /// Whether each instance is a proxy with the credentials of its request, even without a cloud-init.
    fn runs_proxy_itself(&self) -> bool {
        false
    }

    /// Why the instance of this request will probably not work, although the cloud accepts it. Makes no call.
    fn warning(&self, _request: &InstanceRequest) -> Option<String> {
        None
    }

    /// Reads an instance by its [`Instance::id`]. Returns `None` if the cloud does not know it,
    /// and the state [`InstanceState::Gone`] if the cloud still shows an instance that has ended.
    async fn get(&self, id: &str) -> Result<Option<Instance>, Error>;

    /// Starts the deletion of an instance. Succeeds if the instance does not exist. The call is
    /// repeated once a minute until the instance is [`InstanceState::Stopping`] or gone.
    async fn delete(&self, id: &str) -> Result<(), Error>;

    /// Lists the instances that have all these tags, in every zone. A zone that cannot be read is
    /// in [`Listing::unreadable_zones`]. Instances that are [`InstanceState::Gone`] are left out.
    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error>;

    /// Returns why an accepted create failed, because some clouds report a lack of quota or
    /// capacity only in the operation. Returns `None` if it did not fail or the cloud does not know
    /// the operation any more.
    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error>;

    /// Checks whether the account can be used, with a few calls that change nothing. The error names the remedy.
    /// If all is well except that the default machine type is out of stock, the error is an [`OutOfStock`](crate::OutOfStock).
    async fn check(&self) -> Result<(), Error>;

    /// Whether the cloud keeps the tag of an instance as an object after the instance is gone. The garbage
    /// collector then calls [`Self::list_unused_tags`] and [`Self::delete_tag`].
    fn has_tag_objects(&self) -> bool {
        false
    }

    /// Lists the tags that were created for single instances, and that no instance has now.
    async fn list_unused_tags(&self) -> Result<Vec<UnusedTag>, Error> {
        Ok(Vec::new())
    }

    /// Deletes a tag by its [`UnusedTag::name`]. Succeeds if the tag does not exist.
    async fn delete_tag(&self, _name: &str) -> Result<(), Error> {
        Ok(())
    }

    /// Reads the end of the console output, if the provider has it.
    async fn console(&self, _id: &str) -> Result<Option<String>, Error> {
        Ok(None)
    }

    /// For how long reads may not find an instance after its create was sent.
    fn consistency_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Which hours the cloud bills in full for an instance of this type. `None` as the type is the provider's default, and
    /// `None` as the result means that the cloud bills by the second.
    fn whole_hours(&self, _machine_type: Option<&str>) -> Option<WholeHours> {
        None
    }

    /// The file with the credentials, if it may change while the process runs.
    fn credentials_file(&self) -> Option<&Path> {
        None
    }

    /// Lists the instances that have all these tags.
    ///
    /// # Errors
    /// Nothing was found and a zone could not be read: there may be instances in it.
    async fn list(&self, tags: &Tags) -> Result<Vec<Instance>, Error> {
        self.list_all_zones(tags).await?.into_instances()
    }
}

/// What the operator knows about an account's rate limit and quota, without a call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountState {
    /// Type and name, for example `gcp PROJECT`.
    pub account: String,
    /// How many calls can be made now without a pause; `None`: there is no limit.
    pub calls_left: Option<u32>,
    /// What is left of the pause that the provider asked for.
    pub paused_for: Duration,
    /// How often the provider had no quota or capacity.
    pub quota_errors: u64,
    pub last_quota_error: Option<(Timestamp, String)>,
}

/// Names and values that are attached to an instance. They have lower-case letters, digits and
/// inner dashes, and at most 63 characters, so that they are valid at every cloud.
pub type Tags = BTreeMap<String, String>;

/// A request for an instance. All other properties of the instance come from the provider's
/// configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceRequest {
    /// The name of the instance. It depends only on the Proxy, so a repeated create has the same.
    pub name: String,
    /// For fields that are `None`, the provider has defaults.
    pub placement: Placement,
    pub cloud_init: Option<String>,
    /// The TCP port on which the proxy listens.
    pub port: u16,
    /// The password that clients of the proxy need, or the key with which it checks their logins.
    /// The cloud-init already has it.
    pub auth: Option<ProxySecret>,
    /// The networks from which clients may connect, in sorted order. The cloud-init already has them.
    pub allowed_cidrs: Vec<String>,
    /// The name of the operator's template, if the cloud-init was made from one.
    pub built_in_template: Option<&'static str>,
    pub tags: Tags,
}

impl InstanceRequest {
    /// The number of this create among those of its Proxy, counted from 1. A provider can build an
    /// idempotency token from it, because it stays the same when a create without a response is
    /// repeated. It is read from the tags, and is 0 at providers with [unique
    /// names](Provider::has_unique_names).
    pub fn attempt(&self) -> u32 {
        read_attempt(&self.tags)
    }
}

fn read_attempt(tags: &Tags) -> u32 {
    let tag = tags.get(names::TAG_ATTEMPT);
    tag.and_then(|tag| tag.parse().ok()).unwrap_or_default()
}

/// The response to a create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub instance: Instance,
    /// The cloud's operation that creates the instance, for [`Provider::operation_error`].
    pub operation: Option<String>,
}

impl Created {
    /// The result of a create that the cloud refused because `found` has the name.
    ///
    /// # Errors
    /// [`ErrorClass::Conflict`]: the instance was not created for the same Proxy.
    pub(super) fn existing(
        found: Instance,
        request: &InstanceRequest,
        refusal: impl std::error::Error + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        if found.belongs_to_proxy_of(request) {
            return Ok(Self {
                instance: found,
                operation: None,
            });
        }
        let message = format!(
            "an instance named {} exists in {} and was not created for this Proxy: delete or rename it",
            found.name, found.zone
        );
        Err(Error::new(ErrorClass::Conflict, message).caused_by(refusal))
    }
}

/// A machine at a provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// The ID includes the zone, so that [`Provider::get`] and [`Provider::delete`] need nothing else. No
    /// two instances have the same id.
    pub id: String,
    pub name: String,
    pub tags: Tags,
    /// When the provider accepted the create.
    pub created: Timestamp,
    pub state: InstanceState,
    /// The address of the proxy, if it has one.
    pub ip: Option<String>,
    /// The port of the proxy, if it differs from that of the request.
    pub port: Option<u16>,
    pub zone: String,
}

impl Instance {
    /// The UID of the Proxy that it was created for.
    pub fn proxy_uid(&self) -> Option<&str> {
        self.tags.get(names::TAG_PROXY_UID).map(String::as_str)
    }

    /// The [attempt](InstanceRequest::attempt) that created it.
    pub fn attempt(&self) -> u32 {
        read_attempt(&self.tags)
    }

    /// Whether it was created for the Proxy of this request, by an earlier attempt.
    pub(super) fn belongs_to_proxy_of(&self, request: &InstanceRequest) -> bool {
        let same = |tag| self.tags.get(tag) == request.tags.get(tag);
        same(names::TAG_CLUSTER) && same(names::TAG_PROXY_UID)
    }

    pub(super) fn has_tags(&self, tags: &Tags) -> bool {
        tags.iter()
            .all(|(key, value)| self.tags.get(key) == Some(value))
    }
}

impl From<Instance> for InstanceView {
    fn from(instance: Instance) -> Self {
        let Instance {
            id,
            name,
            tags: _,
            created,
            state,
            ip,
            port: _,
            zone,
        } = instance;
        let state = match state {
            InstanceState::Provisioning => "Provisioning",
            InstanceState::Running => "Running",
            InstanceState::Stopping => "Stopping",
            InstanceState::Stopped | InstanceState::Gone(_) => "Stopped",
        };
        Self {
            id,
            name,
            state: state.into(),
            ip,
            zone,
            created,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum InstanceState {
    /// It was accepted and has never run.
    Provisioning,
    Running,
    /// It is being stopped or deleted. Not every cloud shows this.
    Stopping,
    /// It is stopped, for example because it was preempted. It exists until it is deleted.
    Stopped,
    /// It has ended for good and needs no delete, although the cloud still shows it.
    Gone(GoneCause),
}

/// Why an instance is [`InstanceState::Gone`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GoneCause {
    /// The cloud took it back, as it does with spot instances.
    Reclaimed,
    /// Somebody deleted it, or it could not be started.
    Other,
}

/// An object in the cloud that holds the tags of one instance, and that no instance has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusedTag {
    pub name: String,
    /// The tags of the instance that it was created for.
    pub tags: Tags,
    /// Whether the same Proxy has an instance from a later attempt.
    pub is_superseded: bool,
}

/// The instances of an account, as far as they could be read.
#[derive(Debug, Default)]
pub struct Listing {
    pub instances: Vec<Instance>,
    pub unreadable_zones: Vec<UnreadableZone>,
    /// How many calls the list took: one for each page of each zone.
    pub calls: u32,
}

#[derive(Debug)]
pub struct UnreadableZone {
    pub zone: String,
    pub error: Error,
}

impl Listing {
    /// The instances that were found.
    ///
    /// # Errors
    /// Nothing was found and a zone could not be read: there may be instances in it.
    pub fn into_instances(self) -> Result<Vec<Instance>, Error> {
        let Self {
            instances,
            unreadable_zones,
            calls: _,
        } = self;
        match unreadable_zones.into_iter().next() {
            Some(UnreadableZone { error, .. }) if instances.is_empty() => Err(error),
            Some(_) | None => Ok(instances),
        }
    }
}
