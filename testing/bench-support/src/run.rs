//! The exit status of a benchmark.

use std::process::{ExitCode, Termination};

use anyhow::{Result, anyhow};

use crate::progress;

/// Runs a benchmark, and prints why it failed.
pub async fn run<T: Termination>(benchmark: impl Future<Output = Result<T>>) -> ExitCode {
    let outcome = tokio::select! {
        outcome = benchmark => outcome,
        // Returns, so that processes are stopped and data is deleted.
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
