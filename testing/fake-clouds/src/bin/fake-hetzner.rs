//! Runs the fake Hetzner Cloud.

use std::process::ExitCode;

use clap::Parser;
use fake_clouds::hetzner::Hetzner;
use fake_clouds::program::{self, Options};

/// A fake Hetzner Cloud for tests. Its state is in memory.
///
/// Prints `listening on http://ADDRESS` to standard output when it is ready.
#[derive(Debug, Parser)]
#[command(name = "fake-hetzner", version)]
struct Args {
    #[command(flatten)]
    options: Options,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Args { options } = Args::parse();
    program::run(options, Hetzner::new).await
}
