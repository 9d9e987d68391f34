//! The error type of this crate.

use std::fmt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

/// Why a cluster or one of its processes has failed. Messages contain the remedy if there is one.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error(
        "building the control plane needs Go {minimum} or newer, but there is no `go` on PATH; install \
         it from https://go.dev/dl/, or set KUBEBUILDER_ASSETS to a folder with {missing}"
    )]
    GoMissing {
        minimum: &'static str,
        missing: String,
    },
    /// Go is too old, and may not download a newer toolchain.
    #[error(
        "Go {minimum} or newer is needed to build the control plane, found {found}; install a newer \
         Go from https://go.dev/dl/ (or unset GOTOOLCHAIN=local)"
    )]
    GoTooOld {
        minimum: &'static str,
        /// Output of `go version`.
        found: String,
    },
    #[error(
        "building {binary} needs Go modules that could not be downloaded; check the network and \
         GOPROXY (`go env GOPROXY`). Go said:\n{output}"
    )]
    GoModulesUnreachable {
        binary: &'static str,
        output: String,
    },
    #[error("building {binary} failed ({status}). Go said:\n{output}")]
    GoBuild {
        binary: &'static str,
        status: ExitStatus,
        output: String,
    },
    #[error(
        "neither PROXY_OPERATOR_CACHE, XDG_CACHE_HOME nor HOME is set; set PROXY_OPERATOR_CACHE"
    )]
    NoCacheFolder,
    #[error("cannot {action} {path}", path = path.display())]
    File {
        /// Such as `write`, for "cannot write".
        action: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot start {name}")]
    Spawn {
        name: String,
        #[source]
        source: std::io::Error,
    },
    #[error(
        "there is no program {program}; `cargo build` builds ours, and `make test-all` installs the \
         others that the tests need, or says how to get them"
    )]
    NotInstalled { program: String },
    #[error("cannot {action} {name}")]
    Process {
        action: &'static str,
        name: String,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot start {name}: its cluster has stopped")]
    Ended { name: String },
    #[error("{name} exited ({status}); the end of its log:\n{log}")]
    Exited {
        name: String,
        status: ExitStatus,
        log: String,
    },
    #[error("timeout after {waited:?} while waiting for {what}{detail}")]
    Timeout {
        what: String,
        waited: Duration,
        /// Starts with `: `, or is empty.
        detail: String,
    },
    #[error("no free loopback port found between {from} and {to}")]
    NoPort { from: u16, to: u16 },
    #[error("cannot create a certificate")]
    Certificate(#[from] rcgen::Error),
    #[error("certificate encoding: {0}")]
    Encoding(&'static str),
    #[error("cannot use the kubeconfig")]
    Kubeconfig(#[from] kube::config::KubeconfigError),
    #[error("cannot {action}")]
    Api {
        action: String,
        #[source]
        source: Box<kube::Error>,
    },
    #[error("cannot run {container}: {problem}")]
    Pod { container: String, problem: String },
    #[error("cannot set up the network of pods, which needs root and iproute2: {output}")]
    Network { output: String },
    #[error("a control plane is already running in {path}", path = path.display())]
    AlreadyRunning { path: PathBuf },
}

/// Writes the message and all its causes instead of the fields, because this is what a test prints
/// when it calls `unwrap`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")?;
        let mut next = std::error::Error::source(self);
        while let Some(cause) = next {
            write!(f, ": {cause}")?;
            next = cause.source();
        }
        Ok(())
    }
}

impl Error {
    /// Returns a function for `map_err` that makes the error "cannot `action` `path`".
    pub(crate) fn file(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File {
            action,
            path,
            source,
        }
    }

    pub(crate) fn spawn(name: &str, command: &Command, source: std::io::Error) -> Self {
        if source.kind() == std::io::ErrorKind::NotFound {
            let program = command.get_program().to_string_lossy().into_owned();
            return Self::NotInstalled { program };
        }
        Self::Spawn {
            name: name.to_owned(),
            source,
        }
    }

    /// Returns a function for `map_err` that makes the error "cannot `action`" of a failed request.
    pub(crate) fn api(action: impl Into<String>) -> impl FnOnce(kube::Error) -> Self {
        let action = action.into();
        move |source| Self::Api {
            action,
            source: Box::new(source),
        }
    }
}

pub type Result<T, E = Error> = std::result::Result<T, E>;
