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
    let mut merged: Option<Kubeconfig> = None;
    for file in files {
        let next = match file {
            Ok(kubeconfig) => kubeconfig,
            Err(error) if is_missing(&error) => continue,
            Err(error) => return Err(error),
        };
        merged = match merged {
            Some(earlier) => Some(earlier.merge(next)?),
            None => Some(next),
        };
    }
    Ok(merged)
}

fn is_missing(error: &KubeconfigError) -> bool {
    matches!(error, KubeconfigError::FindPath)
        || matches!(error, KubeconfigError::ReadConfig(source, _) if source.kind() == ErrorKind::NotFound)
}

/// Returns the configuration of the current context in the kubeconfig that [`read`] finds. If there is no usable kubeconfig,
/// it falls back to the pod's ServiceAccount, as [`Config::infer`] does.
pub async fn infer() -> Result<Config, Error> {
    let mut config = match current_context().await {
        Ok(Some(config)) => config,
        Ok(None) => Config::incluster().map_err(Error::NoCluster)?,
        // Outside a pod, the fault of the kubeconfig is the one to report.
        Err(unusable) => Config::incluster().map_err(|_| Error::Kubeconfig(unusable))?,
    };
    config.apply_debug_overrides();
    Ok(config)
}

/// The configuration of the kubeconfig's current context, or `None` if there is no kubeconfig.
async fn current_context() -> Result<Option<Config>, KubeconfigError> {
    let Some(file) = read()? else {
        return Ok(None);
    };
    let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    Ok(Some(config))
}
