//! The main function of the programs `fake-gce` and `fake-hetzner`.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use runtime_kit::logging::{self, LogArgs};
use runtime_kit::tasks::stop_on_signal;
use runtime_kit::{Clock, SystemClock};
use tokio::net::TcpListener;

use crate::digitalocean::DigitalOcean;
use crate::ec2::Ec2;
use crate::faults::Script;
use crate::proxies::Proxies;
use crate::serve::{self, Fake};

/// The fakes that have no program of their own.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum OtherCloud {
    Ec2,
    Digitalocean,
}

#[derive(Debug, Args)]
pub struct Options {
    /// Imitate this cloud instead of the one in the program's name.
    #[arg(long, value_enum)]
    cloud: Option<OtherCloud>,
    /// Address of the API. Use loopback only.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Script with the initial settings and faults, YAML or JSON.
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
    /// Run a real proxy for each instance, on its own loopback address and this port.
    #[arg(long, value_name = "PORT")]
    proxy_port: Option<u16>,
    #[command(flatten)]
    log: LogArgs,
}

/// Serves a fake until SIGTERM. Prints `listening on http://ADDRESS` when it is ready.
pub async fn run<F: Fake>(
    options: Options,
    build: impl FnOnce(Script, Option<Proxies>, Arc<dyn Clock>) -> Result<F, serde_json::Error>,
) -> ExitCode {
    let served = match options.cloud {
        None => Box::pin(serve_until_stopped(options, build)).await,
        Some(OtherCloud::Ec2) => Box::pin(serve_until_stopped(options, Ec2::new)).await,
        Some(OtherCloud::Digitalocean) => {
            Box::pin(serve_until_stopped(options, DigitalOcean::new)).await
        },
    };
    match served {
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

async fn serve_until_stopped<F: Fake>(
    options: Options,
    build: impl FnOnce(Script, Option<Proxies>, Arc<dyn Clock>) -> Result<F, serde_json::Error>,
) -> anyhow::Result<()> {
    let Options {
        cloud: _,
        listen,
        script,
        proxy_port,
        log,
    } = options;
    logging::init(&log)?;
    let script = match script {
        Some(path) => {
            let text = std::fs::read_to_string(&path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            Script::read(&text)
                .with_context(|| format!("{} is not a valid script", path.display()))?
        },
        None => Script::default(),
    };
    let clock = SystemClock::shared();
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let without_delays = mock_cloud::Config {
        provision_delay: Some(Duration::ZERO),
        delete_delay: Some(Duration::ZERO),
        ..mock_cloud::Config::default()
    };
    let cloud = match proxy_port {
        Some(_) => Some(mock_cloud::start(without_delays, any_port, Arc::clone(&clock)).await?),
        None => None,
    };
    let proxies = cloud.as_ref().zip(proxy_port).map(|(cloud, port)| Proxies {
        cloud: cloud.client(),
        port,
    });
    let fake = Arc::new(build(script, proxies, clock)?);
    let listener = TcpListener::bind(listen)
        .await
        .with_context(|| format!("cannot listen on {listen}"))?;
    let stop = stop_on_signal()?;
    let mut out = std::io::stdout();
    writeln!(out, "listening on http://{}", listener.local_addr()?)?;
    out.flush()?;
    serve::serve(listener, fake, stop).await;
    Ok(())
}
