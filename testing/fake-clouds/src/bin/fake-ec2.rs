//! Runs the fake EC2.

use std::process::ExitCode;

use clap::Parser;
use fake_clouds::ec2::Ec2;
use fake_clouds::program::{self, Options};

/// A fake EC2 for tests. Its state is in memory.
///
/// Prints `listening on http://ADDRESS` to standard output when it is ready.
#[derive(Debug, Parser)]
#[command(name = "fake-ec2", version)]
struct Args {
    #[command(flatten)]
    options: Options,
}

#[tokio::main]
async fn main() -> ExitCode {
    let Args { options } = Args::parse();
    program::run(options, Ec2::new).await
}
