//! The provider `hetzner`: servers of Hetzner Cloud, over its HTTP API.
//!
//! A create starts an *action* at Hetzner Cloud, and returns without waiting for it. Later the
//! server exists, or the action has an error. Names are unique in a project, so a create can be
//! repeated.
//!
//! A server that is `off` while an action runs counts as starting, because one action creates it and the next starts
//! it. If it counted as stopped, the operator would delete and create servers without end.

mod config;
mod error;
mod request;
mod server;
mod server_type;

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use crawl_api::proxy::{Placement, WholeHours};
use jiff::SignedDuration;
use runtime_kit::{Classify, Clock, ErrorClass};
use serde::de::DeserializeOwned;

use crate::OutOfStock;

pub(super) use self::config::HetznerConfig;
use self::server::{
    ActionList, ActionResponse, CreatedServer, PREFIX, Page, Server, ServerResponse,
};
use super::json_api::JsonApi;
use super::numbered_id::NumberedId;
use super::{Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider, Tags};

/// The number of items on a page, which is the most that Hetzner Cloud allows.
const PAGE_SIZE: u32 = 50;
/// The age up to which a server that is off counts as starting in a list. A list goes by the age,
/// because asking for running actions would cost a call for each such server.
const START_WITHIN: SignedDuration = SignedDuration::from_mins(5);

struct Hetzner {
    config: HetznerConfig,
    client: JsonApi,
    clock: Arc<dyn Clock>,
}

impl Hetzner {
    /// Finds the server that has the name of the request, after a create was refused because of it.
    async fn find_existing(
        &self,
        request: &InstanceRequest,
        refusal: Error,
    ) -> Result<Created, Error> {
        let name = &request.name;
        let what = format!("look for server {name}");
        let query = [("name", name.clone())];
        let found: Page<Server> = self.client.get(&what, "servers", &query).await?;
        let Some(found) = found.items.into_iter().next() else {
            let message = format!("a server named {name} exists and is not visible yet");
            return Err(Error::new(ErrorClass::Transient, message).caused_by(refusal));
        };
        Created::existing(found.into_instance(), request, refusal)
    }

    async fn read(&self, id: NumberedId<'_>) -> Result<Option<Server>, Error> {
        let NumberedId { zone, number } = id;
        let what = format!("read server {number} in {zone}");
        let found = self
            .client
            .find(&what, &format!("servers/{number}"))
            .await?;
        Ok(found.map(|ServerResponse { server }| server))
    }

    /// Whether an action is running on a server. This tells a new server, which is off until an
    /// action has started it, from one that was stopped.
    async fn has_running_action(&self, id: NumberedId<'_>) -> Result<bool, Error> {
        let NumberedId { zone, number } = id;
        let what = format!("read the actions of server {number} in {zone}");
        let path = format!("servers/{number}/actions");
        let query = [("status", "running".to_owned())];
        let ActionList { actions } = self.client.get(&what, &path, &query).await?;
        Ok(!actions.is_empty())
    }

    /// Finds out what can be ordered instead of the type `wanted`, which is sold out in `location`.
    /// If the types cannot be read, the result has no suggestions.
    async fn read_stock(&self, location: &str, wanted: Option<&str>) -> OutOfStock {
        match self.list_pages("server_types", &[]).await {
            Ok((types, _)) => server_type::describe_stock(
                &self.config,
                &types,
                location,
                wanted,
                self.clock.now(),
            ),
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(error, "cannot find out which server types are in stock");
                OutOfStock::new(location, wanted)
            },
        }
    }

    /// Reads all pages of a list. Returns the items and the number of pages.
    async fn list_pages<T: DeserializeOwned>(
        &self,
        path: &str,
        filters: &[(&str, String)],
    ) -> Result<(Vec<T>, u32), Error> {
        let what = format!("list the {}", path.replace('_', " "));
        let mut found = Vec::new();
        let mut pages = 0;
        let mut page = 1;
        loop {
            let mut query = vec![
                ("page", page.to_string()),
                ("per_page", PAGE_SIZE.to_string()),
            ];
            query.extend_from_slice(filters);
            let list: Page<T> = self.client.get(&what, path, &query).await?;
            pages += 1;
            let next = list.next_page();
            found.extend(list.items);
            match next {
                None => return Ok((found, pages)),
                Some(next) if next > page => page = next,
                // With an incomplete list, servers would count as deleted.
                Some(next) => {
                    let message =
                        format!("cannot {what}: the response names page {next} after page {page}");
                    return Err(Error::new(ErrorClass::Transient, message));
                },
            }
        }
    }
}

/// Builds a label selector. A server must match every term.
fn build_selector(tags: &Tags) -> Option<String> {
    let terms: Vec<_> = tags
        .iter()
        .map(|(key, value)| format!("{key}=={value}"))
        .collect();
    (!terms.is_empty()).then(|| terms.join(","))
}

#[async_trait]
impl Provider for Hetzner {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let body = request::build(&self.config, request)?;
        let location = &body.location;
        let what = format!("create server {} in {location}", body.name);
        let created = self.client.post(&what, "servers", &body);
        match created.await {
            Ok(CreatedServer { server, action }) => {
                let instance = server.into_instance();
                let operation = format!("{}/{}", instance.zone, action.id);
                Ok(Created {
                    instance,
                    operation: Some(operation),
                })
            },
            Err(error) if error.class() == ErrorClass::AlreadyExists => {
                self.find_existing(request, error).await
            },
            Err(error) if error.class() == ErrorClass::NotFound => {
                let message = format!(
                    "cannot {what}: something in the request does not exist; check server type, \
                     image, SSH keys, networks and firewalls"
                );
                Err(Error::new(ErrorClass::Invalid, message).caused_by(error))
            },
            Err(error) if error::is_out_of_stock(&error) => {
                let stock = self.read_stock(location, Some(&body.server_type)).await;
                Err(error.out_of_stock(&stock))
            },
            Err(error) => Err(error.exhausted_in(location)),
        }
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        let id = NumberedId::parse(PREFIX, id)?;
        let Some(mut server) = self.read(id).await? else {
            return Ok(None);
        };
        if server.is_off() {
            let is_starting = self.has_running_action(id).await?;
            if is_starting {
                return Ok(Some(Instance {
                    state: InstanceState::Provisioning,
                    ..server.into_instance()
                }));
            }
            // The action that starts the server may have ended since the server was read, so read
            // it again.
            let Some(again) = self.read(id).await? else {
                return Ok(None);
            };
            server = again;
        }
        Ok(Some(server.into_instance()))
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        let NumberedId { zone, number } = NumberedId::parse(PREFIX, id)?;
        let what = format!("delete server {number} in {zone}");
        self.client
            .delete(&what, &format!("servers/{number}"))
            .await
    }

    /// One list has the servers of all locations, including those that are no longer configured.
    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        let mut filters = vec![("sort", "id:asc".to_owned())];
        filters.extend(build_selector(tags).map(|text| ("label_selector", text)));
        let (servers, pages) = self.list_pages("servers", &filters).await?;
        let instances = servers.into_iter().map(|server: Server| {
            let is_off = server.is_off();
            let mut instance = server.into_instance();
            if is_off && self.clock.now().duration_since(instance.created) < START_WITHIN {
                instance.state = InstanceState::Provisioning;
            }
            instance
        });
        Ok(Listing {
            // The API has filtered by the tags already. They are checked again, because the garbage
            // collector deletes instances of this list.
            instances: instances
                .filter(|instance| instance.has_tags(tags))
                .collect(),
            unreadable_zones: Vec::new(),
            calls: pages,
        })
    }

    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        let NumberedId { zone, number } = NumberedId::parse("", operation)?;
        let what = format!("read action {number}");
        let found = self
            .client
            .find(&what, &format!("actions/{number}"))
            .await?;
        let Some(ActionResponse { action }) = found else {
            return Ok(None);
        };
        let is_out_of_stock = error::has_found_no_stock(&action);
        match error::action_error(action, zone) {
            // The action does not name the type, and its server is gone.
            Some(error) if is_out_of_stock => {
                Ok(Some(error.out_of_stock(&self.read_stock(zone, None).await)))
            },
            other => Ok(other),
        }
    }

    fn default_machine_type(&self) -> Option<&str> {
        Some(&self.config.server_type)
    }

    fn has_default_image(&self, placement: &Placement) -> bool {
        *placement.image.as_ref().unwrap_or(&self.config.image) == config::default_image()
    }

    /// Hetzner rounds the time of each server up to whole hours: <https://docs.hetzner.com/cloud/billing/faq>.
    fn whole_hours(&self, _machine_type: Option<&str>) -> Option<WholeHours> {
        Some(WholeHours::Every)
    }

    fn credentials_file(&self) -> Option<&Path> {
        Some(&self.config.token_file)
    }

    async fn check(&self) -> Result<(), Error> {
        let (types, _) = self.list_pages("server_types", &[]).await?;
        server_type::check(&self.config, &types, self.clock.now())
    }
}
