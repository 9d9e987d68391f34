//! `kubectl px lease list`: shows leases with their pool, site and exit.

use std::process::ExitCode;

use clap::builder::NonEmptyStringValueParser;
use crawl_api::lease::{PoolRef, ProxyLease};
use crawl_api::target;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use runtime_kit::decode::RawObject;
use serde_json::json;

use super::{PLURAL, resource_name};
use crate::error::Error;
use crate::listing::Listing;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session};
use crate::table::render_table;
use crate::terminal::{exit_code, print, print_to_stderr};

const COLUMNS: [&str; 9] = [
    "NAMESPACE",
    "NAME",
    "PHASE",
    "POOL",
    "SITE",
    "PROXY",
    "EXIT-IP",
    "EXPIRES",
    "HOLDER",
];

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| {
    pool.help("Only the leases that ask for this pool, as NAME or NAMESPACE/NAME")
}))]
pub(crate) struct List {
    #[command(flatten)]
    pool: PoolFlags,

    /// Only the leases for this site, as a host name or URL.
    #[arg(long = "site", value_name = "HOST", value_parser = target::registrable)]
    domain: Option<String>,

    /// Only the leases of this user, such as jane or system:serviceaccount:NAMESPACE:NAME.
    #[arg(long, value_name = "USER", value_parser = NonEmptyStringValueParser::new())]
    holder: Option<String>,

    /// Show the leases of all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,

    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<ListOutput>,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ListOutput {
    /// proxylease.leases.crawl.example.com/NAME, one per line.
    Name,
    /// A List of the objects.
    Json,
}

impl List {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.show().await)
    }

    async fn show(&self) -> Result<(), Error> {
        let pool = self.pool.resolve()?;
        let session = self.kube.session().await?;
        let leases = self.read(&session, pool.as_ref()).await?;
        if leases.is_empty() {
            self.explain_absence(&session, pool.as_ref()).await?;
        }
        match self.output {
            None if leases.is_empty() => Ok(()),
            None => print(&render(&leases, self.all_namespaces)),
            Some(ListOutput::Name) => leases.iter().try_for_each(|lease| {
                print(&format!("{}/{}\n", resource_name(), lease.name_any()))
            }),
            Some(ListOutput::Json) => {
                let list = json!({"apiVersion": "v1", "kind": "List", "items": leases});
                print(&format!("{list:#}\n"))
            },
        }
    }

    async fn read(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<Vec<ProxyLease>, Error> {
        let api: Api<RawObject<ProxyLease>> = if self.all_namespaces {
            Api::all(session.client.clone())
        } else {
            session.api()
        };
        let params = ListParams {
            field_selector: self.holder.as_deref().map(holder_selector),
            ..ListParams::default()
        };
        let list = session.request_for(PLURAL, "list", async || api.list(&params).await);
        let mut leases = Listing::of(list.await?).skip_unreadable();
        if let Some(pool) = pool {
            let wanted = full_name(pool, &session.namespace);
            leases.retain(|lease| {
                let namespace = lease.namespace().unwrap_or_default();
                let pool_ref = lease.spec.pool_ref.as_ref();
                pool_ref.is_some_and(|pool| full_name(pool, &namespace) == wanted)
            });
        }
        if self.domain.is_some() {
            leases.retain(|lease| domain_of(lease) == self.domain);
        }
        Ok(leases)
    }

    /// Says that there are no leases, or fails if the reason is a mistyped pool or namespace.
    async fn explain_absence(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<(), Error> {
        if let Some(pool) = pool {
            session.require_pool(pool).await?;
        }
        if self.all_namespaces {
            print_to_stderr("No proxyleases found.");
        } else {
            session.require_namespace().await?;
            let namespace = &session.namespace;
            print_to_stderr(&format!("No proxyleases found in {namespace} namespace."));
            if pool.is_some() {
                print_to_stderr(
                    "Other namespaces may have leases in this pool. Add -A to see them.",
                );
            }
        }
        Ok(())
    }
}

/// The field selector for the leases of a user. Its name may have the separators of a selector, as
/// in `CN=jane,O=shop`.
fn holder_selector(username: &str) -> String {
    let escaped = username
        .replace('\\', r"\\")
        .replace(',', r"\,")
        .replace('=', r"\=");
    format!("status.holder.username={escaped}")
}

fn full_name(pool: &PoolRef, default_namespace: &str) -> String {
    let namespace = pool.namespace.as_deref().unwrap_or(default_namespace);
    format!("{namespace}/{}", pool.name)
}

fn domain_of(lease: &ProxyLease) -> Option<String> {
    target::registrable(lease.spec.target.as_deref()?).ok()
}

fn render(leases: &[ProxyLease], with_namespace: bool) -> String {
    // The namespace is the first column.
    let skipped_columns = usize::from(!with_namespace);
    let header: Vec<_> = COLUMNS.into_iter().skip(skipped_columns).collect();
    let row = |lease| {
        cells(lease)
            .into_iter()
            .skip(skipped_columns)
            .map(|cell| cell.unwrap_or_else(|| "<none>".to_owned()))
            .collect()
    };
    render_table(&header, &leases.iter().map(row).collect::<Vec<_>>())
}

/// The cells of one row, in the order of [`COLUMNS`].
fn cells(lease: &ProxyLease) -> [Option<String>; COLUMNS.len()] {
    let status = lease.status.clone().unwrap_or_default();
    let pool = lease.spec.pool_ref.as_ref();
    [
        lease.namespace(),
        Some(lease.name_any()),
        Some(format!("{:?}", status.phase)),
        pool.map(|pool| match &pool.namespace {
            Some(namespace) if pool.namespace != lease.namespace() => full_name(pool, namespace),
            Some(_) | None => pool.name.clone(),
        }),
        domain_of(lease),
        status.proxy.map(|proxy| proxy.name),
        // If the probes have not found out the exit IP, the proxy's own host stands for it.
        status
            .exit_ip
            .or_else(|| Some(format!("via:{}", status.endpoint?.host))),
        status.expires_at.map(|time| time.0.to_string()),
        status.holder.map(|holder| holder.username),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_exit_is_named_by_the_host_of_its_proxy() {
        let endpoint = json!({"scheme": "http", "host": "gate.example", "port": 8000});
        for (exit, cell) in [
            (None, " via:gate.example "),
            (Some("192.0.2.1"), " 192.0.2.1 "),
        ] {
            let status = json!({"phase": "Bound", "endpoint": endpoint, "exitIP": exit});
            let lease = json!({"metadata": {"name": "a"}, "spec": {}, "status": status});
            let text = render(&[serde_json::from_value(lease).unwrap()], false);
            assert!(text.contains(cell), "{text}");
        }
    }

    /// The escapes are those of `EscapeValue` in `k8s.io/apimachinery/pkg/fields`.
    #[test]
    fn the_name_of_a_holder_stays_one_value_of_the_selector() {
        assert_eq!(
            holder_selector(r"CN=shop\jane,O=a"),
            r"status.holder.username=CN\=shop\\jane\,O\=a"
        );
    }
}
