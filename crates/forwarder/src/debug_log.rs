//! Switches on the debug log, which gives the reason for each decision of the forwarder.
//!
//! Its lines are `tracing` events at debug level. They name leases, proxies, sites, statuses and reasons, but never
//! quote a user name, a header, a URL or a proxy's answer, any of which could have a secret.

use runtime_kit::logging::{self, LogArgs, LogFormat};

use crate::Error;

/// The name of this crate, with which the `tracing` target of each of its log lines begins.
const CRATE: &str = "forwarder";

/// Writes the decisions of the forwarder to standard error, if the variable `RUST_LOG` asks for them. Call it only once.
pub fn log_decisions_if_asked() -> Result<(), Error> {
    let value = std::env::var_os("RUST_LOG").unwrap_or_default();
    let filter = own_directives(&value.to_string_lossy());
    if filter.is_empty() {
        return Ok(());
    }
    let args = LogArgs {
        log_level: filter,
        log_format: LogFormat::Text,
    };
    logging::init(&args).map_err(|error| match error {
        logging::Error::ParseFilter { value, .. } => Error::LogFilter(value),
        logging::Error::AlreadyInstalled(_) => Error::LogInstalled,
    })
}

/// Returns the part of a `RUST_LOG` that concerns the forwarder. The libraries below it stay silent at any level, because
/// their lines may quote the responses of the lease API, which have the passwords of proxies.
fn own_directives(rust_log: &str) -> String {
    let mut directives = Vec::new();
    for directive in rust_log.split(',').map(str::trim) {
        let target = directive.split(['=', ':']).next();
        if target == Some(CRATE) {
            directives.push(directive.to_owned());
        } else if matches!(directive.to_ascii_lowercase().as_str(), "debug" | "trace") {
            // It comes first, so that a directive with the crate's name overrides it.
            directives.insert(0, format!("{CRATE}=debug"));
        }
    }
    directives.join(",")
}

/// Runs a function, and returns the debug lines that the forwarder has logged meanwhile on this thread.
#[cfg(test)]
pub(crate) fn capture(run: impl FnOnce()) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(own_directives("debug"))
        .with_ansi(false)
        .with_writer(file.reopen().unwrap())
        .finish();
    // With only one subscriber, tracing would let a test on another thread decide for good that a line is off.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    tracing::subscriber::with_default(subscriber, run);
    std::fs::read_to_string(file).unwrap()
}

/// Asserts that one line of the log has all these parts.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_has_line(log: &str, parts: &[&str]) {
    let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(log.lines().any(has_all), "no line has {parts:?}:\n{log}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rust_log_switches_on_only_the_lines_of_the_forwarder() {
        for (rust_log, filter) in [
            ("", ""),
            ("info", ""),
            ("kube=trace,forwarder_of_mine=debug,not a filter", ""),
            ("forwarder=debug", "forwarder=debug"),
            ("warn, forwarder::plan=debug", "forwarder::plan=debug"),
            ("TRACE,hyper=trace", "forwarder=debug"),
            ("forwarder=off,debug", "forwarder=debug,forwarder=off"),
        ] {
            assert_eq!(own_directives(rust_log), filter, "{rust_log}");
        }
    }
}
