//! Reads the environment variables that say where `devcluster` finds its binaries, and whether it
//! keeps the data of a cluster.

use std::path::PathBuf;

use crate::error::{Error, Result};

fn path(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

/// Reads `PROXY_OPERATOR_CACHE`. The default is `proxy-operator` in the user's cache folder.
pub(crate) fn cache_folder() -> Result<PathBuf> {
    path("PROXY_OPERATOR_CACHE")
        .or_else(|| path("XDG_CACHE_HOME").map(|cache| cache.join("proxy-operator")))
        .or_else(|| path("HOME").map(|home| home.join(".cache/proxy-operator")))
        .ok_or(Error::NoCacheFolder)
}

/// Reads `KUBEBUILDER_ASSETS`, a folder with binaries, as for envtest.
pub(crate) fn assets_folder() -> Option<PathBuf> {
    path("KUBEBUILDER_ASSETS")
}

/// Reads `DEVCLUSTER_KEEP`, which keeps data and logs after the end of a cluster.
pub(crate) fn keep_data() -> bool {
    path("DEVCLUSTER_KEEP").is_some()
}
