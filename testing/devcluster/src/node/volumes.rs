//! Creates a folder for each volume of a pod, which its containers then mount. The files of
//! ConfigMaps, Secrets and tokens are written once, when the pod starts.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Volume, VolumeProjection};
use kube::{Api, Client, ResourceExt};

use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// The folder of each volume, by the volume's name.
pub(super) type Volumes = BTreeMap<String, PathBuf>;
/// The path of a pod's shared memory in each of its containers, and its key in [`Volumes`].
pub(super) const SHARED_MEMORY: &str = "/dev/shm";
/// The content of each file in a volume, by the file's name.
type Files = BTreeMap<String, Vec<u8>>;

/// Creates the volumes in `folder`. Persistent ones are kept in the folder of the cluster.
pub(super) async fn create(
    cluster: &Cluster,
    client: &Client,
    pod: &Pod,
    folder: &Path,
) -> Result<Volumes> {
    let spec = pod.spec.clone().unwrap_or_default();
    let fs_group = spec
        .security_context
        .and_then(|context| context.fs_group)
        .and_then(|group| u32::try_from(group).ok());
    // No volume can have a dot in its name.
    let shared_memory = folder.join(".shm");
    fs::create_dir_all(&shared_memory).map_err(Error::file("create", &shared_memory))?;
    set_mode(&shared_memory, 0o1777)?;
    let mut volumes = Volumes::from([(SHARED_MEMORY.to_owned(), shared_memory)]);
    for volume in spec.volumes.into_iter().flatten() {
        let name = volume.name.clone();
        let path = match &volume.persistent_volume_claim {
            Some(claim) => cluster.dir().join("volumes").join(&claim.claim_name),
            None => folder.join(&name),
        };
        fs::create_dir_all(&path).map_err(Error::file("create", &path))?;
        if volume.empty_dir.is_some() {
            // Everybody may write to an `emptyDir`.
            set_access(&path, fs_group, 0o777)?;
        } else if volume.persistent_volume_claim.is_some() {
            // A persistent volume is writable only for the pod's `fsGroup`, if it has one.
            let mode = if fs_group.is_some() { 0o2775 } else { 0o555 };
            set_access(&path, fs_group, mode)?;
        } else {
            let files = read_files(cluster, client, pod, volume).await?;
            write_files(&path, files)?;
        }
        volumes.insert(name, path);
    }
    Ok(volumes)
}

/// Sets the group and the mode of a volume's folder. The group stays in a user namespace that has no other.
fn set_access(folder: &Path, fs_group: Option<u32>, mode: u32) -> Result<()> {
    let group = if super::has_single_user() {
        None
    } else {
        fs_group
    };
    chown(folder, None, group).map_err(Error::file("change the group of", folder))?;
    set_mode(folder, mode)
}

/// Writes the files into a folder, readable for everybody.
fn write_files(folder: &Path, files: Files) -> Result<()> {
    for (name, content) in files {
        let path = folder.join(name);
        fs::write(&path, content).map_err(Error::file("write", &path))?;
        set_mode(&path, 0o644)?;
    }
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    let permissions = Permissions::from_mode(mode);
    fs::set_permissions(path, permissions).map_err(Error::file("change the mode of", path))
}

async fn read_files(
    cluster: &Cluster,
    client: &Client,
    pod: &Pod,
    volume: Volume,
) -> Result<Files> {
    let namespace = pod.namespace().unwrap_or_default();
    if let Some(source) = volume.config_map {
        return read_config_map(client, &namespace, &source.name).await;
    }
    if let Some(source) = volume.secret {
        let name = source.secret_name.unwrap_or_default();
        return read_secret(client, &namespace, &name).await;
    }
    let sources = volume
        .projected
        .and_then(|projected| projected.sources)
        .ok_or_else(|| Error::Pod {
            container: pod.name_any(),
            problem: format!("the type of volume {} is not supported", volume.name),
        })?;
    let mut files = Files::new();
    for source in sources {
        files.extend(read_projection(cluster, client, pod, source).await?);
    }
    Ok(files)
}

/// Returns the files of one source of a projected volume. It supports the three sources of the
/// ServiceAccount volume that the API server adds to each pod: the token, the ConfigMap with the
/// CA, and the namespace.
async fn read_projection(
    cluster: &Cluster,
    client: &Client,
    pod: &Pod,
    source: VolumeProjection,
) -> Result<Files> {
    let namespace = pod.namespace().unwrap_or_default();
    if let Some(token) = source.service_account_token {
        let content = cluster.pod_token(&namespace, &pod.name_any()).await?;
        return Ok(Files::from([(token.path, content.into_bytes())]));
    }
    if let Some(map) = source.config_map {
        return read_config_map(client, &namespace, &map.name).await;
    }
    Ok(Files::from([(
        "namespace".to_owned(),
        namespace.into_bytes(),
    )]))
}

async fn read_config_map(client: &Client, namespace: &str, name: &str) -> Result<Files> {
    let api: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let found = api
        .get(name)
        .await
        .map_err(Error::api(format!("read ConfigMap {name}")))?;
    Ok(found
        .data
        .into_iter()
        .flatten()
        .map(|(file, text)| (file, text.into_bytes()))
        .collect())
}

async fn read_secret(client: &Client, namespace: &str, name: &str) -> Result<Files> {
    let api: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let found = api
        .get(name)
        .await
        .map_err(Error::api(format!("read Secret {name}")))?;
    Ok(found
        .data
        .into_iter()
        .flatten()
        .map(|(file, ByteString(content))| (file, content))
        .collect())
}
