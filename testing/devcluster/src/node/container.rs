//! Starts the process of a container, with a root folder and a user of its own.

use std::path::Path;
use std::process::Command;

use k8s_openapi::api::core::v1::{Container, Pod};

use super::environment::Environment;
use super::network::PodNetwork;
use super::volumes::Volumes;
use crate::error::{Error, Result};

/// The script that builds a container's root folder and runs its command there. Its arguments are the root
/// folder, the programs, /etc/hosts, the user, the group, `ro` or `rw`, and whether this is a user
/// namespace with a single user. Then follow the source, the mount path and the mode of each volume, `--`,
/// and the command.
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
    let pod_security = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.security_context.as_ref());
    let security = container.security_context.as_ref();
    let user = security
        .and_then(|context| context.run_as_user)
        .or_else(|| pod_security.and_then(|context| context.run_as_user))
        .unwrap_or(0);
    let group = pod_security
        .and_then(|context| context.run_as_group)
        .unwrap_or(0);
    let read_only = security.and_then(|context| context.read_only_root_filesystem);
    let words = container
        .command
        .as_ref()
        .ok_or_else(|| refuse("it has no command, and there are no images"))?;

    let environment = Environment::of(pod, container, network)?;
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
        .args([user.to_string(), group.to_string()])
        .arg(if read_only == Some(true) { "ro" } else { "rw" })
        .arg(super::has_single_user().to_string());
    for mount in container.volume_mounts.iter().flatten() {
        let source = volumes
            .get(&mount.name)
            .ok_or_else(|| refuse("it mounts a volume that the pod does not have"))?;
        if mount.sub_path.is_some() || mount.sub_path_expr.is_some() {
            return Err(refuse("subPath is not supported"));
        }
        let mode = if mount.read_only == Some(true) {
            "ro"
        } else {
            "rw"
        };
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
