//! Builds the binaries of Kubernetes, etcd and Helm from their pinned Go modules, and keeps them in
//! the cache folder. This is done for those that cannot be downloaded.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use sha2::{Digest as _, Sha256};

use super::{Binary, KUBERNETES, Module, create_folder, names, now, run, say};
use crate::error::{Error, Result};

const MINIMUM_GO: &str = "1.26";
const MINIMUM_GO_NUMBERS: (u32, u32) = (1, 26);

pub(super) fn build(binaries: &[Binary], cache: &Path) -> Result<()> {
    if binaries.is_empty() {
        return Ok(());
    }
    let go_version = go_version(cache, binaries)?;
    for (index, &binary) in binaries.iter().enumerate() {
        let folder = folder(binary.module(), &go_version, cache);
        create_folder(&folder)?;
        say(&format!(
            "[{}/{}] building {} with {go_version} (first use only; kept in {})",
            index + 1,
            binaries.len(),
            binary.name(),
            folder.display()
        ));
        build_one(binary, cache, &folder)?;
    }
    Ok(())
}

/// The folder in the cache for the binaries that this version of Go builds from `module`.
pub(super) fn folder(module: &Module, go_version: &str, cache: &Path) -> PathBuf {
    cache.join("bin").join(key(module, go_version))
}

/// Returns a folder name with a hash of everything that determines the binaries of a module.
fn key(module: &Module, go_version: &str) -> String {
    let mut hash = Sha256::new();
    let platform = format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH);
    let parts = [
        module.go_mod,
        module.go_sum,
        module.ldflags,
        go_version,
        &platform,
    ];
    for part in parts.into_iter().chain(module.main_go) {
        hash.update(part.as_bytes());
        hash.update([0]);
    }
    let hex = data_encoding::HEXLOWER.encode(&hash.finalize()[..6]);
    format!("{}-{hex}", module.name)
}

/// Writes the files of a module into the cache unless they are there, and returns their folder.
fn write_sources(module: &Module, cache: &Path) -> Result<PathBuf> {
    let folder = cache.join("src").join(key(module, ""));
    create_folder(&folder)?;
    let modules = [("go.mod", module.go_mod), ("go.sum", module.go_sum)];
    let main = module.main_go.map(|text| ("main.go", text));
    for (name, text) in modules.into_iter().chain(main) {
        let path = folder.join(name);
        if fs::read_to_string(&path).is_ok_and(|present| present == text) {
            continue;
        }
        let mut temporary =
            tempfile::NamedTempFile::new_in(&folder).map_err(Error::file("write", &path))?;
        std::io::Write::write_all(&mut temporary, text.as_bytes())
            .map_err(Error::file("write", &path))?;
        temporary
            .persist(&path)
            .map_err(|error| Error::file("write", &path)(error.error))?;
    }
    Ok(folder)
}

/// Prepares a `go` command in the folder of a module.
fn go(sources: &Path) -> Command {
    let mut command = Command::new("go");
    command
        .current_dir(sources)
        .env("GOWORK", "off")
        .env("GOFLAGS", "-mod=readonly")
        // So that no C compiler is necessary.
        .env("CGO_ENABLED", "0")
        .stdin(Stdio::null());
    command
}

/// Returns the version of Go, or an error if it is too old or missing.
pub(super) fn go_version(cache: &Path, binaries: &[Binary]) -> Result<String> {
    // Go may download the version in a go.mod, so run it in the folder of a module.
    let sources = write_sources(&KUBERNETES, cache)?;
    let output = go(&sources)
        .args(["env", "GOVERSION"])
        .output()
        .map_err(|source| {
            if source.kind() == std::io::ErrorKind::NotFound {
                Error::GoMissing {
                    minimum: MINIMUM_GO,
                    missing: names(binaries),
                }
            } else {
                Error::Spawn {
                    name: "go env GOVERSION".to_owned(),
                    source,
                }
            }
        })?;
    let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    let is_new_enough =
        parse_go_version(&version).is_some_and(|numbers| numbers >= MINIMUM_GO_NUMBERS);
    if !output.status.success() || !is_new_enough {
        let error_output = String::from_utf8_lossy(&output.stderr);
        let found = format!("{version} {}", error_output.trim())
            .trim()
            .to_owned();
        return Err(Error::GoTooOld {
            minimum: MINIMUM_GO,
            found,
        });
    }
    Ok(version)
}

/// Returns 1 and 26 for `go1.26.8`, and `None` for `devel` versions.
fn parse_go_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version
        .strip_prefix("go")?
        .split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Builds a binary in a temporary folder, and moves it into `folder` when it is complete.
fn build_one(binary: Binary, cache: &Path, folder: &Path) -> Result<()> {
    let started = now();
    let module = binary.module();
    let scratch = tempfile::Builder::new()
        .prefix(".build-")
        .tempdir_in(folder)
        .map_err(Error::file("create a folder in", folder))?;
    let built = scratch.path().join(binary.name());
    let mut command = go(&write_sources(module, cache)?);
    command
        .args(["build", "-trimpath", "-ldflags", module.ldflags, "-o"])
        .arg(&built)
        .arg(binary.package());
    let (status, output) =
        run(&mut command, &format!("building {}", binary.name())).map_err(|source| {
            Error::Spawn {
                name: "go build".to_owned(),
                source,
            }
        })?;
    if !status.success() {
        let binary = binary.name();
        return Err(if is_network_trouble(&output) {
            Error::GoModulesUnreachable { binary, output }
        } else {
            Error::GoBuild {
                binary,
                status,
                output,
            }
        });
    }
    let path = folder.join(binary.name());
    fs::rename(&built, &path).map_err(Error::file("write", &path))?;
    say(&format!(
        "      built {} in {} s",
        binary.name(),
        started.elapsed().as_secs()
    ));
    Ok(())
}

/// Whether the errors of `go build` show that it could not download modules.
fn is_network_trouble(error_output: &str) -> bool {
    [
        "dial tcp",
        "no such host",
        "connection refused",
        "i/o timeout",
        "TLS handshake",
        "GOPROXY",
        "proxyconnect",
    ]
    .iter()
    .any(|sign| error_output.contains(sign))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_versions_are_read_from_what_go_prints() {
        assert_eq!(parse_go_version("go1.26.8"), Some((1, 26)));
        assert_eq!(parse_go_version("go1.27rc1"), Some((1, 27)));
        assert_eq!(parse_go_version("go1.25"), Some((1, 25)));
        assert_eq!(parse_go_version("devel +abc"), None);
    }

    #[test]
    fn the_cache_key_changes_with_the_go_version() {
        assert_ne!(key(&KUBERNETES, "go1.26.8"), key(&KUBERNETES, "go1.26.9"));
    }
}
