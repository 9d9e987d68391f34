//! `kubectl px lease report`: reports the result of a request through a leased proxy.

use std::process::ExitCode;

use crawl_api::lease_report::{AfterReport, LeaseReportSpec, ReportResult};

use super::{lease_name, resource_name};
use crate::error::Error;
use crate::session::KubeFlags;
use crate::terminal::{exit_code, print};

#[derive(Debug, clap::Args)]
pub(crate) struct Report {
    /// Name of the lease.
    #[arg(value_name = "LEASE")]
    name: String,

    /// OK, RateLimited or Banned if an answer came through the proxy; Error if none came.
    #[arg(long, value_enum, ignore_case = true)]
    result: ResultFlag,

    /// Site that answered, as a host name or URL. Default: the site of the lease.
    #[arg(long = "site", value_name = "HOST")]
    target: Option<String>,

    /// Status code of the answer.
    #[arg(long, value_name = "CODE", value_parser = clap::value_parser!(u16).range(100..=599))]
    http_status: Option<u16>,

    /// Seconds in the Retry-After header of the answer.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(0..=86_400))]
    retry_after: Option<u32>,

    /// What happens to the lease. Default: Keep.
    #[arg(long, value_enum, ignore_case = true)]
    then: Option<ThenFlag>,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ResultFlag {
    #[value(name = "OK")]
    Ok,
    #[value(name = "RateLimited")]
    RateLimited,
    #[value(name = "Banned")]
    Banned,
    #[value(name = "Error")]
    Error,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ThenFlag {
    /// It keeps its proxy.
    #[value(name = "Keep")]
    Keep,
    /// It gets another proxy.
    #[value(name = "Replace")]
    Replace,
    /// It ends.
    #[value(name = "Release")]
    Release,
}

impl Report {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.report().await)
    }

    async fn report(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let result = match self.result {
            ResultFlag::Ok => ReportResult::Ok,
            ResultFlag::RateLimited => ReportResult::RateLimited,
            ResultFlag::Banned => ReportResult::Banned,
            ResultFlag::Error => ReportResult::Error,
        };
        let report = LeaseReportSpec {
            result,
            target: self.target.clone(),
            http_status: self.http_status,
            retry_after_seconds: self.retry_after,
            then: self.then.map(|then| match then {
                ThenFlag::Keep => AfterReport::Keep,
                ThenFlag::Replace => AfterReport::Replace,
                ThenFlag::Release => AfterReport::Release,
            }),
            ..LeaseReportSpec::default()
        };
        let client = session.leases();
        let name = lease_name(&self.name);
        session
            .for_lease("report", name, client.report(name, report))
            .await?;
        print(&format!("{}/{name} reported\n", resource_name()))
    }
}
