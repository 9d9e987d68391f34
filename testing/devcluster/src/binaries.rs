//! Finds the binaries of Kubernetes and etcd. Missing ones are downloaded, or built from Go modules
//! if there is no release.
//!
//! The list of releases and the Go modules are in `testing/devcluster/pinned/`. Binaries are kept in the
//! cache folder, under a hash of everything that determines them.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::settings;

mod build;
mod download;

use download::Release;

const PROGRESS_EVERY: Duration = Duration::from_secs(15);

/// A program of Kubernetes, etcd or Helm that tests can ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Binary {
    Etcd,
    KubeApiserver,
    KubeControllerManager,
    Kubectl,
    /// kubectl, four minor versions older than the control plane.
    OlderKubectl,
    Etcdutl,
    /// The sample aggregated API server, used in benchmarks and conformance tests.
    SampleApiserver,
    /// Renders the manifests of the installation.
    Helm,
}

/// A pinned Go module from which binaries are built.
struct Module {
    name: &'static str,
    go_mod: &'static str,
    go_sum: &'static str,
    /// Our own main package, for a module without one.
    main_go: Option<&'static str>,
    ldflags: &'static str,
}

static KUBERNETES: Module = Module {
    name: "kubernetes-v1.36.3",
    go_mod: include_str!("../pinned/kubernetes/go.mod"),
    go_sum: include_str!("../pinned/kubernetes/go.sum"),
    main_go: None,
    // Without these, the server reports no version, and clients fail.
    ldflags: "-s -w -X k8s.io/component-base/version.gitVersion=v1.36.3 \
              -X k8s.io/component-base/version.gitMajor=1 \
              -X k8s.io/component-base/version.gitMinor=36",
};

static OLDER_KUBECTL: Module = Module {
    name: "kubectl-v1.32.3",
    go_mod: include_str!("../pinned/kubectl/go.mod"),
    go_sum: include_str!("../pinned/kubectl/go.sum"),
    main_go: Some(include_str!("../pinned/kubectl/main.go")),
    ldflags: "-s -w -X k8s.io/component-base/version.gitVersion=v1.32.3 \
              -X k8s.io/component-base/version.gitMajor=1 \
              -X k8s.io/component-base/version.gitMinor=32",
};

static HELM: Module = Module {
    name: "helm-v4.2.3",
    go_mod: include_str!("../pinned/helm/go.mod"),
    go_sum: include_str!("../pinned/helm/go.sum"),
    main_go: None,
    ldflags: "-s -w -X helm.sh/helm/v4/internal/version.version=v4.2.3",
};

impl Binary {
    /// All binaries, in the order in which they are built.
    pub const ALL: [Self; 8] = [
        Self::Etcd,
        Self::KubeApiserver,
        Self::KubeControllerManager,
        Self::Kubectl,
        Self::SampleApiserver,
        Self::OlderKubectl,
        Self::Etcdutl,
        Self::Helm,
    ];

    /// The components of a cluster, and kubectl.
    pub const OF_CLUSTER: [Self; 4] = [
        Self::Etcd,
        Self::KubeApiserver,
        Self::KubeControllerManager,
        Self::Kubectl,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::KubeApiserver => "kube-apiserver",
            Self::KubeControllerManager => "kube-controller-manager",
            Self::Kubectl => "kubectl",
            Self::OlderKubectl => "kubectl-1.32",
            Self::Etcdutl => "etcdutl",
            Self::SampleApiserver => "sample-apiserver",
            Self::Helm => "helm",
        }
    }

    /// The Go package that `go build` turns into this binary.
    fn package(self) -> &'static str {
        match self {
            Self::Etcd => "go.etcd.io/etcd/server/v3",
            Self::KubeApiserver => "k8s.io/kubernetes/cmd/kube-apiserver",
            Self::KubeControllerManager => "k8s.io/kubernetes/cmd/kube-controller-manager",
            Self::Kubectl => "k8s.io/kubernetes/cmd/kubectl",
            Self::OlderKubectl => ".",
            Self::Etcdutl => "go.etcd.io/etcd/etcdutl/v3",
            Self::SampleApiserver => "k8s.io/sample-apiserver",
            Self::Helm => "helm.sh/helm/v4/cmd/helm",
        }
    }

    fn module(self) -> &'static Module {
        match self {
            Self::OlderKubectl => &OLDER_KUBECTL,
            Self::Helm => &HELM,
            Self::Etcd
            | Self::KubeApiserver
            | Self::KubeControllerManager
            | Self::Kubectl
            | Self::SampleApiserver
            | Self::Etcdutl => &KUBERNETES,
        }
    }
}

impl std::str::FromStr for Binary {
    type Err = String;

    fn from_str(name: &str) -> std::result::Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|binary| binary.name() == name)
            .ok_or_else(|| {
                let names = Self::ALL.map(Self::name).join(", ");
                format!("there are {names}")
            })
    }
}

/// Paths of binaries.
#[derive(Debug, Clone)]
pub struct Binaries {
    paths: BTreeMap<Binary, PathBuf>,
}

/// The places in which binaries are looked for, and the releases from which they can be downloaded.
struct Store {
    /// The user's own folder of binaries, from `KUBEBUILDER_ASSETS`.
    assets: Option<PathBuf>,
    cache: Option<PathBuf>,
    releases: Vec<Release>,
    /// The version of Go, once it was needed. It is `None` where no usable Go is installed.
    go_version: OnceCell<Option<String>>,
}

impl Binaries {
    /// Finds the `wanted` binaries, and downloads or builds missing ones. Blocks, on first use for
    /// minutes, and prints the progress to standard error. If several processes call this, one does
    /// the work and the others wait.
    pub fn ensure(wanted: &[Binary]) -> Result<Self> {
        let releases = Release::of_this_platform(download::RELEASES);
        Store::new(
            settings::assets_folder(),
            settings::cache_folder().ok(),
            releases,
        )
        .ensure(wanted)
    }

    /// Returns the path of a binary, or `None` if it was not requested.
    pub fn get(&self, binary: Binary) -> Option<&Path> {
        self.paths.get(&binary).map(PathBuf::as_path)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Binary, &Path)> {
        self.paths
            .iter()
            .map(|(binary, path)| (*binary, path.as_path()))
    }
}

impl Store {
    fn new(assets: Option<PathBuf>, cache: Option<PathBuf>, releases: Vec<Release>) -> Self {
        Self {
            assets,
            cache,
            releases,
            go_version: OnceCell::new(),
        }
    }

    fn ensure(&self, wanted: &[Binary]) -> Result<Binaries> {
        if !self.missing(wanted).is_empty() {
            let cache = self.cache.as_deref().ok_or(Error::NoCacheFolder)?;
            // Another process may have installed them while this one waited for the lock.
            let _lock = lock(cache)?;
            let failure = download::download(&self.releases, &self.missing(wanted), cache)?;
            if let Some(failure) = failure {
                say(&format!("{failure}; building instead"));
            }
            build::build(&self.missing(wanted), cache)?;
        }
        let paths = wanted
            .iter()
            .filter_map(|&binary| Some((binary, self.find(binary)?)))
            .collect();
        Ok(Binaries { paths })
    }

    fn missing(&self, wanted: &[Binary]) -> Vec<Binary> {
        let mut missing = wanted.to_vec();
        missing.retain(|&binary| self.find(binary).is_none());
        missing
    }

    /// Looks for a binary in the user's assets, then among the downloads, and then among the builds.
    fn find(&self, binary: Binary) -> Option<PathBuf> {
        self.find_in_assets(binary)
            .or_else(|| self.find_download(binary))
            .or_else(|| self.find_build(binary))
    }

    fn find_in_assets(&self, binary: Binary) -> Option<PathBuf> {
        find_in(self.assets.as_deref()?, binary)
    }

    fn find_download(&self, binary: Binary) -> Option<PathBuf> {
        let cache = self.cache.as_deref()?;
        let release = self
            .releases
            .iter()
            .find(|release| release.binary == binary)?;
        find_in(&release.folder(cache), binary)
    }

    /// Looks for a binary that the installed version of Go has built. The first call runs `go` to learn that version.
    fn find_build(&self, binary: Binary) -> Option<PathBuf> {
        let cache = self.cache.as_deref()?;
        let go_version = self
            .go_version
            .get_or_init(|| build::go_version(cache, &[binary]).ok());
        let folder = build::folder(binary.module(), go_version.as_deref()?, cache);
        find_in(&folder, binary)
    }
}

/// The path of a binary in a folder, if it is there.
fn find_in(folder: &Path, binary: Binary) -> Option<PathBuf> {
    let path = folder.join(binary.name());
    path.is_file().then_some(path)
}

/// Locks the cache against other processes until the returned file is dropped.
fn lock(cache: &Path) -> Result<File> {
    create_folder(cache)?;
    let path = cache.join("binaries.lock");
    let lock = File::create(&path).map_err(Error::file("create", &path))?;
    if lock.try_lock().is_err() {
        say("another process is getting the control plane; waiting for it");
        lock.lock().map_err(Error::file("lock", &path))?;
    }
    Ok(lock)
}

fn create_folder(folder: &Path) -> Result<()> {
    std::fs::create_dir_all(folder).map_err(Error::file("create", folder))
}

fn names(binaries: &[Binary]) -> String {
    let names: Vec<_> = binaries.iter().map(|binary| binary.name()).collect();
    names.join(", ")
}

/// Runs a command and returns its status and standard error. Regularly prints `doing` as a sign of
/// progress.
fn run(command: &mut Command, doing: &str) -> std::io::Result<(ExitStatus, String)> {
    let started = now();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    std::thread::scope(|scope| {
        let (running, ended) = mpsc::channel::<()>();
        scope.spawn(move || print_progress(doing, started, &ended));
        let error_output = read_error_output(&mut child);
        // Wait even if the read has failed, so that the child is reaped.
        let status = child.wait();
        // This ends the thread, for which the scope waits.
        drop(running);
        let error_text = error_output?;
        Ok((status?, error_text))
    })
}

/// Prints a line at every [`PROGRESS_EVERY`], until the sender of `ended` is dropped.
fn print_progress(doing: &str, started: Instant, ended: &Receiver<()>) {
    while ended.recv_timeout(PROGRESS_EVERY) == Err(RecvTimeoutError::Timeout) {
        let seconds = started.elapsed().as_secs();
        say(&format!("      still {doing}, {seconds} s"));
    }
}

/// Reads the standard error of a child until the child closes it.
fn read_error_output(child: &mut Child) -> std::io::Result<String> {
    let mut text = String::new();
    if let Some(mut stderr) = child.stderr.take() {
        stderr.read_to_string(&mut text)?;
    }
    Ok(text)
}

#[expect(
    clippy::disallowed_methods,
    reason = "elapsed seconds of a build, printed and never decided on"
)]
fn now() -> Instant {
    Instant::now()
}

#[expect(
    clippy::print_stderr,
    reason = "a build of minutes has to show that it lives"
)]
fn say(line: &str) {
    eprintln!("devcluster: {line}");
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn binaries_in_the_assets_folder_need_neither_go_nor_a_cache() {
        let assets = tempfile::tempdir().unwrap();
        fs::write(assets.path().join("etcd"), "").unwrap();
        let store = Store::new(Some(assets.path().to_owned()), None, Vec::new());
        assert_eq!(
            store.ensure(&[Binary::Etcd]).unwrap().get(Binary::Etcd),
            Some(assets.path().join("etcd").as_path())
        );
        let missing = store.ensure(&[Binary::Etcd, Binary::Kubectl]);
        assert!(matches!(missing, Err(Error::NoCacheFolder)));
    }

    /// Returns the version of a module in a `go.mod`.
    fn version<'a>(module: &'a Module, path: &str) -> &'a str {
        let line = module.go_mod.lines().find_map(|line| {
            let version = line.trim().strip_prefix(path)?.strip_prefix(" v")?;
            version.split_whitespace().next()
        });
        line.unwrap()
    }

    #[test]
    fn linker_flags_and_releases_have_the_versions_of_the_modules() {
        let kubernetes = version(&KUBERNETES, "k8s.io/kubernetes");
        // The module of kubectl 1.32.3 has the version 0.32.3.
        let older_kubectl = version(&OLDER_KUBECTL, "k8s.io/kubectl").replacen('0', "1", 1);
        let helm = version(&HELM, "helm.sh/helm/v4");
        for (module, version) in [
            (&KUBERNETES, kubernetes),
            (&OLDER_KUBECTL, &*older_kubectl),
            (&HELM, helm),
        ] {
            assert!(module.name.ends_with(&format!("-v{version}")));
            // The variable is called `gitVersion` in Kubernetes, and `version` in Helm.
            assert!(module.ldflags.contains(&format!("ersion=v{version}")));
        }
        for line in download::RELEASES
            .lines()
            .filter(|line| !line.starts_with('#'))
        {
            let [platform, binary, sha256, url] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}");
            };
            let version = match binary.parse().unwrap() {
                Binary::Etcd | Binary::Etcdutl => version(&KUBERNETES, "go.etcd.io/etcd/server/v3"),
                Binary::OlderKubectl => &older_kubectl,
                Binary::Helm => helm,
                Binary::KubeApiserver
                | Binary::KubeControllerManager
                | Binary::Kubectl
                | Binary::SampleApiserver => kubernetes,
            };
            let mut parts = url.split(['/', '-']);
            assert!(parts.any(|part| part == format!("v{version}")), "{url}");
            let architecture = match platform {
                "linux-x86_64" => "linux-amd64",
                "linux-aarch64" => "linux-arm64",
                other => panic!("{other}"),
            };
            assert!(
                url.replace("linux/", "linux-").contains(architecture),
                "{url}"
            );
            assert!(sha256.len() == 64, "{url}");
        }
    }
}
