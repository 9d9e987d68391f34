//! Runs the command that the arguments name.
//!
//! This is part of the library, because an async function is compiled into the crate that awaits it. In `main.rs`, much of
//! the library's generic code would be optimised a second time.

use std::process::ExitCode;

use anyhow::Context;
use runtime_kit::clock::SystemClock;
use runtime_kit::logging::{self, LogArgs, LogFormat};
use runtime_kit::open_files;

use crate::args::log_with_environment;
use crate::cli::{self, Invocation};
use crate::{app, backup};

#[tokio::main]
pub async fn main() -> ExitCode {
    let invocation = Invocation::from_matches(&cli::command().get_matches());
    match run(invocation.unwrap_or_else(|error| error.exit())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say(&format!("{error:#}"));
            ExitCode::FAILURE
        },
    }
}

async fn run(invocation: Invocation) -> anyhow::Result<()> {
    match invocation {
        Invocation::Serve(args) => {
            start_log(&args.log)?;
            // kube-apiserver opens a connection for each watch over a WebSocket, and a container may start with a soft limit
            // of only 1,024 files.
            open_files::raise_limit();
            Box::pin(app::run(args)).await
        },
        Invocation::Maintenance(args) => {
            start_log(&args.log)?;
            app::run_maintenance(&args).await
        },
        Invocation::Backup(command) => run_backup(command).await,
    }
}

fn start_log(flags: &LogArgs) -> anyhow::Result<()> {
    logging::init(&log_with_environment(flags))
        .context("cannot set up the log from --log-level and RUST_LOG")
}

async fn run_backup(command: backup::Command) -> anyhow::Result<()> {
    logging::init(&LogArgs {
        log_level: "warn".to_owned(),
        log_format: LogFormat::Text,
    })?;
    say(&Box::pin(command.run(&SystemClock::new())).await?);
    Ok(())
}

#[expect(clippy::print_stderr, reason = "logging may not have been initialized")]
fn say(message: &str) {
    eprintln!("lease-apiserver: {message}");
}
