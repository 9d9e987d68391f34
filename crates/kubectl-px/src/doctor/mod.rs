//! `kubectl px doctor`: finds problems of the installation, a pool or a proxy, and says what to do
//! about them. It changes nothing.

mod admin_api;
mod admission;
mod deletion;
mod dry_run;
mod fleet;
mod history;
mod holders;
mod installation;
mod leasing;
mod machines;
mod next_step;
mod operator;
mod pool;
mod pool_step;
mod proxy;
mod surge;
mod workload;

use std::net::IpAddr;
use std::process::ExitCode;

use clap::ValueHint;
use crawl_api::lease::PoolRef;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use serde_json::Value;

pub(crate) use self::installation::{Fleet, check_servers, unreadable_object};
use self::installation::{find_dead_servers, not_allowed};
pub(crate) use self::leasing::grants_leases;
pub(crate) use self::next_step::next_proxy_step;
pub(crate) use self::operator::is_operator_down;
pub(crate) use self::surge::surge_warning;
use crate::error::Error;
use crate::existing::enumerate;
use crate::finding::{self, Finding, Level};
use crate::operator_namespace::OperatorNamespace;
use crate::pool_flags::PoolFlags;
use crate::selection::address_hint;
use crate::session::{KubeFlags, Session};
use crate::terminal::{escape_control_characters, print, print_to_stderr};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DoctorOutput {
    /// JSON for programs.
    Json,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Pool to check, as NAME or NAMESPACE/NAME")))]
pub(crate) struct Doctor {
    /// Name of a proxy or pool, or of a member that is gone. Without it, checks the whole installation.
    #[arg(value_name = "PROXY|POOL")]
    name: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<DoctorOutput>,

    #[command(flatten)]
    operator_namespace: OperatorNamespace,

    /// URL of proxy-operator's admin endpoint, for example http://127.0.0.1:8081 with kubectl
    /// port-forward. With it, the operator asks the cloud.
    #[arg(long, value_name = "URL", value_hint = ValueHint::Url)]
    operator_url: Option<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Doctor {
    /// Exits with status 1 if something does not work, or if nothing can be checked.
    pub(crate) async fn run(self) -> ExitCode {
        match self.examine().await {
            Ok(Level::Ok | Level::Note | Level::Warn) => ExitCode::SUCCESS,
            Ok(Level::Fail) => ExitCode::FAILURE,
            Err(error) => {
                print_to_stderr(&error.to_string());
                ExitCode::FAILURE
            },
        }
    }

    async fn examine(&self) -> Result<Level, Error> {
        let name = self.name.as_deref();
        // An argument with a slash is a pool. Without one, it may be a proxy or a pool.
        let is_pool = self.pool.text().is_some() || name.is_some_and(|name| name.contains('/'));
        let pool_argument = if is_pool { name } else { None };
        let pool = self.pool.resolve_with(pool_argument)?;
        let session = self.kube.session().await?;
        let report = match (pool, name) {
            (Some(pool), _) => Box::pin(self.examine_pool(&session, &pool)).await?,
            (None, Some(name)) => Box::pin(self.examine_proxy_or_pool(&session, name)).await?,
            (None, None) => Box::pin(self.examine_installation(&session)).await?,
        };
        match self.output {
            None => print(&escape_control_characters(&report.text))?,
            Some(DoctorOutput::Json) => print(&format!("{:#}\n", report.json))?,
        }
        Ok(report.level)
    }

    async fn examine_installation(&self, session: &Session) -> Result<DoctorReport, Error> {
        let all_namespaces = !self.kube.has_namespace();
        if !all_namespaces {
            session.require_namespace().await?;
        }
        let findings = installation::check(
            session,
            all_namespaces,
            &self.operator_namespace.find(session).await,
            self.operator_url.as_deref(),
        )
        .await?;
        Ok(DoctorReport::of(&findings))
    }

    async fn find_dead_servers(&self, session: &Session) -> Vec<Finding> {
        let operator_namespace = self.operator_namespace.find(session).await;
        Box::pin(find_dead_servers(session, &operator_namespace)).await
    }

    async fn examine_pool(&self, session: &Session, pool: &PoolRef) -> Result<DoctorReport, Error> {
        let namespace = pool.namespace.as_deref().unwrap_or(&session.namespace);
        // The namespaces from which to try a lease, the likeliest first.
        let mut lease_namespaces = vec![session.namespace.as_str()];
        if !self.kube.has_namespace() && namespace != session.namespace {
            lease_namespaces.insert(0, namespace);
        }
        let pool_session = session.in_namespace(namespace);
        let name = &pool.name;
        match Box::pin(pool::read(&pool_session, name, &lease_namespaces)).await {
            Ok(state) => {
                let state = state.with_servers(self.find_dead_servers(&pool_session).await);
                Ok(DoctorReport {
                    text: state.render(),
                    json: state.to_json(),
                    level: finding::worst_level(&state.findings()),
                })
            },
            Err(error) if error.is_forbidden() => {
                // A crawler may not read the pool, but it can still try a lease.
                Box::pin(session.require_pool(pool)).await?;
                let mut findings = self.find_dead_servers(session).await;
                findings.push(not_allowed("pool", "read the pool and its proxies"));
                findings.extend(
                    Box::pin(pool::check_leases(&pool_session, name, &lease_namespaces)).await,
                );
                Ok(DoctorReport::of(&findings))
            },
            Err(error) => Err(error),
        }
    }

    /// Examines the proxy with this name, or else the pool.
    async fn examine_proxy_or_pool(
        &self,
        session: &Session,
        name: &str,
    ) -> Result<DoctorReport, Error> {
        let url = self.operator_url.as_deref();
        let operator_namespace = self.operator_namespace.find(session).await;
        match Box::pin(proxy::read(session, name, &operator_namespace, url)).await {
            Ok(state) => {
                let state = state.with_servers(self.find_dead_servers(session).await);
                return Ok(DoctorReport {
                    text: state.render(),
                    json: state.to_json(),
                    level: finding::worst_level(state.findings()),
                });
            },
            Err(error) if error.is_forbidden() => {
                // A crawler may not read the Proxy, but it may read its ProxyEndpoint.
                if let Ok(endpoint) = session.get::<ProxyEndpoint>(name).await {
                    let mut findings = self.find_dead_servers(session).await;
                    findings.push(not_allowed("proxy", "read the Proxy"));
                    findings.push(leasing::check_endpoint(&endpoint));
                    return Ok(DoctorReport::of(&findings));
                }
            },
            Err(error) if error.is_object_missing() => {},
            Err(error) => return Err(error),
        }
        let pool = PoolRef {
            name: name.to_owned(),
            namespace: None,
        };
        match Box::pin(self.examine_pool(session, &pool)).await {
            Err(error) if error.is_object_missing() => {
                match Box::pin(machines::of_gone_member(session, name)).await {
                    Some(report) => Ok(report),
                    None => Err(Box::pin(unknown_name(session, name)).await),
                }
            },
            report => report,
        }
    }
}

/// The error for a name that no proxy and no pool has, with a hint at what the user may have meant.
async fn unknown_name(session: &Session, name: &str) -> Error {
    let pools = session.pool_names().await.unwrap_or_default();
    let hint = match Box::pin(machines::describe_dropped(session, name)).await {
        Some(dropped) => Some(dropped),
        None => Box::pin(address_hint(session, name)).await,
    };
    let hint = match hint {
        Some(hint) => format!(". {hint}"),
        None if name.parse::<IpAddr>().is_ok() => {
            ". kubectl px history finds earlier machines by their address".to_owned()
        },
        None if pools.is_empty() => String::new(),
        None => format!(", which has these pools: {}", enumerate(&pools)),
    };
    Error::Usage(format!(
        "no proxy and no pool is named {name:?} in namespace {}{hint}",
        session.namespace
    ))
}

/// What doctor prints in each format, and its worst finding.
struct DoctorReport {
    text: String,
    json: Value,
    level: Level,
}

impl DoctorReport {
    fn of(findings: &[Finding]) -> Self {
        Self {
            text: finding::render(findings),
            json: finding::to_json(findings),
            level: finding::worst_level(findings),
        }
    }
}
