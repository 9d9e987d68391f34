//! Runs the fake DigitalOcean.

use std::process::ExitCode;

use clap::Parser;
use fake_clouds::digitalocean::DigitalOcean;
use fake_clouds::program::{self, Options};

/// A fake DigitalOcean for tests. Its state is in memory.
///
/// Prints `listening on http://ADDRESS` to standard output when it is ready.
#[derive(Debug, Parser)]
#[command(name = "fake-digitalocean", version)]
struct Args {
    #[command(flatten)]
    options: Options,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Args { options } = Args::parse();
    program::run(options, DigitalOcean::new).await
}
