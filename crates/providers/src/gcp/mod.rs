//! The provider `gcp`: instances of Compute Engine, through the official client library.
//!
//! Compute Engine carries out a create, which it calls an *insert*, in the background, and reports
//! the progress in an *operation*. This provider never waits for an operation: a create returns
//! when Compute Engine has accepted it. Later the instance exists, or the operation has an error.

mod clients;
mod config;
mod error;
mod instance;
mod request;

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::proxy::Placement;
use futures::future::join_all;
use google_cloud_compute::model::operation::Status as OperationStatus;
use google_cloud_compute::model::{InstanceList, Operation};
use google_cloud_gax::error::Error as ApiError;
use runtime_kit::{Classify, Clock, ErrorClass};

use self::clients::{ClientFactory, Clients};
pub(super) use self::config::GcpConfig;
use self::instance::Id;
use self::request::InsertRequest;
use super::{
    Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider, Tags,
    UnreadableZone,
};

/// The time limit of one request. It is shorter than that of a whole call, so that a list returns the other zones
/// if one does not answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which reads may not find an instance after its create was sent.
const CONSISTENCY_DELAY: Duration = Duration::from_secs(5);
/// The size of the part that is read from the end of the serial console. A boot writes less.
const CONSOLE_BYTES: i64 = 256 * 1024;
/// The number of instances on a page, which is the most that Compute Engine allows.
const PAGE_SIZE: u32 = 500;
/// The most request IDs that one create tries. It needs another ID whenever Compute Engine answers
/// with the finished operation of an earlier, identical request whose instance does not exist.
const MAX_EARLIER_OPERATIONS: usize = 16;

struct Gcp {
    config: GcpConfig,
    client_factory: ClientFactory,
    clock: Arc<dyn Clock>,
}

impl Gcp {
    async fn new(config: GcpConfig, clock: Arc<dyn Clock>) -> Result<Self, Error> {
        let client_factory = ClientFactory::new(&config)?;
        // Checks the credentials and gcp.endpoint at the start.
        client_factory.clients().await?;
        Ok(Self {
            config,
            client_factory,
            clock,
        })
    }

    /// Sends a request with a time limit. `what` completes "cannot …" in errors. If the credentials
    /// are rejected, the next call gets new clients, and with them a new token.
    async fn call<T>(
        &self,
        what: &str,
        response: impl Future<Output = Result<T, ApiError>> + Send,
    ) -> Result<T, Error> {
        let result = tokio::select! {
            result = response => result,
            () = self.clock.sleep(REQUEST_TIMEOUT) => {
                let seconds = REQUEST_TIMEOUT.as_secs();
                let message = format!("cannot {what}: no response within {seconds} s");
                return Err(Error::new(ErrorClass::Transient, message));
            },
        };
        result
            .map_err(|error| error::call_error(what, error, self.clock.now()))
            .inspect_err(|error| {
                if error.class() == ErrorClass::Unauthenticated {
                    self.client_factory.discard();
                }
            })
    }

    /// Sends the request that creates an instance, with this request ID.
    async fn send_insert(
        &self,
        clients: &Clients,
        insert: &InsertRequest,
        request_id: String,
    ) -> Result<Operation, Error> {
        let name = insert.instance.name.as_deref().unwrap_or_default();
        let what = format!("create instance {name} in {}", insert.zone);
        let sent = clients
            .instances
            .insert()
            .set_project(&self.config.project)
            .set_zone(&insert.zone)
            .set_request_id(request_id)
            .set_body(insert.instance.clone())
            .send();
        Box::pin(self.call(&what, sent))
            .await
            .map_err(|error| error::insert_error(error, &insert.zone))
    }

    /// Reads an instance by name or number.
    async fn read(&self, project: &str, zone: &str, key: &str) -> Result<Option<Instance>, Error> {
        let clients = self.client_factory.clients().await?;
        let sent = clients
            .instances
            .get()
            .set_project(project)
            .set_zone(zone)
            .set_instance(key)
            .send();
        match self
            .call(&format!("read instance {key} in {zone}"), sent)
            .await
        {
            Ok(found) => instance::to_instance(project, zone, found).map(Some),
            Err(error) if error.class() == ErrorClass::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Finds the instance that has the name of the request, after a create was refused because that
    /// name is taken.
    async fn find_existing(
        &self,
        insert: &InsertRequest,
        request: &InstanceRequest,
        refusal: Error,
    ) -> Result<Created, Error> {
        let name = &request.name;
        let zone = &insert.zone;
        let found = self.read(&self.config.project, zone, name).await?;
        let Some(found) = found else {
            let message =
                format!("an instance named {name} exists in {zone} and is not visible yet");
            return Err(Error::new(ErrorClass::Transient, message).caused_by(refusal));
        };
        Created::existing(found, request, refusal)
    }

    /// Lists the instances of a zone that have all these tags. Returns them and the number of
    /// pages.
    async fn list_zone(&self, zone: &str, tags: &Tags) -> Result<(Vec<Instance>, u32), Error> {
        let mut found = Vec::new();
        let mut pages = 0;
        let mut page_token = None;
        loop {
            let page = self
                .list_page(zone, tags, PAGE_SIZE, page_token.clone())
                .await?;
            pages += 1;
            for instance in page.items {
                let instance = instance::to_instance(&self.config.project, zone, instance)?;
                // The API has filtered by the tags already. They are checked again, because the
                // garbage collector deletes instances of this list.
                if instance.has_tags(tags) {
                    found.push(instance);
                }
            }
            let next_token = page.next_page_token.filter(|token| !token.is_empty());
            if next_token.is_none() {
                return Ok((found, pages));
            }
            if next_token == page_token {
                let message =
                    format!("cannot list the instances in {zone}: the same page comes again");
                return Err(Error::new(ErrorClass::Transient, message));
            }
            page_token = next_token;
        }
    }

    async fn list_page(
        &self,
        zone: &str,
        tags: &Tags,
        size: u32,
        token: Option<String>,
    ) -> Result<InstanceList, Error> {
        let clients = self.client_factory.clients().await?;
        let sent = clients
            .instances
            .list()
            .set_project(&self.config.project)
            .set_zone(zone)
            .set_max_results(size)
            .set_or_clear_filter(build_filter(tags))
            .set_or_clear_page_token(token)
            .send();
        let what = format!("list the instances in {zone}");
        self.call(&what, sent).await
    }
}

/// Builds the filter of a list. An instance must match every term in parentheses.
fn build_filter(tags: &Tags) -> Option<String> {
    let terms: Vec<_> = tags
        .iter()
        .map(|(key, value)| format!("(labels.{key} = \"{value}\")"))
        .collect();
    (!terms.is_empty()).then(|| terms.join(" "))
}

#[async_trait]
impl Provider for Gcp {
    /// Usually this sends one insert. The loop repeats only if an identical request has already
    /// finished without leaving an instance. Each new request ID is derived from the operation before
    /// it, so a repeated create follows the same chain of IDs and starts no second instance.
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let insert = request::build(&self.config, request)?;
        let clients = self.client_factory.clients().await?;
        let project = &self.config.project;
        let mut after_operation: Option<String> = None;
        for _ in 0..MAX_EARLIER_OPERATIONS {
            let request_id = insert.request_id(after_operation.as_deref())?;
            let operation = match self.send_insert(&clients, &insert, request_id).await {
                Ok(operation) => operation,
                Err(error) if error.class() == ErrorClass::AlreadyExists => {
                    return self.find_existing(&insert, request, error).await;
                },
                Err(error) => return Err(error),
            };
            let (operation_name, accepted) =
                instance::from_operation(project, &insert.zone, request, &operation)?;
            let created = |instance| Created {
                instance,
                operation: Some(format!("{}/{operation_name}", insert.zone)),
            };
            if operation.status != Some(OperationStatus::Done) {
                return Ok(created(accepted));
            }
            // For at least an hour, Compute Engine answers a repeated request id with the first
            // operation. If that operation is done and there is no instance, the create has failed
            // or the instance was deleted. So this is a new request, which needs another id.
            let instance_id = Id::parse(&accepted.id)?;
            let found = self
                .read(project, instance_id.zone, instance_id.number)
                .await?;
            if let Some(found) = found {
                return Ok(created(found));
            }
            after_operation = Some(operation_name);
        }
        let message = format!(
            "{MAX_EARLIER_OPERATIONS} earlier operations for {} are done, and none of them has \
             an instance: the create is tried again later",
            request.name
        );
        Err(Error::new(ErrorClass::Transient, message))
    }

    fn warning(&self, request: &InstanceRequest) -> Option<String> {
        request::image_warning(&self.config, request)
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        let Id {
            project,
            zone,
            number,
        } = Id::parse(id)?;
        self.read(project, zone, number).await
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        let Id {
            project,
            zone,
            number,
        } = Id::parse(id)?;
        let clients = self.client_factory.clients().await?;
        let sent = clients
            .instances
            .delete()
            .set_project(project)
            .set_zone(zone)
            .set_instance(number)
            .send();
        match self
            .call(&format!("delete instance {number} in {zone}"), sent)
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if error.class() == ErrorClass::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        let zones = &self.config.zones;
        let reads = zones.iter().map(|zone| self.list_zone(zone, tags));
        let mut listing = Listing::default();
        for (zone, result) in zones.iter().zip(join_all(reads).await) {
            match result {
                Ok((found, pages)) => {
                    listing.instances.extend(found);
                    listing.calls += pages;
                },
                Err(error) => {
                    let zone = zone.clone();
                    listing
                        .unreadable_zones
                        .push(UnreadableZone { zone, error });
                    listing.calls += 1;
                },
            }
        }
        Ok(listing)
    }

    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        let Some((zone, name)) = operation.split_once('/') else {
            let message = format!("operation {operation:?} is not of the form ZONE/NAME");
            return Err(Error::new(ErrorClass::Invalid, message));
        };
        let clients = self.client_factory.clients().await?;
        let sent = clients
            .operations
            .get()
            .set_project(&self.config.project)
            .set_zone(zone)
            .set_operation(name)
            .send();
        match self
            .call(&format!("read operation {name} in {zone}"), sent)
            .await
        {
            Ok(operation) => Ok(error::operation_error(&operation, zone)),
            Err(error) if error.class() == ErrorClass::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn default_machine_type(&self) -> Option<&str> {
        Some(&self.config.machine_type)
    }

    fn has_default_image(&self, placement: &Placement) -> bool {
        *placement.image.as_ref().unwrap_or(&self.config.image) == config::default_image()
    }

    fn credentials_file(&self) -> Option<&Path> {
        self.config.credentials_file.as_deref()
    }

    async fn console(&self, id: &str) -> Result<Option<String>, Error> {
        let Id {
            project,
            zone,
            number,
        } = Id::parse(id)?;
        let clients = self.client_factory.clients().await?;
        let sent = clients
            .instances
            .get_serial_port_output()
            .set_project(project)
            .set_zone(zone)
            .set_instance(number)
            .set_start(-CONSOLE_BYTES)
            .send();
        let what = format!("read the console of instance {number} in {zone}");
        match self.call(&what, sent).await {
            Ok(output) => Ok(output.contents),
            Err(error) if error.class() == ErrorClass::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn consistency_delay(&self) -> Duration {
        CONSISTENCY_DELAY
    }

    async fn check(&self) -> Result<(), Error> {
        let zone = self.config.zones.first().map(String::as_str);
        let no_tags = Tags::new();
        let page_size = 1;
        self.list_page(zone.unwrap_or_default(), &no_tags, page_size, None)
            .await?;
        Ok(())
    }
}
