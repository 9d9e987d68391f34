//! Downloads released binaries with curl, and checks their checksums.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Binary, names, now, run, say};
use crate::error::{Error, Result};

pub(super) const RELEASES: &str = include_str!("../../pinned/releases.txt");

/// A file with one binary, possibly in an archive.
pub(super) struct Release {
    pub(super) binary: Binary,
    sha256: String,
    url: String,
}

impl Release {
    /// Reads the releases for this platform from a list. Each line has a platform, a binary, a checksum and a
    /// URL.
    pub(super) fn of_this_platform(list: &str) -> Vec<Self> {
        let platform = format!("{}-{}", std::env::consts::OS, std::env::consts::ARCH);
        list.lines()
            .filter_map(|line| line.strip_prefix(&platform))
            .filter_map(|line| {
                let mut columns = line.split_whitespace();
                Some(Self {
                    binary: columns.next()?.parse().ok()?,
                    sha256: columns.next()?.to_owned(),
                    url: columns.next()?.to_owned(),
                })
            })
            .collect()
    }

    /// The folder in the cache for this binary. Its name has the first digits of the checksum.
    pub(super) fn folder(&self, cache: &Path) -> PathBuf {
        let name = format!("{}-{:.12}", self.binary.name(), self.sha256);
        cache.join("bin").join(name)
    }

    /// Extracts the binary from the downloaded `file` if the checksum matches.
    fn install(&self, file: &Path, cache: &Path) -> std::result::Result<(), String> {
        let sum = run_tool(Command::new("sha256sum").arg(file))?;
        if !sum.starts_with(&self.sha256) {
            return Err(format!(
                "the checksum of {} is not the listed one",
                self.url
            ));
        }
        let name = self.binary.name();
        let program = if self.url.ends_with(".tar.gz") {
            unpack(file, name)?
        } else {
            file.to_owned()
        };
        let folder = self.folder(cache);
        fs::create_dir_all(&folder)
            .and_then(|()| fs::set_permissions(&program, fs::Permissions::from_mode(0o755)))
            .and_then(|()| fs::rename(&program, folder.join(name)))
            .map_err(|error| format!("cannot write {}: {error}", folder.display()))
    }
}

/// Extracts the program `name` from the top folder of an archive, and returns its path.
fn unpack(archive: &Path, name: &str) -> std::result::Result<PathBuf, String> {
    let folder = archive.with_extension("unpacked");
    fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--file"]).arg(archive);
    tar.arg("--directory").arg(&folder);
    tar.args(["--strip-components=1", "--wildcards"]);
    tar.arg(format!("*/{name}"));
    run_tool(&mut tar)?;
    Ok(folder.join(name))
}

/// Downloads the `binaries` that have a release.
///
/// A failed download is no `Err`, because the caller can build that binary instead. The result is then a message that says
/// which binaries are missing and why. It is `None` if all went well.
pub(super) fn download(
    releases: &[Release],
    binaries: &[Binary],
    cache: &Path,
) -> Result<Option<String>> {
    let wanted = |release: &&Release| binaries.contains(&release.binary);
    let releases: Vec<_> = releases.iter().filter(wanted).collect();
    if releases.is_empty() {
        return Ok(None);
    }
    let started = now();
    let to_download: Vec<_> = releases.iter().map(|release| release.binary).collect();
    say(&format!(
        "downloading {} (first use only; kept in {})",
        names(&to_download),
        cache.display()
    ));
    let scratch = tempfile::Builder::new()
        .prefix(".download-")
        .tempdir_in(cache)
        .map_err(Error::file("create a folder in", cache))?;
    // A file is named after its checksum, so that an archive with several binaries is downloaded once.
    let file_of = |release: &Release| scratch.path().join(&release.sha256);
    let urls_by_file: BTreeMap<PathBuf, &str> = releases
        .iter()
        .map(|release| (file_of(release), &*release.url))
        .collect();
    // Some files may have arrived although curl has failed, so try to install all.
    let mut first_error = fetch(&urls_by_file).err();
    let mut failed = Vec::new();
    for release in releases {
        if let Err(error) = release.install(&file_of(release), cache) {
            failed.push(release.binary);
            first_error.get_or_insert(error);
        }
    }
    if failed.is_empty() {
        say(&format!(
            "      downloaded in {} s",
            started.elapsed().as_secs()
        ));
        return Ok(None);
    }
    let reason = first_error.unwrap_or_default();
    Ok(Some(format!(
        "cannot download {}: {reason}",
        names(&failed)
    )))
}

/// Downloads all files at the same time, so that the timeout of five seconds counts once.
fn fetch(files: &BTreeMap<PathBuf, &str>) -> std::result::Result<(), String> {
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--location", "--no-progress-meter"])
        .args(["--parallel", "--parallel-immediate"])
        // Below 100 kB/s, a build is faster.
        .args(["--connect-timeout", "5", "--speed-time", "5"])
        .args(["--speed-limit", "100000"]);
    for (file, url) in files {
        curl.arg("--output").arg(file).arg(url);
    }
    match run(&mut curl, "downloading") {
        Ok((status, _)) if status.success() => Ok(()),
        Ok((status, said)) => Err(said
            .lines()
            .next()
            .map_or_else(|| format!("curl: {status}"), str::to_owned)),
        Err(error) => Err(format!("cannot start curl: {error}")),
    }
}

/// Runs a command, and returns its standard output or a message about its failure.
fn run_tool(command: &mut Command) -> std::result::Result<String, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    match command.output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        },
        Ok(output) => Err(format!(
            "{name}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(error) => Err(format!("cannot start {name}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::{TcpListener, TcpStream};

    use sha2::{Digest as _, Sha256};

    use super::super::Store;
    use super::*;

    /// Serves `files` on its own port. Requests below `/silent` hang.
    fn serve(files: BTreeMap<String, Vec<u8>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let mut silent = Vec::new();
            for connection in listener.incoming() {
                let mut connection = connection.unwrap();
                let path = requested_path(&connection);
                if path.starts_with("/silent") {
                    silent.push(connection);
                    continue;
                }
                let (status, body) = files
                    .get(&path)
                    .map_or(("404 Not Found", &[][..]), |body| ("200 OK", body));
                let length = body.len();
                write!(
                    connection,
                    "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
                )
                .unwrap();
                connection.write_all(body).unwrap();
            }
        });
        url
    }

    fn requested_path(connection: &TcpStream) -> String {
        let head: Vec<String> = BufReader::new(connection)
            .lines()
            .map(Result::unwrap)
            .take_while(|line| !line.is_empty())
            .collect();
        head[0].split(' ').nth(1).unwrap().to_owned()
    }

    fn release(binary: Binary, content: &[u8], url: String) -> Release {
        let sha256 = data_encoding::HEXLOWER.encode(&Sha256::digest(content));
        Release {
            binary,
            sha256,
            url,
        }
    }

    /// Builds an archive like those of etcd and Helm.
    fn archive(name: &str, files: &[&str]) -> Vec<u8> {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join(name)).unwrap();
        for file in files {
            fs::write(folder.path().join(name).join(file), file).unwrap();
        }
        let mut tar = Command::new("tar");
        tar.args(["--create", "--gzip", "--directory"]);
        tar.arg(folder.path()).arg(name).output().unwrap().stdout
    }

    #[test]
    #[ignore = "it starts curl; group: main"]
    fn released_binaries_are_downloaded_once_and_need_no_go() {
        let etcd = archive("etcd-v3", &["etcd", "etcdctl", "etcdutl"]);
        let helm = archive("linux-amd64", &["LICENSE", "helm"]);
        let files = [
            ("/etcd-v3.tar.gz", &etcd[..]),
            ("/helm-v4.tar.gz", &helm[..]),
            ("/bin/kubectl", b"released"),
        ];
        let url = serve(
            files
                .map(|(path, body)| (path.to_owned(), body.to_owned()))
                .into(),
        );
        let archive_url = format!("{url}/etcd-v3.tar.gz");
        let releases = vec![
            release(Binary::Etcd, &etcd, archive_url.clone()),
            release(Binary::Etcdutl, &etcd, archive_url),
            release(Binary::Helm, &helm, format!("{url}/helm-v4.tar.gz")),
            release(Binary::Kubectl, b"released", format!("{url}/bin/kubectl")),
        ];
        let cache = tempfile::tempdir().unwrap();
        let store = Store::new(None, Some(cache.path().to_owned()), releases);
        let wanted = [Binary::Kubectl, Binary::Etcdutl, Binary::Etcd, Binary::Helm];
        let found = store.ensure(&wanted).unwrap();
        for (binary, content) in wanted
            .into_iter()
            .zip(["released", "etcdutl", "etcd", "helm"])
        {
            let path = found.get(binary).unwrap();
            assert!(path.ends_with(binary.name()));
            assert_eq!(fs::read_to_string(path).unwrap(), content);
            assert_eq!(
                fs::metadata(path).unwrap().permissions().mode() & 0o777,
                0o755
            );
        }
        assert!(store.missing(&wanted).is_empty());
    }

    #[test]
    #[ignore = "it starts curl; group: main"]
    fn what_cannot_be_downloaded_or_has_another_checksum_is_left_to_be_built() {
        let files = [("/good", "good"), ("/changed", "changed")];
        let url = serve(
            files
                .map(|(path, body)| (path.to_owned(), body.into()))
                .into(),
        );
        let cache = tempfile::tempdir().unwrap();
        let try_to_download = |releases: Vec<Release>| {
            let failure = download(&releases, &Binary::ALL, cache.path()).unwrap();
            let is_kept = |release: &&Release| {
                let folder = release.folder(cache.path());
                folder.join(release.binary.name()).is_file()
            };
            let kept: Vec<_> = releases
                .iter()
                .filter(is_kept)
                .map(|release| release.binary)
                .collect();
            (kept, failure.unwrap())
        };
        let (kept, failure) = try_to_download(vec![
            release(Binary::Kubectl, b"good", format!("{url}/good")),
            release(Binary::OlderKubectl, b"original", format!("{url}/changed")),
        ]);
        assert_eq!(kept, [Binary::Kubectl]);
        assert_eq!(
            failure,
            format!(
                "cannot download kubectl-1.32: the checksum of {url}/changed is not the listed one"
            )
        );

        let (kept, failure) = try_to_download(vec![
            release(Binary::Etcd, b"good", format!("{url}/good")),
            release(Binary::OlderKubectl, b"other", format!("{url}/missing")),
            release(Binary::Etcdutl, b"one", format!("{url}/silent/1")),
            release(Binary::KubeApiserver, b"two", format!("{url}/silent/2")),
        ]);
        assert_eq!(kept, [Binary::Etcd]);
        assert!(
            failure.starts_with("cannot download kubectl-1.32, etcdutl, kube-apiserver: curl: ("),
            "{failure}"
        );
    }
}
