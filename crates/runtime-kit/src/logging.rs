//! Sets up logging to standard error. Each binary calls [`init`] first.

use std::io::{self, IsTerminal, Write};

use tracing_subscriber::EnvFilter;

/// Flags of every binary.
#[derive(Debug, Clone, clap::Args)]
pub struct LogArgs {
    /// Which lines are logged: a level (error, warn, info, debug, trace), or directives like
    /// `info,kube=debug`.
    #[arg(long, default_value = "info", value_name = "FILTER")]
    pub log_level: String,

    /// How lines are written.
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// One line of text, with colours on a terminal.
    Text,
    /// One JSON object a line; the fields of spans are included.
    Json,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "--log-level {value:?} is neither a level nor a list of directives like info,kube=debug"
    )]
    ParseFilter {
        value: String,
        #[source]
        source: tracing_subscriber::filter::ParseError,
    },
    #[error("logging was set up twice in this process")]
    AlreadyInstalled(#[source] tracing_subscriber::util::TryInitError),
}

pub fn init(args: &LogArgs) -> Result<(), Error> {
    use tracing_subscriber::util::SubscriberInitExt;

    let filter = build_filter(&args.log_level)?;
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| OneLine(io::stderr()))
        .with_ansi(io::stderr().is_terminal());
    let installed = match args.log_format {
        LogFormat::Text => builder.finish().try_init(),
        LogFormat::Json => builder.json().flatten_event(true).finish().try_init(),
    };
    installed.map_err(Error::AlreadyInstalled)
}

/// Escapes line breaks, so that a user's text in an event cannot pass for a line of its own. Each write is one whole event.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let line = text.replace('\n', "\\n").replace('\r', "\\r") + "\n";
        self.0.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The directives that stop kube from logging each failed request. kube would do so several times a second while an API
/// server is down, whereas our callers log a failure once. The directives are not added if the user's filter has the level
/// `debug` or `trace`, or names kube.
const NO_REQUEST_ERRORS: [&str; 2] = [
    "kube_client::client::builder=off",
    "kube_runtime::watcher=off",
];

fn build_filter(value: &str) -> Result<EnvFilter, Error> {
    let wants_kube_errors = value.split(',').any(|directive| {
        let directive = directive.trim().to_ascii_lowercase();
        matches!(directive.as_str(), "debug" | "trace") || directive.contains("kube")
    });
    let directives = if wants_kube_errors || value.trim().is_empty() {
        value.to_owned()
    } else {
        format!("{value},{}", NO_REQUEST_ERRORS.join(","))
    };
    EnvFilter::builder()
        .parse(directives)
        .map_err(|source| Error::ParseFilter {
            value: value.to_owned(),
            source,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_and_directives_are_accepted_and_nonsense_names_the_flag() {
        assert!(build_filter("debug").is_ok());
        assert!(build_filter("info,kube=debug").is_ok());
        let error = build_filter("info,kube=loud").expect_err("no such level");
        assert!(error.to_string().contains("--log-level"));
    }

    #[test]
    fn an_event_is_one_line_whatever_its_text() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let output = file.reopen().expect("the file");
        let writer = std::sync::Mutex::new(OneLine(output));
        let subscriber = tracing_subscriber::fmt().with_writer(writer).finish();
        let text = "a\n{\"message\":\"binding ended\"}\r\n";
        tracing::subscriber::with_default(subscriber, || tracing::warn!(%text, "of {text}"));
        let log = std::fs::read_to_string(file).expect("the log");
        assert_eq!(log.matches(['\n', '\r']).count(), 1, "{log}");
        assert!(log.contains(r#"of a\n{"message":"binding ended"}\r\n"#));
    }

    #[test]
    fn error_lines_of_kube_are_off_unless_the_filter_has_debug_or_kube() {
        for (value, kube_errors_are_off) in [
            ("info", true),
            ("warn,proxy_operator=debug", true),
            ("debug", false),
            ("TRACE", false),
            ("info,kube_client=info", false),
        ] {
            let filter = build_filter(value).expect("a filter").to_string();
            assert_eq!(
                NO_REQUEST_ERRORS.map(|directive| filter.contains(directive)),
                [kube_errors_are_off; 2],
                "{value}: {filter}"
            );
        }
    }
}
