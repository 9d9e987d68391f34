//! Connects to the API server with kubectl's global flags. A [`Session`] then sends the requests,
//! and words their errors as kubectl does.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crawl_api::autoscale::AUTOSCALE_GROUP;
use crawl_api::lease_review::{LeaseReview, LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::names;
use crawl_api::proxy::Proxy;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::{ListParams, ObjectList, PatchParams, PostParams};
use kube::config::{AuthInfo, InClusterError, KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Api, Client, Config, Resource};
use lease_client::{is_object_missing, obey_retry_after};
use runtime_kit::decode::RawObject;
use runtime_kit::managed_fields::DecodedAsRaw;
use runtime_kit::names::dns_label_errors;
use runtime_kit::{kubeconfig_files, managed_fields};
use serde_json::json;

use crate::duration::parse_timeout;
use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::listing::Listing;
use crate::warnings;

/// Heading of the flags that `--help` leaves out, as kubectl does: there are too many.
pub(crate) const GLOBAL_FLAGS: &str = "Global flags";

/// Cluster, user and namespace. Names and meanings are those of kubectl's global flags.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = GLOBAL_FLAGS)]
pub(crate) struct KubeFlags {
    /// Namespace. By default that of the kubeconfig's context.
    #[arg(short, long, value_name = "NAME", help_heading = None::<&str>, value_parser = parse_namespace)]
    namespace: Option<String>,

    /// Path to the kubeconfig file to use.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,

    /// Name of the kubeconfig context to use.
    #[arg(long, value_name = "NAME")]
    context: Option<String>,

    /// Name of the kubeconfig cluster to use.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,

    /// Name of the kubeconfig user to use.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,

    /// Address of the API server.
    #[arg(short, long, value_name = "URL")]
    server: Option<String>,

    /// Bearer token to use instead of the credentials in the kubeconfig.
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,

    /// User name to impersonate.
    #[arg(long = "as", value_name = "USER")]
    impersonate: Option<String>,

    /// Group to impersonate. Can be repeated.
    #[arg(long = "as-group", value_name = "GROUP", requires = "impersonate")]
    impersonate_group: Vec<String>,

    /// UID to impersonate.
    #[arg(long = "as-uid", value_name = "UID", requires = "impersonate")]
    impersonate_uid: Option<String>,

    /// Path to a file with the CA of the API server.
    #[arg(long, value_name = "FILE")]
    certificate_authority: Option<PathBuf>,

    /// Path to a client certificate.
    #[arg(long, value_name = "FILE", requires = "client_key")]
    client_certificate: Option<String>,

    /// Path to the key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "client_certificate")]
    client_key: Option<String>,

    /// Accept any certificate of the API server. Insecure.
    #[arg(long)]
    insecure_skip_tls_verify: bool,

    /// Host name that the API server's certificate must have.
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,

    /// How long to wait for each answer of the server, for example 30s or 1m. 0 means no limit.
    #[arg(long, value_name = "DURATION", default_value = "0", allow_hyphen_values = true, value_parser = parse_timeout)]
    request_timeout: u32,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("the kubeconfig cannot be used: {}", runtime_kit::chain(.0))]
    Kubeconfig(#[source] KubeconfigError),
    #[error("--server {value:?} is not a URL: {source}")]
    Server {
        value: String,
        source: http::uri::InvalidUri,
    },
    #[error(
        "no kubeconfig was found and this is not a pod ({0}): set --kubeconfig, KUBECONFIG or --server"
    )]
    NoCluster(#[source] InClusterError),
    #[error("the credentials or certificates cannot be used: {}", runtime_kit::chain(.0))]
    BuildClient(#[source] kube::Error),
    #[error("--token cannot be used: {0}")]
    Token(#[source] serde_json::Error),
}

/// A client, and what the flags say about requests.
#[derive(Clone)]
pub(crate) struct Session {
    /// A client that does not retry by itself.
    pub(crate) client: Client,
    pub(crate) namespace: String,
    /// The namespace of the kubeconfig, unless `--namespace` is set.
    pub(crate) implied_namespace: Option<String>,
    /// Host of the API server, without port.
    pub(crate) server_host: Option<String>,
    /// Host and port of the API server, for messages.
    pub(crate) server: String,
    pub(crate) request_timeout: Option<Duration>,
}

const PROXIES: &str = "proxies";
const POOLS: &str = "proxypools";
pub(crate) const AUTOSCALERS: &str = "autoscalers";

/// The most times that a request is sent while the server answers 429, which it does while it
/// starts, and for the first list of a new kind. kubectl retries, too.
const ATTEMPTS: u32 = 5;

impl Session {
    /// A copy of the session for another namespace.
    pub(crate) fn in_namespace(&self, namespace: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            ..self.clone()
        }
    }

    /// The objects of a kind in the session's namespace.
    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub(crate) fn proxies(&self) -> Api<Proxy> {
        self.api()
    }

    /// Lists objects in the session's namespace.
    pub(crate) async fn list<K: NamespacedKind>(
        &self,
        params: &ListParams,
    ) -> Result<Listing<K>, Error> {
        let page = self.list_raw(Some(&self.namespace), params).await?;
        Ok(Listing::of(page))
    }

    /// Lists the objects of a namespace, or of all if it is `None`, and warns of unreadable ones.
    pub(crate) async fn list_in<K: NamespacedKind>(
        &self,
        namespace: Option<&str>,
        params: &ListParams,
    ) -> Result<Vec<K>, Error> {
        let page = self.list_raw(namespace, params).await?;
        Ok(Listing::of(page).skip_unreadable())
    }

    /// Sends one request for the objects of a namespace, or of all if it is `None`.
    pub(crate) async fn list_raw<K: NamespacedKind>(
        &self,
        namespace: Option<&str>,
        params: &ListParams,
    ) -> Result<ObjectList<RawObject<K>>, Error> {
        let requests = kube::core::Request::new(K::url_path(&(), namespace));
        let list = async || {
            let mut request = requests.list(params).map_err(kube::Error::BuildRequest)?;
            request.extensions_mut().insert(DecodedAsRaw);
            self.client.request(request).await
        };
        self.request_for(&K::plural(&()), "list", list).await
    }

    /// Gets an object that the user has named. If it is missing, the error names those that exist.
    pub(crate) async fn get<K: NamespacedKind>(&self, name: &str) -> Result<K, Error> {
        self.for_object::<K, _>(name, self.read(name)).await
    }

    /// Gets an object that need not exist.
    pub(crate) async fn find<K: NamespacedKind>(&self, name: &str) -> Result<Option<K>, Error> {
        match self.read(name).await {
            Err(error) if error.is_object_missing() => Ok(None),
            found => found.map(Some),
        }
    }

    /// Gets an object in the session's namespace. If it is unreadable, the error names the field.
    async fn read<K: NamespacedKind>(&self, name: &str) -> Result<K, Error> {
        let api = self.api::<RawObject<K>>();
        let plural = K::plural(&());
        let object = self.request_for(&plural, "get", async || api.get(name).await);
        object
            .await?
            .decode()
            .map_err(|unreadable| Error::Usage(format!("{unreadable}; correct this field")))
    }

    /// Asks which proxies a lease in the session's namespace could get.
    pub(crate) async fn review(&self, spec: LeaseReviewSpec) -> Result<LeaseReviewStatus, Error> {
        let api: Api<LeaseReview> = self.api();
        let review = LeaseReview::new("", spec);
        let params = PostParams::default();
        let create = async || api.create(&params, &review).await;
        let reviewed = self.request_for("leasereviews", "create", create).await?;
        Ok(reviewed.status.unwrap_or_default())
    }

    /// Gets the APIService that registers the lease API, if it exists.
    pub(crate) async fn lease_api_service(&self) -> Result<Option<APIService>, Error> {
        let api: Api<APIService> = Api::all(self.client.clone());
        let get = async || api.get_opt(names::LEASES_API_SERVICE).await;
        self.request("get", get).await
    }

    /// Like [`Self::request_for`], with error messages that suit Proxies and ProxyPools.
    pub(crate) async fn request<T>(
        &self,
        verb: &str,
        request: impl AsyncFn() -> kube::Result<T>,
    ) -> Result<T, Error> {
        self.request_for(PROXIES, verb, request).await
    }

    /// Sends a request, and repeats it after a 429. `--request-timeout` limits each attempt.
    /// `resource` and `verb` are only for error messages.
    pub(crate) async fn request_for<T>(
        &self,
        resource: &str,
        verb: &str,
        request: impl AsyncFn() -> kube::Result<T>,
    ) -> Result<T, Error> {
        let mut attempt = 1;
        loop {
            let answer = match self.request_timeout {
                None => request().await,
                Some(limit) => tokio::time::timeout(limit, request())
                    .await
                    .map_err(|_| Error::RequestTimeout(limit.as_secs()))?,
            };
            match answer {
                Err(kube::Error::Api(status)) if status.code == 429 && attempt < ATTEMPTS => {
                    attempt += 1;
                    let retry_after = status
                        .details
                        .map_or(0, |details| details.retry_after_seconds);
                    tokio::time::sleep(Duration::from_secs(retry_after.max(1).into())).await;
                },
                answer => return answer.map_err(|error| self.describe(error, resource, verb)),
            }
        }
    }

    /// Turns a failed request into an error for the user. If our CRDs are missing, it says so.
    fn describe(&self, error: kube::Error, resource: &str, verb: &str) -> Error {
        let group = match resource {
            PROXIES | POOLS => Some(names::GROUP),
            AUTOSCALERS => Some(AUTOSCALE_GROUP),
            _ => None,
        };
        if let kube::Error::Api(status) = &error
            && let Some(group) = group
            && status.code == 404
            && !is_object_missing(status)
        {
            return Error::Usage(format!(
                "the server doesn't have the kinds of {group} (kubectl apply -f config/crd)"
            ));
        }
        Error::Request(error)
            .in_request(&self.server, verb, resource)
            .explain_namespace(self.implied_namespace.as_deref())
    }
}

/// The plugin's name in `managedFields`. It must not begin with `kubectl`, because Flux removes the
/// fields of all such managers, and would so undo a drain or a pause.
const FIELD_MANAGER: &str = "px";

/// Names the plugin as the manager of the fields that a patch sets.
pub(crate) fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

/// Names the plugin as the manager of the fields of a new object.
pub(crate) fn post_params() -> PostParams {
    PostParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PostParams::default()
    }
}

impl KubeFlags {
    /// Reads the kubeconfig and builds the client. Sends nothing.
    pub(crate) async fn session(&self) -> Result<Session, ConfigError> {
        self.session_avoiding(&[]).await
    }

    /// Builds the session of a forwarder that listens on the addresses `own`. It ignores an
    /// `HTTPS_PROXY` that names one of them, because the forwarder would then need a lease in order
    /// to get one.
    pub(crate) async fn session_avoiding(
        &self,
        own: &[SocketAddr],
    ) -> Result<Session, ConfigError> {
        let mut config = self.config().await?;
        config.proxy_url.take_if(|url| {
            let proxy = host_and_port(url).replacen("localhost:", "127.0.0.1:", 1);
            own.iter().any(|address| address.to_string() == proxy)
        });
        let namespace = self.namespace.clone();
        Ok(Session {
            implied_namespace: (!self.has_namespace()).then(|| config.default_namespace.clone()),
            namespace: namespace.unwrap_or_else(|| config.default_namespace.clone()),
            server_host: config.cluster_url.host().map(|host| {
                host.trim_start_matches('[')
                    .trim_end_matches(']')
                    .to_owned()
            }),
            server: host_and_port(&config.cluster_url),
            request_timeout: (self.request_timeout > 0)
                .then(|| Duration::from_secs(self.request_timeout.into())),
            client: warnings::client(config)
                .map(managed_fields::ignore_unreadable)
                .map(obey_retry_after)
                .map_err(ConfigError::BuildClient)?,
        })
    }

    /// Whether `--namespace` is set.
    pub(crate) fn has_namespace(&self) -> bool {
        self.namespace.is_some()
    }

    /// The namespace of the flags or the kubeconfig. It is `None` if no cluster is configured, so
    /// that a client dry run works without one.
    pub(crate) async fn read_namespace(&self) -> Result<Option<String>, ConfigError> {
        if self.namespace.is_some() {
            return Ok(self.namespace.clone());
        }
        match self.config().await {
            Ok(config) => Ok(Some(config.default_namespace)),
            Err(ConfigError::NoCluster(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn config(&self) -> Result<Config, ConfigError> {
        let options = KubeConfigOptions {
            context: self.context.clone(),
            cluster: self.cluster.clone(),
            user: self.user.clone(),
        };
        let mut config = match (self.read_kubeconfig()?, &self.server) {
            (Some(file), _) => Config::from_custom_kubeconfig(file, &options)
                .await
                .map_err(ConfigError::Kubeconfig)?,
            (None, Some(server)) => Config::new(parse_server(server)?),
            (None, None) => Config::incluster().map_err(ConfigError::NoCluster)?,
        };
        self.apply_cluster(&mut config)?;
        self.apply_identity(&mut config.auth_info)?;
        config.default_retry = false;
        Ok(config)
    }

    fn read_kubeconfig(&self) -> Result<Option<Kubeconfig>, ConfigError> {
        let file = match &self.kubeconfig {
            Some(path) => Kubeconfig::read_from(path).map(Some),
            None => kubeconfig_files::read(),
        };
        file.map_err(ConfigError::Kubeconfig)
    }

    fn apply_cluster(&self, config: &mut Config) -> Result<(), ConfigError> {
        if let Some(server) = &self.server {
            config.cluster_url = parse_server(server)?;
        }
        if self.certificate_authority.is_some() {
            config
                .root_cert_file
                .clone_from(&self.certificate_authority);
        }
        if self.tls_server_name.is_some() {
            config.tls_server_name.clone_from(&self.tls_server_name);
        }
        config.accept_invalid_certs |= self.insecure_skip_tls_verify;
        Ok(())
    }

    fn apply_identity(&self, auth: &mut AuthInfo) -> Result<(), ConfigError> {
        if let Some(token) = &self.token {
            // API servers prefer a client certificate, so one in the kubeconfig would hide the token.
            *auth =
                serde_json::from_value(json!({ "token": token })).map_err(ConfigError::Token)?;
        }
        if self.client_certificate.is_some() {
            auth.client_certificate.clone_from(&self.client_certificate);
            auth.client_certificate_data = None;
            auth.client_key.clone_from(&self.client_key);
            auth.client_key_data = None;
        }
        if self.impersonate.is_some() {
            auth.impersonate.clone_from(&self.impersonate);
            auth.impersonate_uid.clone_from(&self.impersonate_uid);
            auth.impersonate_groups =
                (!self.impersonate_group.is_empty()).then(|| self.impersonate_group.clone());
        }
        Ok(())
    }
}

fn host_and_port(url: &http::Uri) -> String {
    let host = url.host().unwrap_or_default();
    let default_port = if url.scheme_str() == Some("http") {
        80
    } else {
        443
    };
    format!("{host}:{}", url.port_u16().unwrap_or(default_port))
}

/// Accepts only names that a namespace can have, because they become parts of URLs.
pub(crate) fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = dns_label_errors(text).is_empty();
    is_valid.then(|| text.to_owned()).ok_or(
        "the name of a namespace has 1 to 63 lower-case letters, digits and '-', and no '-' at its ends",
    )
}

fn parse_server(value: &str) -> Result<http::Uri, ConfigError> {
    let url = if value.contains("://") {
        value.to_owned()
    } else {
        format!("https://{value}")
    };
    url.parse().map_err(|source| ConfigError::Server {
        value: value.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        kube: KubeFlags,
    }

    fn kubeconfig(folder: &tempfile::TempDir) -> String {
        let path = folder.path().join("kubeconfig");
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "one",
            "clusters": [
                {"name": "one", "cluster": {"server": "http://one.example.com:8080"}},
                {"name": "two", "cluster": {"server": "http://two.example.com"}},
            ],
            "users": [{"name": "u", "user": {
                "client-certificate-data": "QQ==", "client-key-data": "QQ=="}}],
            "contexts": [
                {"name": "one", "context": {"cluster": "one", "user": "u", "namespace": "crawlers"}},
                {"name": "two", "context": {"cluster": "two", "user": "u"}},
            ],
        });
        std::fs::write(&path, text.to_string()).expect("written");
        path.to_str().expect("a path").to_owned()
    }

    async fn config(folder: &tempfile::TempDir, flags: &[&str]) -> Config {
        let path = kubeconfig(folder);
        let all = [&["x", "--kubeconfig", &path], flags].concat();
        let command = Command::try_parse_from(all).expect("valid flags");
        command.kube.config().await.expect("a configuration")
    }

    #[tokio::test]
    async fn the_context_selects_server_and_namespace_and_flags_override() {
        let folder = tempfile::tempdir().expect("a folder");
        let current = config(&folder, &[]).await;
        assert_eq!(current.cluster_url.host(), Some("one.example.com"));
        assert_eq!(current.default_namespace, "crawlers");
        assert!(!current.default_retry);
        let other = config(&folder, &["--context", "two"]).await;
        assert_eq!(other.cluster_url.host(), Some("two.example.com"));
        let cluster = config(&folder, &["--cluster", "two"]).await;
        assert_eq!(cluster.cluster_url.host(), Some("two.example.com"));
        assert_eq!(cluster.default_namespace, "crawlers");
        let server = config(&folder, &["-s", "three.example.com:6443"]).await;
        assert_eq!(
            server.cluster_url.to_string(),
            "https://three.example.com:6443/"
        );
    }

    #[test]
    fn the_server_is_named_with_its_port() {
        for (url, named) in [
            ("https://127.0.0.1:6443/", "127.0.0.1:6443"),
            ("https://[::1]/api", "[::1]:443"),
            ("http://one.example.com", "one.example.com:80"),
        ] {
            assert_eq!(host_and_port(&url.parse().expect("a URL")), named);
        }
    }

    #[tokio::test]
    async fn a_token_replaces_the_client_certificate_of_the_kubeconfig() {
        let folder = tempfile::tempdir().expect("a folder");
        let auth = config(&folder, &["--token", "abc"]).await.auth_info;
        assert!(auth.token.is_some());
        assert!(auth.client_certificate_data.is_none());
    }

    #[tokio::test]
    async fn impersonation_is_passed_on() {
        let folder = tempfile::tempdir().expect("a folder");
        let flags = ["--as", "jane", "--as-group", "a", "--as-group", "b"];
        let auth = config(&folder, &flags).await.auth_info;
        assert_eq!(auth.impersonate.as_deref(), Some("jane"));
        assert_eq!(
            auth.impersonate_groups,
            Some(vec!["a".to_owned(), "b".to_owned()])
        );
    }

    #[tokio::test]
    async fn an_unknown_context_is_named() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = kubeconfig(&folder);
        let flags = ["x", "--kubeconfig", &path, "--context", "nowhere"];
        let command = Command::try_parse_from(flags).expect("valid flags");
        let error = command.kube.config().await.expect_err("unknown");
        assert!(error.to_string().contains("nowhere"), "{error}");
    }
}
