//! Finds the kubeconfig as kubectl does, for the plugins, the servers and lease-client.
//!
//! kube's own functions give up the whole list in `KUBECONFIG` if one of its files is missing.

use std::io::ErrorKind;

use kube::Config;
use kube::config::{InClusterError, KubeConfigOptions, Kubeconfig, KubeconfigError};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the kubeconfig cannot be used: check KUBECONFIG, or ~/.kube/config if it is not set")]
    Kubeconfig(#[source] KubeconfigError),
    #[error("no kubeconfig was found and this is not a pod: set KUBECONFIG")]
    NoCluster(#[source] InClusterError),
}

/// Merges the files that `KUBECONFIG` names, or reads `~/.kube/config` if it names none. Skips missing files, and returns
/// `None` if all are missing.
pub fn read() -> Result<Option<Kubeconfig>, KubeconfigError> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let paths = std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty());
    let mut files: Vec<_> = paths.map(Kubeconfig::read_from).collect();
    if files.is_empty() {
        files.push(Kubeconfig::read());
    }
    files.retain(|file| !file.as_ref().is_err_and(is_missing));
    files
        .into_iter()
        .reduce(|first, next| first?.merge(next?))
        .transpose()
}

fn is_missing(error: &KubeconfigError) -> bool {
    matches!(error, KubeconfigError::FindPath)
        || matches!(error, KubeconfigError::ReadConfig(source, _) if source.kind() == ErrorKind::NotFound)
}

/// Returns the configuration of the current context in the kubeconfig that [`read`] finds. If there is no usable kubeconfig,
/// it falls back to the pod's ServiceAccount, as [`Config::infer`] does.
pub async fn infer() -> Result<Config, Error> {
    let from_files = match read().transpose() {
        Some(Ok(file)) => {
            Some(Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await)
        },
        Some(Err(error)) => Some(Err(error)),
        None => None,
    };
    let mut config = match from_files {
        Some(Ok(config)) => config,
        Some(Err(error)) => Config::incluster().or(Err(Error::Kubeconfig(error)))?,
        None => Config::incluster().map_err(Error::NoCluster)?,
    };
    config.apply_debug_overrides();
    Ok(config)
}
