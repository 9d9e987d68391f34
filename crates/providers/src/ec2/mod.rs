//! The provider `ec2`: instances of Amazon EC2, over its Query API.
//!
//! In EC2, a name is only a tag and need not be unique. So each create carries a *client token*, by
//! which EC2 recognises a repetition and returns the same instance. EC2 shows a terminated instance
//! for about an hour, which tells us why it is gone.

mod client;
mod config;
mod credentials;
mod error;
mod launch;
mod model;
mod request;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use crawl_api::names;
use crawl_api::proxy::Placement;
use data_encoding::BASE64;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use runtime_kit::{Classify, Clock, ErrorClass};
use serde::de::IgnoredAny;

use self::client::{Call, Client};
pub(super) use self::config::Ec2Config;
use self::config::Region;
use self::launch::Launch;
use self::model::{ConsoleOutput, Ec2Instance, Id, InstanceList, Reservation};
use self::request::Choice;
use super::{Created, Error, Instance, InstanceRequest, Listing, Provider, Tags, UnreadableZone};

/// The number of instances on a page. An instance has about 5 KB of XML, and a response may have 8 MiB.
const PAGE_SIZE: u32 = 500;
/// The states of an instance that exists, which are all but `terminated`.
const EXISTING: [&str; 5] = ["pending", "running", "shutting-down", "stopping", "stopped"];
/// The time for which creates share what was read about an instance type, an image and the security groups.
const LAUNCH_MAX_AGE: Duration = Duration::from_mins(1);

struct Ec2 {
    config: Ec2Config,
    client: Client,
    clock: Arc<dyn Clock>,
    /// What was read for recent creates, by [`Choice::key`], each with the time at which it was
    /// read.
    launches: Mutex<HashMap<String, (Duration, Arc<Launch>)>>,
}

impl Ec2 {
    /// Reads what a create has to know about its instance type, image and security groups, unless
    /// that was read recently.
    async fn read_launch(&self, choice: &Choice<'_>) -> Result<Arc<Launch>, Error> {
        let now = self.clock.elapsed();
        let cached = self.launches.lock().get(&choice.key()).cloned();
        if let Some((read_at, launch)) = cached
            && now < read_at + LAUNCH_MAX_AGE
        {
            return Ok(launch);
        }
        let launch = Arc::new(Launch::read(&self.client, choice).await?);
        let entry = (now, Arc::clone(&launch));
        self.launches.lock().insert(choice.key(), entry);
        Ok(launch)
    }

    async fn read(&self, id: Id<'_>) -> Result<Option<Ec2Instance>, Error> {
        let call = Call::new("DescribeInstances").with("InstanceId.1", id.instance);
        let what = format!("read instance {}", id.instance);
        let found = self.client.find(id.region, &what, &call).await?;
        Ok(found.and_then(|list: InstanceList| list.into_instances().next()))
    }

    /// Lists the instances of a region that have all these tags. Returns them and the number of
    /// pages.
    async fn list_region(&self, region: &str, tags: &Tags) -> Result<(Vec<Instance>, u32), Error> {
        let mut first_page_call = Call::new("DescribeInstances")
            .with("MaxResults", PAGE_SIZE)
            .filter("instance-state-name", &EXISTING);
        for (key, value) in tags {
            first_page_call = first_page_call.filter(&format!("tag:{key}"), &[value]);
        }
        let what = "list the instances";
        let mut found = Vec::new();
        let mut pages = 0;
        let mut token = None;
        loop {
            let call = first_page_call
                .clone()
                .with_optional("NextToken", token.as_ref());
            let mut page: InstanceList = self.client.call(region, what, &call).await?;
            pages += 1;
            let next = page.next_token.take().filter(|next| !next.is_empty());
            let existing = page.into_instances().filter(|each| !each.is_gone());
            found.extend(existing.map(|each| each.into_instance(region)));
            if next.is_none() {
                // The API has filtered by the tags already. They are checked again, because the
                // garbage collector deletes instances of this list.
                found.retain(|instance| instance.has_tags(tags));
                return Ok((found, pages));
            }
            if next == token {
                let message = format!("cannot {what} in {region}: the same page comes again");
                return Err(Error::new(ErrorClass::Transient, message));
            }
            token = next;
        }
    }

    /// Reads everything that a create with the defaults needs, and tries the permissions with dry runs.
    async fn check_region(&self, region: &Region) -> Result<(), Error> {
        let request = request::for_dry_run(region);
        let choice = Choice::of(&self.config, &request)?;
        let any_instance = Call::new("DescribeInstances")
            .with("MaxResults", 50)
            .filter("instance-state-name", &EXISTING)
            .filter("tag-key", &[names::TAG_CLUSTER]);
        let name = &region.name;
        let listed: InstanceList = self
            .client
            .call(name, "list the instances", &any_instance)
            .await?;
        let launch = Launch::read(&self.client, &choice).await?;
        launch.check_network(&self.client, region).await?;
        let create = request::build(&self.config, &request, &choice, &launch);
        self.client
            .dry_run(name, "create instances", create)
            .await?;
        // The IAM policy allows deletes and reads of the console only for instances with our tag.
        // So these can be tried only if such an instance exists.
        if let Some(instance) = listed.into_instances().next() {
            let id = &instance.instance_id;
            let delete = Call::new("TerminateInstances").with("InstanceId.1", id);
            self.client
                .dry_run(name, "delete instances", delete)
                .await?;
            let console = Call::new("GetConsoleOutput").with("InstanceId", id);
            self.client.dry_run(name, "read consoles", console).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Provider for Ec2 {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let choice = Choice::of(&self.config, request)?;
        let launch = self.read_launch(&choice).await?;
        launch.check_not_open(request)?;
        let call = request::build(&self.config, request, &choice, &launch);
        let region = &choice.region.name;
        let what = format!("create {}", request.name);
        let created = self.client.call(region, &what, &call).await;
        let Reservation { instances_set } =
            created.map_err(|error| error::with_zone(error, choice.zone, choice.instance_type))?;
        let Some(created) = instances_set.item.into_iter().next() else {
            let message = format!("cannot {what}: the response has no instance");
            return Err(Error::new(ErrorClass::Transient, message));
        };
        let mut instance = created.into_instance(region);
        // The response may come before the tags are attached.
        instance.name.clone_from(&request.name);
        instance.tags.extend(request.tags.clone());
        let operation = Some(instance.id.clone());
        Ok(Created {
            instance,
            operation,
        })
    }

    fn warning(&self, request: &InstanceRequest) -> Option<String> {
        let key = Choice::of(&self.config, request).ok()?.key();
        let launches = self.launches.lock();
        let (_, launch) = launches.get(&key)?;
        launch.warning(request)
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        let id = Id::parse(id)?;
        let found = self.read(id).await?;
        Ok(found.map(|found| found.into_instance(id.region)))
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        let id = Id::parse(id)?;
        let call = Call::new("TerminateInstances").with("InstanceId.1", id.instance);
        let what = format!("delete instance {}", id.instance);
        match self.client.find(id.region, &what, &call).await {
            Ok(None | Some(IgnoredAny)) => Ok(()),
            // An instance that no longer exists has no tags, so a policy that asks for our tag forbids deleting it.
            Err(error) if error.class() == ErrorClass::Forbidden => match self.read(id).await? {
                Some(instance) if !instance.is_gone() => Err(error),
                Some(_) | None => Ok(()),
            },
            Err(error) => Err(error),
        }
    }

    /// EC2 lists a whole region at once, so a region takes the place of a zone here.
    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        let regions = &self.config.regions;
        let lists = regions
            .iter()
            .map(|each| self.list_region(&each.name, tags));
        let mut listing = Listing::default();
        for (region, list) in regions.iter().zip(join_all(lists).await) {
            match list {
                Ok((instances, pages)) => {
                    listing.instances.extend(instances);
                    listing.calls += pages;
                },
                Err(error) => {
                    let zone = region.name.clone();
                    listing
                        .unreadable_zones
                        .push(UnreadableZone { zone, error });
                    listing.calls += 1;
                },
            }
        }
        listing.instances.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listing)
    }

    /// EC2 has no operations, so `operation` is the ID of the instance. One that could not start is
    /// terminated, and its state says why.
    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        let id = Id::parse(operation)?;
        let reason = self.read(id).await?.and_then(|found| found.state_reason);
        Ok(reason.and_then(|reason| error::launch_error(id, reason)))
    }

    async fn console(&self, id: &str) -> Result<Option<String>, Error> {
        let id = Id::parse(id)?;
        let call = Call::new("GetConsoleOutput")
            .with("InstanceId", id.instance)
            .with("Latest", true);
        let what = format!("read the console of instance {}", id.instance);
        let found = self.client.find(id.region, &what, &call).await?;
        let encoded = found
            .and_then(|console: ConsoleOutput| console.output)
            .map(|text| text.split_whitespace().collect::<String>());
        let bytes = encoded.and_then(|text| BASE64.decode(text.as_bytes()).ok());
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    async fn check(&self) -> Result<(), Error> {
        let regions = self.config.regions.iter();
        try_join_all(regions.map(|region| self.check_region(region))).await?;
        Ok(())
    }

    fn has_unique_names(&self) -> bool {
        false
    }

    fn consistency_delay(&self) -> Duration {
        Duration::from_secs(self.config.consistency_delay_seconds.into())
    }

    fn default_machine_type(&self) -> Option<&str> {
        Some(&self.config.instance_type)
    }

    fn has_default_image(&self, placement: &Placement) -> bool {
        *placement.image.as_ref().unwrap_or(&self.config.image) == config::default_image()
    }

    fn credentials_file(&self) -> Option<&Path> {
        self.config.credentials_file.as_deref()
    }
}
