//! `mock-cloud serve`: runs the mock cloud as a process.

use std::{
    io::Write,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use anyhow::Context;
use clap::{Parser, Subcommand};
use mock_cloud::{Cloud, Config};
use runtime_kit::{
    SystemClock,
    logging::{self, LogArgs},
    tasks::stop_on_signal,
};

/// A cloud for the demo and for tests. Its instances are real proxies on loopback addresses.
#[derive(Debug, Parser)]
#[command(name = "mock-cloud", version, args_override_self = true)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serve the API and run the instances.
    ///
    /// Prints `listening on http://ADDRESS` to standard output when it is ready.
    Serve {
        /// Address of the API. It has no authentication, so use loopback only.
        #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:7070")]
        listen: SocketAddr,
        /// Directory of the state.
        #[arg(long, value_name = "DIR")]
        state: PathBuf,
        /// Time from a create until the instance runs. Stored in the state [default: 1s].
        #[arg(long, value_name = "DURATION", value_parser = runtime_kit::duration::parse)]
        provision_delay: Option<Duration>,
        /// Time from a delete until the instance no longer exists. Stored in the state [default: 1s].
        #[arg(long, value_name = "DURATION", value_parser = runtime_kit::duration::parse)]
        delete_delay: Option<Duration>,
        /// Address of the first instance. The next ones follow [default: derived from --state].
        #[arg(long, value_name = "127.X.Y.Z", value_parser = parse_loopback_address)]
        first_address: Option<Ipv4Addr>,
        /// Address of all instances, with a port each. For pods, whose loopback addresses other pods cannot reach.
        #[arg(long, value_name = "IP", value_parser = parse_shared_address, conflicts_with = "first_address")]
        shared_address: Option<Ipv4Addr>,
        /// Makes the proxies connect to this address when a client asks for HOST, on any port. May be repeated.
        #[arg(long, value_name = "HOST=ADDRESS:PORT", value_parser = host_and_address)]
        connect_to: Vec<(String, SocketAddr)>,
        /// Time from the end of a binding until a proxy with a lease key closes its tunnels [default: 900].
        #[arg(long, value_name = "SECONDS")]
        close_tunnels_after: Option<u64>,
        #[command(flatten)]
        log: LogArgs,
    },
}

fn parse_shared_address(text: &str) -> Result<Ipv4Addr, &'static str> {
    text.parse()
        .map_err(|_| "instances need an IPv4 address; on an IPv6 cluster, install without the demo")
}

fn host_and_address(text: &str) -> Result<(String, SocketAddr), &'static str> {
    text.split_once('=')
        .filter(|(host, _)| !host.is_empty() && !host.contains([':', '/']))
        .and_then(|(host, address)| Some((host.to_owned(), address.parse().ok()?)))
        .ok_or("write a host name and an address, such as shop.example.com=127.0.0.1:8099")
}

fn parse_loopback_address(text: &str) -> Result<Ipv4Addr, String> {
    let address: Ipv4Addr = text
        .parse()
        .map_err(|error| format!("{error}; use an address such as 127.20.0.1"))?;
    address
        .is_loopback()
        .then_some(address)
        .ok_or_else(|| "instances have loopback addresses only, such as 127.20.0.1".to_owned())
}

/// Runs the command. It prints an error itself, because a returned `Err` would be printed in its debug form.
#[tokio::main]
async fn main() -> ExitCode {
    let Args { command } = Args::parse();
    match Box::pin(run(command)).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = runtime_kit::chain(error.as_ref());
            #[expect(
                clippy::print_stderr,
                reason = "errors are printed even if logging is off"
            )]
            {
                eprintln!("error: {error}");
            }
            ExitCode::FAILURE
        },
    }
}

async fn run(command: Command) -> anyhow::Result<()> {
    let Command::Serve {
        listen,
        state,
        provision_delay,
        delete_delay,
        first_address,
        shared_address,
        connect_to,
        close_tunnels_after,
        log,
    } = command;
    logging::init(&log)?;
    let cloud = Cloud::open(
        Config {
            directory: Some(state),
            provision_delay,
            delete_delay,
            first_address,
            shared_address,
            connect_to,
            close_tunnels_after: close_tunnels_after.map(Duration::from_secs),
            faults: Vec::new(),
        },
        SystemClock::shared(),
    )?;
    let listener = runtime_kit::listen::bind(listen)
        .await
        .with_context(|| format!("cannot listen on {listen}"))?;
    let stop = stop_on_signal()?;
    let mut out = std::io::stdout();
    writeln!(out, "listening on http://{}", listener.local_addr()?)?;
    out.flush()?;
    mock_cloud::serve(listener, cloud, stop).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_to_needs_a_host_name_and_an_address_with_a_port() {
        let expected = ("shop.test".to_owned(), ([127, 0, 0, 1], 80).into());
        assert_eq!(host_and_address("shop.test=127.0.0.1:80"), Ok(expected));
        for other in [
            "shop.test",
            "=127.0.0.1:80",
            "shop.test=127.0.0.1",
            "shop.test:80=127.0.0.1:80",
        ] {
            assert!(host_and_address(other).is_err(), "{other}");
        }
    }

    #[test]
    fn the_first_address_must_be_a_loopback_address() {
        let parse = |address: &str| {
            let flags = ["mock-cloud", "serve", "--state", "s", "--first-address"];
            Args::try_parse_from([&flags[..], &[address]].concat())
        };
        assert!(parse("127.20.0.1").is_ok());
        for other in ["10.0.0.1", "::1", "here"] {
            let message = parse(other).expect_err(other).to_string();
            assert!(message.contains("127.20.0.1"), "{message}");
        }
    }
}
