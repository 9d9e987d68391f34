//! Runs a benchmark from its `main` function, and turns its result or a Ctrl-C into an exit status.

use std::process::{ExitCode, Termination};

use anyhow::{Result, anyhow};

use crate::progress;

/// Runs a benchmark, and prints why it failed.
pub async fn run<T: Termination>(benchmark: impl Future<Output = Result<T>>) -> ExitCode {
    let outcome = tokio::select! {
        outcome = benchmark => outcome,
        // Ctrl-C drops the benchmark, whose destructors then stop its processes and delete its
        // data.
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    };
    match outcome {
        Ok(done) => done.report(),
        Err(error) => {
            progress::fail(&error);
            ExitCode::FAILURE
        },
    }
}
