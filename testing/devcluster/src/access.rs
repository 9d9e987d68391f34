//! Clients, tokens and kubeconfigs for any user, ServiceAccount or pod.

use std::path::{Path, PathBuf};
use std::process::Output;

use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::api::PostParams;
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config};
use tower::buffer::BufferLayer;
use tower::retry::RetryLayer;

use crate::binaries::Binary;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::kubeconfig::Credential;
use crate::unavailable::RetryUnavailable;

/// The lifetime of a token. It must outlast the longest run of the tests, which can take hours on a slow
/// machine.
const TOKEN_LIFETIME_SECONDS: i64 = 24 * 3600;

/// A client for `kubeconfig`. It returns every error that a server answers with, and repeats only the
/// requests that kube-aggregator did not forward.
pub async fn client_for(kubeconfig: &Path) -> Result<Client> {
    let file = Kubeconfig::read_from(kubeconfig)?;
    let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    config.default_retry = false;
    let builder = ClientBuilder::try_from(config).map_err(Error::api("make a client"))?;
    // The retry layer needs a service that can be cloned, which the buffer provides.
    let cloneable = builder.with_layer(&BufferLayer::new(1024));
    let retry = RetryLayer::new(RetryUnavailable::default());
    Ok(cloneable.with_layer(&retry).build())
}

impl Cluster {
    /// A client of the administrator; see [`client_for`]. Make one per runtime: a client does not
    /// outlive the runtime it was made in.
    pub async fn client(&self) -> Result<Client> {
        client_for(self.kubeconfig_path()).await
    }

    /// Creates a client for `user` in `groups`. Without role bindings, the user has only the
    /// permissions of `system:authenticated`.
    pub async fn user_client(&self, user: &str, groups: &[&str]) -> Result<Client> {
        client_for(&self.user_kubeconfig(user, groups)?).await
    }

    /// Writes a kubeconfig with a client certificate for `user` in `groups`.
    pub fn user_kubeconfig(&self, user: &str, groups: &[&str]) -> Result<PathBuf> {
        let pair = self.client_ca().client(user, groups)?;
        let file = format!("{}.kubeconfig", file_name(&[&[user], groups].concat()));
        self.write_kubeconfig(&file, user, &Credential::Certificate(&pair), "default")
    }

    /// Writes a kubeconfig for an existing ServiceAccount. The token is valid for a day.
    pub async fn service_account_kubeconfig(&self, namespace: &str, name: &str) -> Result<PathBuf> {
        let token = self.service_account_token(namespace, name).await?;
        let file = format!("{}.kubeconfig", file_name(&["sa", namespace, name]));
        self.write_kubeconfig(&file, name, &Credential::Token(&token), namespace)
    }

    /// Writes a kubeconfig with the credentials of a process in the pod. They become invalid when
    /// the pod is deleted.
    pub async fn pod_kubeconfig(&self, namespace: &str, pod: &str) -> Result<PathBuf> {
        let token = self.pod_token(namespace, pod).await?;
        let file = format!("{}.kubeconfig", file_name(&["pod", namespace, pod]));
        self.write_kubeconfig(&file, pod, &Credential::Token(&token), namespace)
    }

    /// Returns a token of a ServiceAccount, which must exist.
    pub async fn service_account_token(&self, namespace: &str, name: &str) -> Result<String> {
        self.request_token(namespace, name, None).await
    }

    /// Returns a token of the pod's ServiceAccount, bound to the pod.
    pub async fn pod_token(&self, namespace: &str, pod: &str) -> Result<String> {
        let pods: Api<Pod> = Api::namespaced(self.client().await?, namespace);
        let found = pods
            .get(pod)
            .await
            .map_err(Error::api(format!("read pod {namespace}/{pod}")))?;
        let account = found.spec.and_then(|spec| spec.service_account_name);
        let bound = BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: Some(pod.to_owned()),
            uid: found.metadata.uid,
        };
        self.request_token(
            namespace,
            account.as_deref().unwrap_or("default"),
            Some(bound),
        )
        .await
    }

    async fn request_token(
        &self,
        namespace: &str,
        account: &str,
        bound: Option<BoundObjectReference>,
    ) -> Result<String> {
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client().await?, namespace);
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                bound_object_ref: bound,
                expiration_seconds: Some(TOKEN_LIFETIME_SECONDS),
                ..TokenRequestSpec::default()
            }),
            ..TokenRequest::default()
        };
        let action = format!("create a token of ServiceAccount {namespace}/{account}");
        let answer = accounts
            .create_token_request(account, &PostParams::default(), &request)
            .await
            .map_err(Error::api(action))?;
        Ok(answer
            .status
            .and_then(|status| status.token)
            .unwrap_or_default())
    }

    /// Runs kubectl as the administrator. Blocks.
    pub fn kubectl(&self, args: &[&str]) -> Result<Output> {
        self.kubectl_as(self.kubeconfig_path(), args)
    }

    /// Runs kubectl with this kubeconfig. Blocks.
    pub fn kubectl_as(&self, kubeconfig: &Path, args: &[&str]) -> Result<Output> {
        // For validation, kubectl downloads the schemas of all objects. By default, it waits only 32 s for them.
        let timeout = (args.first() == Some(&"apply")).then_some("--request-timeout=10m");
        self.command(Binary::Kubectl)?
            .env("KUBECONFIG", kubeconfig)
            // An earlier cluster may have had the same URL, and kubectl would use its discovery
            // cache.
            .env("KUBECACHEDIR", self.dir().join("kubectl-cache"))
            .args(args)
            .args(timeout)
            .output()
            .map_err(|source| Error::Spawn { name: "kubectl".to_owned(), source })
    }
}

/// Joins the parts to a file name, in which `_` replaces anything but letters, digits, `.` and `-`.
fn file_name(parts: &[&str]) -> String {
    let safe = |c: char| {
        if c.is_ascii_alphanumeric() || matches!(c, '.' | '-') {
            c
        } else {
            '_'
        }
    };
    parts.join("_").chars().map(safe).collect()
}
