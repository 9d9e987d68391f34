//! `kubectl px history`: the machines that run or have ended, with their causes and costs.
//!
//! It needs only the permission to read Proxies and pools, whose status has the record. This file
//! finds out what the user means. [`records`] collects the machines, and [`output`] prints them.

mod output;
mod records;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;

use crawl_api::lease::PoolRef;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use kube::api::ListParams;
use runtime_kit::{Clock, SystemClock};

pub(crate) use self::records::{Dropped, Records};
use crate::error::Error;
use crate::existing::enumerate;
use crate::pool_flags::PoolFlags;
use crate::selection::members_of;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print, print_to_stderr};
use crate::top::output::Format;

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Only the machines of a pool, as NAME or NAMESPACE/NAME")))]
pub(crate) struct HistoryArgs {
    /// A pool, a proxy (also a member that is gone) or an IP address. Without it, all machines of the namespace.
    #[arg(value_name = "POOL|PROXY|ADDRESS")]
    name: Option<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Look in all namespaces.
    #[arg(short = 'A', long, conflicts_with = "pool")]
    all_namespaces: bool,

    /// Output format. JSON is an object with the arrays `machines` and `dropped`.
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    output: Format,

    #[command(flatten)]
    kube: KubeFlags,
}

impl HistoryArgs {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(Box::pin(self.show()).await)
    }

    async fn show(&self) -> Result<(), Error> {
        // An argument with a slash is a pool. Without one, it may be a proxy too.
        let (pool_argument, name) = match self.name.as_deref() {
            Some(name) if name.contains('/') && parse_address(name).is_none() => (Some(name), None),
            name => (None, name),
        };
        let pool = self.pool.resolve_with(pool_argument)?;
        let session = self.kube.session_for_pool(pool.as_ref()).await?;
        let (pools, proxies) = Box::pin(self.read(&session, pool.as_ref())).await?;
        let records = match name {
            None => Some(Records::of(&pools, &proxies)),
            Some(name) => select(name, &pools, &proxies),
        };
        let Some(records) = records else {
            session.require_namespace().await?;
            let place = match &pool {
                Some(pool) => format!("pool {}/{}", session.namespace, pool.name),
                None if self.all_namespaces => "any namespace".to_owned(),
                None => format!("namespace {}", session.namespace),
            };
            return Err(not_found(
                name.unwrap_or_default(),
                &place,
                &pools,
                &proxies,
            ));
        };
        if records.machines.is_empty() {
            session.require_namespace().await?;
            print_to_stderr(
                "No machine is recorded. External proxies have none, because the operator does not buy them.",
            );
        }
        self.print(&records)
    }

    /// Reads one pool with its members, or else all pools and proxies.
    async fn read(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<(Vec<ProxyPool>, Vec<Proxy>), Error> {
        // The pools come last. A member that goes in between is in its pool's history by then.
        let Some(pool) = pool else {
            let namespace = (!self.all_namespaces).then_some(session.namespace.as_str());
            let all = ListParams::default();
            let proxies = session.list_in(namespace, &all).await?;
            return Ok((session.list_in(namespace, &all).await?, proxies));
        };
        let members = session.list::<Proxy>(&members_of(&pool.name)).await?;
        let pool = session.get::<ProxyPool>(&pool.name).await?;
        let mut members = members.skip_unreadable();
        members.retain(|proxy| is_member(proxy, &pool));
        Ok((vec![pool], members))
    }

    fn print(&self, records: &Records<'_>) -> Result<(), Error> {
        let now = SystemClock::new().now();
        match self.output {
            Format::Table => print(&records.to_text(self.all_namespaces, now)),
            Format::Json => print(&format!("{:#}\n", records.to_json(now))),
            Format::Csv => {
                for dropped in &records.dropped {
                    print_to_stderr(&dropped.describe());
                }
                print(&records.to_csv(now))
            },
        }
    }
}

/// The machines that a name or an address means, or `None` if nothing has it. A name means all
/// pools and proxies that have it.
fn select<'a>(name: &str, pools: &'a [ProxyPool], proxies: &'a [Proxy]) -> Option<Records<'a>> {
    if let Some(address) = parse_address(name) {
        let mut records = Records::of(pools, proxies);
        records.machines.retain(|record| {
            let addresses = [&record.machine.address, &record.machine.exit_ip];
            let mut addresses = addresses.into_iter().flatten();
            addresses.any(|it| it.parse() == Ok(address))
        });
        return (!records.machines.is_empty()).then_some(records);
    }
    let named_pools: Vec<_> = pools.iter().filter(|it| it.name_any() == name).collect();
    let named_proxies: Vec<_> = proxies.iter().filter(|it| it.name_any() == name).collect();
    match (&named_pools[..], &named_proxies[..]) {
        ([], []) => Some(Records::of_gone_member(name, pools)).filter(|it| !it.machines.is_empty()),
        ([], [proxy]) => {
            let pool = pools.iter().find(|pool| is_member(proxy, pool));
            Some(Records::of_proxy(proxy, pool))
        },
        _ => {
            let is_meant = |proxy: &&Proxy| named_pools.iter().any(|pool| is_member(proxy, pool));
            let members = proxies.iter().filter(is_meant);
            let all = members.chain(named_proxies.iter().copied());
            Some(Records::of(named_pools.iter().copied(), all))
        },
    }
}

fn is_member(proxy: &Proxy, pool: &ProxyPool) -> bool {
    let owner = proxy.pool();
    owner.is_some_and(|owner| Some(&owner.uid) == pool.metadata.uid.as_ref())
}

/// Parses an IP address, also with a port or as the URL of a proxy, as logs have it.
fn parse_address(text: &str) -> Option<IpAddr> {
    let authority = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host = authority.rsplit('@').next()?.trim_end_matches('/');
    let with_port = host.parse::<SocketAddr>().map(|it| it.ip());
    let bare = || host.trim_matches(['[', ']']).parse().ok();
    with_port.ok().or_else(bare)
}

/// The error for a name or an address that no history has. It says where that may have been dropped.
fn not_found(name: &str, place: &str, pools: &[ProxyPool], proxies: &[Proxy]) -> Error {
    let (mut message, dropped) = if let Some(address) = parse_address(name) {
        let message = format!("no recorded machine in {place} has had the address {address}.");
        (message, Records::of(pools, proxies).dropped)
    } else {
        let message = format!("no pool, proxy or recorded machine in {place} is named {name:?}.");
        (message, Records::of_gone_member(name, pools).dropped)
    };
    if dropped.is_empty() && !pools.is_empty() {
        let names: Vec<_> = pools.iter().map(ResourceExt::name_any).collect();
        message = format!("{message} The pools are: {}", enumerate(&names));
    }
    message.extend(dropped.iter().map(|it| format!("\n{}", it.describe())));
    Error::Usage(message)
}
