//! A provider as it was written for 0.2.0. It names every field and implements only the methods
//! that were required then, so it stops compiling if the contract breaks. Do not adapt it.

use async_trait::async_trait;
use jiff::Timestamp;
use providers::{
    Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider, Tags,
};

use super::suite::request;

struct Earlier;

#[async_trait]
impl Provider for Earlier {
    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let InstanceRequest {
            name,
            placement,
            cloud_init: _,
            port,
            auth: _,
            tags,
        } = request.clone();
        let instance = Instance {
            id: format!("earlier://{name}"),
            name,
            tags,
            created: Timestamp::UNIX_EPOCH,
            state: InstanceState::Provisioning,
            ip: None,
            port: Some(port),
            zone: placement.zone.unwrap_or_default(),
        };
        Ok(Created {
            instance,
            operation: None,
        })
    }

    async fn get(&self, _: &str) -> Result<Option<Instance>, Error> {
        Ok(None)
    }

    async fn delete(&self, _: &str) -> Result<(), Error> {
        Ok(())
    }

    async fn list_all_zones(&self, _: &Tags) -> Result<Listing, Error> {
        Ok(Listing {
            instances: Vec::new(),
            unreadable_zones: Vec::new(),
            calls: 1,
        })
    }

    async fn operation_error(&self, _: &str) -> Result<Option<Error>, Error> {
        Ok(None)
    }

    async fn check(&self) -> Result<(), Error> {
        Ok(())
    }
}

#[tokio::test]
async fn a_provider_of_an_earlier_release_has_unique_names_and_needs_no_attempts() {
    assert!(Earlier.has_unique_names());
    let created = Earlier.create(&request("a")).await.unwrap();
    assert_eq!(created.instance.attempt(), 0);
}
