//! The clients of Compute Engine's services, and the credentials that they use.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use google_cloud_auth::credentials::service_account::AccessSpecifier;
use google_cloud_auth::credentials::{
    Builder as DefaultCredentials, Credentials, external_account, impersonated, service_account,
    user_account,
};
use google_cloud_compute::client::{Instances, ZoneOperations};
use google_cloud_gax::retry_policy::NeverRetry;
use parking_lot::Mutex;
use runtime_kit::ErrorClass;
use serde_json::Value;
use tokio::sync::OnceCell;
use url::Url;

use super::config::GcpConfig;
use crate::Error;
use crate::credentials_file::CredentialsFile;

/// The OAuth scope that is requested for the tokens of a service account. No scope is requested for
/// a user's credentials, because a refresh may ask only for the scopes of the login (RFC 6749,
/// section 6), and gcloud logs in with `cloud-platform`.
const SCOPE: &str = "https://www.googleapis.com/auth/compute";

#[derive(Clone, Debug)]
pub(super) struct Clients {
    pub(super) instances: Instances,
    pub(super) operations: ZoneOperations,
}

/// Builds clients, and builds them again when the credentials file changes or the credentials are rejected.
pub(super) struct ClientFactory {
    /// The credentials file. Without it, the application default credentials are used.
    file: Option<CredentialsFile<KeyFile>>,
    endpoint: Option<Url>,
    current: Mutex<CachedClients>,
}

/// The clients for one content of the credentials file.
#[derive(Default)]
struct CachedClients {
    key: Option<Arc<KeyFile>>,
    /// Concurrent calls share one build, and so one token request.
    clients: Arc<OnceCell<Clients>>,
}

#[derive(PartialEq, Eq)]
struct KeyFile {
    path: PathBuf,
    text: String,
}

impl ClientFactory {
    /// # Errors
    /// The credentials file cannot be read.
    pub(super) fn new(config: &GcpConfig) -> Result<Self, Error> {
        let file = config.credentials_file.as_ref().map(|path| {
            let key_path = path.clone();
            let to_key_file = move |text: &str| {
                Ok(KeyFile {
                    path: key_path.clone(),
                    text: text.into(),
                })
            };
            CredentialsFile::open(path, "credentials file", "gcp.credentialsFile", to_key_file)
        });
        Ok(Self {
            file: file.transpose()?,
            endpoint: config.endpoint.clone(),
            current: Mutex::default(),
        })
    }

    /// The clients for the current credentials.
    ///
    /// # Errors
    /// The credentials are missing or invalid.
    pub(super) async fn clients(&self) -> Result<Clients, Error> {
        let key = match &self.file {
            Some(file) => Some(file.read().await?),
            None => None,
        };
        let clients = {
            let mut current = self.current.lock();
            if current.key != key {
                *current = CachedClients {
                    key: key.clone(),
                    clients: Arc::default(),
                };
            }
            Arc::clone(&current.clients)
        };
        let build = Box::pin(async {
            let credentials = match &key {
                Some(key) => parse(&key.path, &key.text)?,
                None => application_default()?,
            };
            self.build(&credentials).await
        });
        clients.get_or_try_init(|| build).await.cloned()
    }

    /// Drops the clients, so that the next call requests a new token. This is needed because
    /// Google's library never recovers from a refused token request, and keeps a revoked token
    /// until it expires.
    pub(super) fn discard(&self) {
        self.current.lock().clients = Arc::default();
    }

    async fn build(&self, credentials: &Credentials) -> Result<Clients, Error> {
        // Retries are off, because the controllers decide what happens after a failure. The library
        // would retry for a minute.
        let mut instances = Instances::builder()
            .with_credentials(credentials.clone())
            .with_retry_policy(NeverRetry);
        let mut operations = ZoneOperations::builder()
            .with_credentials(credentials.clone())
            .with_retry_policy(NeverRetry);
        if let Some(endpoint) = &self.endpoint {
            instances = instances.with_endpoint(endpoint.as_str());
            operations = operations.with_endpoint(endpoint.as_str());
        }
        let failed = |error| {
            let message = "a client of Compute Engine cannot be built: check gcp.endpoint";
            Error::new(ErrorClass::Invalid, message).caused_by(error)
        };
        Ok(Clients {
            instances: instances.build().await.map_err(failed)?,
            operations: operations.build().await.map_err(failed)?,
        })
    }
}

/// Finds the application default credentials. These can be a user's, so they keep their default
/// scopes.
fn application_default() -> Result<Credentials, Error> {
    DefaultCredentials::default().build().map_err(|error| {
        let message = "there are no application default credentials: set gcp.credentialsFile, or \
            give the pod an identity (see docs/providers/gcp.md)";
        Error::new(ErrorClass::Unauthenticated, message).caused_by(error)
    })
}

/// Builds credentials from the text of a credentials file.
fn parse(file: &Path, text: &str) -> Result<Credentials, Error> {
    const TYPES: &str =
        "service_account, external_account, impersonated_service_account, authorized_user";
    let unusable = |what: &str| {
        let message = format!(
            "the credentials file {} {what}: store a key file or a workload identity \
             configuration there",
            file.display()
        );
        Error::new(ErrorClass::Unauthenticated, message)
    };
    let json: Value = serde_json::from_str(text)
        .map_err(|error| unusable("is not JSON").caused_by(error.to_string()))?;
    let built = match json.get("type").and_then(Value::as_str).unwrap_or_default() {
        "service_account" => service_account::Builder::new(json)
            .with_access_specifier(AccessSpecifier::from_scopes([SCOPE]))
            .build(),
        "external_account" => external_account::Builder::new(json)
            .with_scopes([SCOPE])
            .build(),
        "impersonated_service_account" => impersonated::Builder::new(json)
            .with_scopes([SCOPE])
            .build(),
        "authorized_user" => user_account::Builder::new(json).build(),
        other => {
            let what = format!("is of the type {other:?}, which is not one of {TYPES}");
            return Err(unusable(&what));
        },
    };
    built.map_err(|error| unusable("cannot be used").caused_by(error))
}
