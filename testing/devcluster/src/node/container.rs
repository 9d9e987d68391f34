//! Starts the process of a container, with a root folder and a user of its own.

use std::path::Path;
use std::process::Command;

use k8s_openapi::api::core::v1::{Container, Pod};

use super::environment::Environment;
use super::network::PodNetwork;
use super::volumes::{SHARED_MEMORY, Volumes};
use crate::error::{Error, Result};

/// The script that builds a container's root folder and runs its command there. [`build_command`] passes it these arguments:
///
/// 1. The root folder, the folder of the programs, and the file that becomes /etc/hosts.
/// 2. The user and the group.
/// 3. `ro` or `rw` for the root folder, and whether this is a user namespace with a single user.
/// 4. For each volume: its folder, its mount path, and `ro` or `rw`.
/// 5. `--`, and the container's command.
const START_SCRIPT: &str = r#"
set -eu
root=$1 programs=$2 hosts=$3 user=$4 group=$5 mode=$6 single_user=$7
shift 7
mount -t tmpfs -o mode=755 tmpfs "$root"
mkdir -p "$root/usr" "$root/etc/ssl" "$root/proc" "$root/dev"
for folder in bin sbin lib lib64; do
    if [ -L "/$folder" ]; then
        cp -P "/$folder" "$root/$folder"
    elif [ -d "/$folder" ]; then
        mkdir "$root/$folder"
        mount --bind "/$folder" "$root/$folder"
    fi
done
for folder in usr etc/ssl proc dev; do
    mount --rbind "/$folder" "$root/$folder"
done
mount --bind "$programs" "$root/usr/local/bin"
touch "$root/etc/hosts"
mount --bind "$hosts" "$root/etc/hosts"
printf 'hosts: files dns\n' >"$root/etc/nsswitch.conf"
while [ "$1" != -- ]; do
    mkdir -p "$root$2"
    mount --bind "$1" "$root$2"
    [ "$3" = rw ] || mount -o remount,bind,ro "$root$2"
    shift 3
done
shift
[ "$mode" = rw ] || mount -o remount,bind,ro "$root"
if [ "$single_user" = true ]; then
    exec unshare --map-user="$user" --map-group="$group" --root="$root" setpriv --no-new-privs "$@"
fi
exec chroot "$root" setpriv --reuid "$user" --regid "$group" --groups "$group" \
    --no-new-privs --inh-caps=-all --ambient-caps=-all --bounding-set=-all "$@"
"#;

/// What the security contexts of a pod and its container say about the process.
struct Security {
    user: i64,
    group: i64,
    /// `ro` or `rw`.
    root_mode: &'static str,
}

impl Security {
    /// The container's user overrides that of the pod. The user and the group are root by default.
    fn of(pod: &Pod, container: &Container) -> Self {
        let of_pod = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.security_context.as_ref());
        let of_container = container.security_context.as_ref();
        let pod_user = of_pod.and_then(|context| context.run_as_user);
        let container_user = of_container.and_then(|context| context.run_as_user);
        let read_only = of_container.and_then(|context| context.read_only_root_filesystem);
        Self {
            user: container_user.or(pod_user).unwrap_or(0),
            group: of_pod.and_then(|context| context.run_as_group).unwrap_or(0),
            root_mode: mount_mode(read_only),
        }
    }
}

/// The script's word for a `readOnly` field.
fn mount_mode(read_only: Option<bool>) -> &'static str {
    if read_only == Some(true) { "ro" } else { "rw" }
}

/// Returns the command that starts the container. `folder` is an empty folder that becomes its root.
pub(super) fn build_command(
    pod: &Pod,
    container: &Container,
    network: &PodNetwork,
    volumes: &Volumes,
    programs: &Path,
    hosts: &Path,
    folder: &Path,
) -> Result<Command> {
    let refuse = |problem: &str| Error::Pod {
        container: container.name.clone(),
        problem: problem.to_owned(),
    };
    let security = Security::of(pod, container);
    let words = container
        .command
        .as_ref()
        .ok_or_else(|| refuse("it has no command, and there are no images"))?;

    let environment = Environment::of(pod, container, network)?;
    // `ip netns exec` also gives the script a mount namespace of its own. The second `sh` is the script's `$0`.
    let mut command = Command::new("ip");
    command
        .args([
            "netns",
            "exec",
            &network.name,
            "sh",
            "-c",
            START_SCRIPT,
            "sh",
        ])
        .arg(folder)
        .arg(programs)
        .arg(hosts)
        .args([security.user.to_string(), security.group.to_string()])
        .arg(security.root_mode)
        .arg(super::has_single_user().to_string());
    if let Some(source) = volumes.get(SHARED_MEMORY) {
        command.arg(source).args([SHARED_MEMORY, "rw"]);
    }
    for mount in container.volume_mounts.iter().flatten() {
        let source = volumes
            .get(&mount.name)
            .ok_or_else(|| refuse("it mounts a volume that the pod does not have"))?;
        if mount.sub_path.is_some() || mount.sub_path_expr.is_some() {
            return Err(refuse("subPath is not supported"));
        }
        let mode = mount_mode(mount.read_only);
        command.arg(source).arg(&mount.mount_path).arg(mode);
    }
    let arguments = words.iter().chain(container.args.iter().flatten());
    command
        .arg("--")
        .args(arguments.map(|text| environment.expand(text)))
        .env_clear()
        .env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin")
        .envs(environment.variables);
    Ok(command)
}
