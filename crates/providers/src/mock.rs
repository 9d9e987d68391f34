//! The provider `mock`: instances of `crates/mock-cloud`, which are real proxies on loopback
//! addresses.

use std::sync::Arc;

use async_trait::async_trait;
use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::ProxySecret;
use mock_cloud::client::{self, Client};
use mock_cloud::model::{
    self, CreateInstance, ErrorBody, ErrorCode, LeaseKey, ListInstances, ProxyAuth,
};
use runtime_kit::ErrorClass;
use serde::Deserialize;
use url::Url;

use super::{
    BuildContext, Created, Error, Instance, InstanceRequest, InstanceState, Listing, Provider,
    ProviderConfig, Tags,
};
use crate::OutOfStock;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MockConfig {
    /// Where the mock cloud's API listens.
    url: Url,
    /// For proxies without `placement.zone`.
    #[serde(default = "default_zone")]
    zone: String,
}

fn default_zone() -> String {
    "local-a".into()
}

#[async_trait]
impl ProviderConfig for MockConfig {
    fn example() -> &'static str {
        "{url: http://ADDRESS:PORT}"
    }

    fn validate(&self) -> Result<(), (String, &'static str)> {
        let Self { url, zone } = self;
        if url.scheme() != "http" || !url.has_host() {
            let what = format!("mock.url {url} cannot be used");
            return Err((what, "write it as http://ADDRESS:PORT"));
        }
        if zone.trim().is_empty() {
            let remedy = "name the zone, or leave the key out";
            return Err(("mock.zone is empty".into(), remedy));
        }
        Ok(())
    }

    fn account(&self) -> String {
        self.url.to_string()
    }

    async fn build(&self, _: BuildContext) -> Result<Arc<dyn Provider>, Error> {
        Ok(Arc::new(Mock {
            client: Client::with_base(self.url.as_str()),
            default_zone: self.zone.clone(),
        }))
    }
}

/// Builds a provider for tests, which calls a mock cloud through this client.
pub fn with_client(client: Client) -> Arc<dyn Provider> {
    Arc::new(Mock {
        client,
        default_zone: default_zone(),
    })
}

struct Mock {
    client: Client,
    default_zone: String,
}

#[async_trait]
impl Provider for Mock {
    fn runs_proxy_itself(&self) -> bool {
        true
    }

    async fn create(&self, request: &InstanceRequest) -> Result<Created, Error> {
        let InstanceRequest {
            name,
            placement,
            cloud_init,
            port,
            auth,
            allowed_cidrs: _,
            built_in_template: _,
            tags,
        } = request;
        let zone = placement.zone.as_ref().unwrap_or(&self.default_zone);
        let hardware = [
            ("machine-type", placement.machine_type.clone()),
            ("image", placement.image.clone()),
            ("network", placement.network.clone()),
            ("subnetwork", placement.subnetwork.clone()),
            ("spot", placement.spot.then(|| "true".to_owned())),
        ];
        let key = auth.as_ref().and_then(ProxySecret::key);
        let password_login = auth.as_ref().and_then(ProxySecret::password);
        let body = CreateInstance {
            name: name.clone(),
            labels: tags.clone(),
            metadata: hardware
                .into_iter()
                .filter_map(|(key, value)| Some((key.to_owned(), value?)))
                .collect(),
            cloud_init: cloud_init.clone(),
            port: *port,
            auth: password_login.map(|Credentials { username, password }| ProxyAuth {
                username: username.clone(),
                password: password.clone(),
            }),
            lease_key: key.map(|key| LeaseKey(key.reveal().into())),
        };
        match self.client.create(zone, &body).await {
            Ok(model::Created {
                instance,
                operation,
            }) => Ok(Created {
                instance: to_instance(instance),
                operation: Some(operation),
            }),
            Err(error) if error.code() == Some(ErrorCode::AlreadyExists) => {
                let found = self
                    .client
                    .get(zone, name)
                    .await
                    .map_err(|error| failed("get", name, error))?;
                Created::existing(to_instance(found), request, error)
            },
            Err(error) if error.code() == Some(ErrorCode::ZoneResourcesExhausted) => {
                let stock = OutOfStock::new(zone, request.placement.machine_type.as_deref());
                Err(failed("create", name, error).out_of_stock(&stock))
            },
            Err(error) => Err(failed("create", name, error).exhausted_in(zone)),
        }
    }

    async fn get(&self, id: &str) -> Result<Option<Instance>, Error> {
        let (zone, key) = parse_id(id)?;
        match self.client.get(zone, key).await {
            Ok(instance) => Ok(Some(to_instance(instance))),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
            Err(error) => Err(failed("get", id, error)),
        }
    }

    async fn delete(&self, id: &str) -> Result<(), Error> {
        let (zone, key) = parse_id(id)?;
        match self.client.delete(zone, key).await {
            Ok(_) => Ok(()),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(()),
            Err(error) => Err(failed("delete", id, error)),
        }
    }

    async fn list_all_zones(&self, tags: &Tags) -> Result<Listing, Error> {
        let selection = ListInstances {
            zone: None,
            labels: tags.clone(),
        };
        let found = self
            .client
            .list(&selection)
            .await
            .map_err(|error| failed("list", "instances", error))?;
        Ok(Listing {
            instances: found.into_iter().map(to_instance).collect(),
            unreadable_zones: Vec::new(),
            calls: 1,
        })
    }

    async fn operation_error(&self, operation: &str) -> Result<Option<Error>, Error> {
        match self.client.operation(operation).await {
            Ok(model::Operation { error, zone, .. }) => {
                Ok(error.map(|ErrorBody { code, message }| {
                    let message = format!("the provider could not create it: {message}");
                    let error = Error::new(class_of(code), message);
                    if code == ErrorCode::ZoneResourcesExhausted {
                        error.out_of_stock(&OutOfStock::new(&zone, None))
                    } else {
                        error.exhausted_in(&zone)
                    }
                }))
            },
            Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
            Err(error) => Err(failed("read operation", operation, error)),
        }
    }

    async fn console(&self, id: &str) -> Result<Option<String>, Error> {
        let (zone, key) = parse_id(id)?;
        match self.client.console(zone, key).await {
            Ok(model::Console { contents }) => Ok(Some(contents)),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
            Err(error) => Err(failed("read the console of", id, error)),
        }
    }

    /// Checks that the mock cloud answers. It reads the cloud's log of calls, because faults that
    /// tests inject do not affect that request.
    async fn check(&self) -> Result<(), Error> {
        let calls = self.client.calls().await;
        calls.map_err(|error| failed("read", "the calls of the mock cloud", error))?;
        Ok(())
    }
}

const ID_PREFIX: &str = "mock://";

/// Splits the ID of an instance into its zone and its ID at the mock cloud.
fn parse_id(id: &str) -> Result<(&str, &str), Error> {
    id.strip_prefix(ID_PREFIX)
        .and_then(|rest| rest.split_once('/'))
        .ok_or_else(|| {
            let message = format!("providerID {id:?} is not of the form {ID_PREFIX}ZONE/ID");
            Error::new(ErrorClass::Invalid, message)
        })
}

fn to_instance(instance: model::Instance) -> Instance {
    let model::Instance {
        id,
        name,
        zone,
        labels,
        metadata: _,
        state,
        ip,
        port,
        created_at,
    } = instance;
    Instance {
        id: format!("{ID_PREFIX}{zone}/{id}"),
        name,
        tags: labels,
        created: created_at,
        state: match state {
            model::InstanceState::Provisioning => InstanceState::Provisioning,
            model::InstanceState::Running => InstanceState::Running,
            model::InstanceState::Stopping => InstanceState::Stopping,
            model::InstanceState::Terminated => InstanceState::Stopped,
        },
        ip: ip.map(|ip| ip.to_string()),
        port: Some(port),
        zone,
    }
}

/// Converts an error of the mock cloud's client. Its message is "cannot", followed by `op` and
/// `what`.
fn failed(op: &str, what: &str, error: client::Error) -> Error {
    let (class, wait) = match &error {
        client::Error::Refused {
            code, retry_after, ..
        } => (class_of(*code), *retry_after),
        client::Error::Send { .. }
        | client::Error::Timeout { .. }
        | client::Error::Answer { .. }
        | client::Error::Request { .. } => (ErrorClass::Transient, None),
    };
    Error::new(class, format!("cannot {op} {what}"))
        .with_retry_after(wait)
        .caused_by(error)
}

fn class_of(code: ErrorCode) -> ErrorClass {
    match code {
        ErrorCode::NotFound => ErrorClass::NotFound,
        ErrorCode::AlreadyExists => ErrorClass::AlreadyExists,
        ErrorCode::QuotaExceeded | ErrorCode::ZoneResourcesExhausted => ErrorClass::Quota,
        ErrorCode::Invalid => ErrorClass::Invalid,
        ErrorCode::Forbidden => ErrorClass::Forbidden,
        ErrorCode::Unauthorized => ErrorClass::Unauthenticated,
        ErrorCode::RateLimited => ErrorClass::RateLimited,
        ErrorCode::BackendError | ErrorCode::Unknown => ErrorClass::Transient,
    }
}

#[cfg(test)]
mod tests {
    use runtime_kit::Classify;

    use super::*;

    #[test]
    fn the_zone_has_a_default() {
        let config: MockConfig = serde_saphyr::from_str("{url: 'http://127.0.0.1:7070'}").unwrap();
        assert_eq!(config.zone, "local-a");
        assert_eq!(config.url.as_str(), "http://127.0.0.1:7070/");
    }

    #[test]
    fn an_id_has_a_zone_and_other_ids_are_refused() {
        assert_eq!(parse_id("mock://eu-1/17").unwrap(), ("eu-1", "17"));
        for id in ["17", "mock://17", "gce://eu-1/17"] {
            assert_eq!(
                parse_id(id).unwrap_err().class(),
                ErrorClass::Invalid,
                "{id}"
            );
        }
    }
}
