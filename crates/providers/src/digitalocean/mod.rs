//! The provider `digitalocean`: droplets of DigitalOcean, over its HTTP API.
//!
//! The API has no idempotency key, and names may repeat. It also applies the tags of a droplet only after it has
//! created the droplet. So a create first looks for a droplet with its name.

mod check;
mod config;
mod droplet;
mod error;
mod request;
mod sizes;
mod tags;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::names;
use crawl_api::proxy::{Placement, WholeHours};
use runtime_kit::ErrorClass;
use serde::de::DeserializeOwned;

use crate::OutOfStock;

pub(super) use self::config::DigitalOceanConfig;
use self::droplet::{ActionResponse, CreatedDroplet, Droplet, DropletResponse, PREFIX, Page};
use super::json_api::JsonApi;
use super::numbered_id::NumberedId;
use super::{
    Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider, RateLimiter, Tags,
    UnusedTag,
};

/// The number of items on a page, which is the most that DigitalOcean allows.
const PAGE_SIZE: u32 = 200;
/// The largest number of pages in a list. A longer list is a fault of the API, and would use up the account's calls.
const MAX_PAGES: u32 = 100;

struct DigitalOcean {
    config: DigitalOceanConfig,
    api: JsonApi,
    /// [`super::Middleware`] counts one API call for each method of [`Provider`]. Methods that make
    /// more calls add them to this limiter.
    rate_limiter: RateLimiter,
}

impl DigitalOcean {
    /// Reads all pages of a list. Returns the items and the number of pages.
    async fn list_pages<T: DeserializeOwned + Send>(
        &self,
        path: &str,
        filter: Option<(&str, String)>,
    ) -> Result<(Vec<T>, u32), Error> {
        let what = format!("list the {path}");
        let mut found = Vec::new();
        for number in 1..=MAX_PAGES {
            let mut query = vec![
                ("page", number.to_string()),
                ("per_page", PAGE_SIZE.to_string()),
            ];
            query.extend(filter.clone());
            let page: Page<T> = self.api.get(&what, path, &query).await?;
            let is_last = page.is_last();
            found.extend(page.items);
            if is_last {
                return Ok((found, number));
            }
        }
        let message = format!("cannot {what}: the list has more than {MAX_PAGES} pages");
        Err(Error::new(ErrorClass::Transient, message))
    }

    /// Lists the droplets that exist, the oldest first. Returns them and the number of calls that
    /// this took.
    async fn list_droplets(
        &self,
        filter: Option<(&str, String)>,
    ) -> Result<(Vec<Instance>, u32), Error> {
        let (droplets, calls) = self.list_pages::<Droplet>("droplets", filter).await?;
        // A droplet can move to the next page while the list is read, and then appears twice.
        let by_id: BTreeMap<_, _> = droplets.into_iter().map(|each| (each.id, each)).collect();
        let instances = by_id.into_values().map(Droplet::into_instance);
        let existing = instances.filter(|each| !matches!(each.state, InstanceState::Gone(_)));
        Ok((existing.collect(), calls))
    }

    /// Finds out what can be ordered instead of the size `wanted`, which is sold out in `region`.
    /// If the sizes cannot be read, the result has no suggestions.
    async fn read_stock(&self, region: &str, wanted: &str) -> OutOfStock {
        match self.list_pages("sizes", None).await {
            Ok((all, calls)) => {
                self.rate_limiter.add(None, calls);
                sizes::describe_stock(&self.config, &all, region, wanted)
            },
            Err(error) => {
                self.rate_limiter.add(None, 1);
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(error, "cannot find out which sizes are in stock");
                OutOfStock::new(region, Some(wanted))
            },
        }
    }

    /// Finds the droplet that an earlier create made for the Proxy of this request.
    async fn find_existing(&self, request: &InstanceRequest) -> Result<Option<Instance>, Error> {
        let by_name = Some(("name", request.name.clone()));
        let (found, calls) = self.list_droplets(by_name).await?;
        let proxy = request.tags.get(names::TAG_PROXY_UID).map(String::as_str);
        self.rate_limiter.add(proxy, calls);
        let named = found.into_iter().filter(|each| each.name == request.name);
        let mut tagged = named.map(|each| with_pending_tags(each, request));
        Ok(tagged.find(|each| each.belongs_to_proxy_of(request)))
    }
}

/// Adds the tags of the request that DigitalOcean has not applied yet.
fn with_pending_tags(mut instance: Instance, request: &InstanceRequest) -> Instance {
    let applied = std::mem::replace(&mut instance.tags, request.tags.clone());
    instance.tags.extend(applied);
    instance
}

#[async_trait]
impl Provider for DigitalOcean {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let body = request::build(&self.config, request)?;
        if let Some(instance) = self.find_existing(request).await? {
            return Ok(Created {
                instance,
                operation: None,
            });
        }
        let zone = body.region;
        let what = format!("create droplet {} in {zone}", request.name);
        let created: CreatedDroplet = match self.api.post(&what, "droplets", &body).await {
            Ok(created) => created,
            Err(error) if error::is_out_of_stock(&error) => {
                return Err(error.out_of_stock(&self.read_stock(zone, body.size).await));
            },
            Err(error) => return Err(error::of_create(error)),
        };
        let operation = created.action().map(|number| NumberedId { zone, number });
        Ok(Created {
            instance: with_pending_tags(created.droplet.into_instance(), request),
            operation: operation.map(|id| id.to_string()),
        })
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        let NumberedId { zone, number } = NumberedId::parse(PREFIX, id)?;
        let what = format!("read droplet {number} in {zone}");
        let found = self.api.find(&what, &format!("droplets/{number}")).await?;
        Ok(found.map(|DropletResponse { droplet }| droplet.into_instance()))
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        let NumberedId { zone, number } = NumberedId::parse(PREFIX, id)?;
        let what = format!("delete droplet {number} in {zone}");
        self.api.delete(&what, &format!("droplets/{number}")).await
    }

    /// One list has the droplets of all regions, including those that are no longer configured.
    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        // The API filters by one tag only.
        let cluster = tags.get(names::TAG_CLUSTER);
        let by_cluster = cluster.map(|id| ("tag_name", tags::cluster_tag(id)));
        let (mut instances, calls) = self.list_droplets(by_cluster).await?;
        instances.retain(|instance| instance.has_tags(tags));
        Ok(Listing {
            instances,
            unreadable_zones: Vec::new(),
            calls,
        })
    }

    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        let NumberedId { zone, number } = NumberedId::parse("", operation)?;
        let what = format!("read action {number}");
        let found = self.api.find(&what, &format!("actions/{number}")).await?;
        if found.is_none_or(|ActionResponse { action }| action.status != "errored") {
            return Ok(None);
        }
        let message = format!(
            "DigitalOcean accepted the droplet and then could not create it, without a reason (action \
             {number}): if this repeats, use another size or another region than {zone}"
        );
        Ok(Some(Error::new(ErrorClass::Transient, message)))
    }

    async fn check(&self) -> Result<(), Error> {
        check::check(self).await
    }

    fn has_tag_objects(&self) -> bool {
        true
    }

    async fn list_unused_tags(&self) -> Result<Vec<UnusedTag>, Error> {
        let (all, calls) = self.list_pages("tags", None).await?;
        self.rate_limiter.add(None, calls - 1);
        Ok(tags::find_unused(&all))
    }

    async fn delete_tag(&self, name: &str) -> Result<(), Error> {
        let what = format!("delete tag {name}");
        self.api.delete(&what, &format!("tags/{name}")).await
    }

    fn has_unique_names(&self) -> bool {
        false
    }

    fn consistency_delay(&self) -> Duration {
        Duration::from_secs(self.config.consistency_delay_seconds.into())
    }

    fn default_machine_type(&self) -> Option<&str> {
        Some(&self.config.size)
    }

    fn has_default_image(&self, placement: &Placement) -> bool {
        let placed = placement.image.as_deref().map(config::Identifier::parse);
        *placed.as_ref().unwrap_or(&self.config.image) == config::default_image()
    }

    /// DigitalOcean bills by the second, but at least one cent for each droplet: <https://www.digitalocean.com/pricing/droplets>.
    fn whole_hours(&self, machine_type: Option<&str>) -> Option<WholeHours> {
        const SIZES_BELOW_A_CENT_PER_HOUR: [&str; 2] = ["s-1vcpu-512mb-10gb", "s-1vcpu-1gb"];
        let size = machine_type.unwrap_or(&self.config.size);
        SIZES_BELOW_A_CENT_PER_HOUR
            .contains(&size)
            .then_some(WholeHours::First)
    }

    fn credentials_file(&self) -> Option<&Path> {
        Some(&self.config.token_file)
    }
}
