//! Runs the fake Compute Engine.

use std::process::ExitCode;

use clap::Parser;
use fake_clouds::gce::Gce;
use fake_clouds::program::{self, Options};

/// A fake Compute Engine for tests. Its state is in memory.
///
/// Prints `listening on http://ADDRESS` to standard output when it is ready.
#[derive(Debug, Parser)]
#[command(name = "fake-gce", version)]
struct Args {
    #[command(flatten)]
    options: Options,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Args { options } = Args::parse();
    program::run(options, Gce::new).await
}
