//! `kubectl px lease list`: shows leases with their pool, site and exit. The owner of a pool also sees
//! those that other namespaces have in it.

use std::process::ExitCode;

use clap::builder::NonEmptyStringValueParser;
use crawl_api::lease::{PoolRef, ProxyLease};
use crawl_api::target;
use crawl_api::usage::PoolLease;
use kube::ResourceExt;
use kube::api::ListParams;
use runtime_kit::plural::count;
use serde_json::json;

use super::resource_name;
use crate::error::Error;
use crate::pool_flags::PoolFlags;
use crate::pool_leases;
use crate::session::{KubeFlags, Session};
use crate::table::render_table;
use crate::terminal::{exit_code, print, print_to_stderr};

const COLUMNS: [&str; 10] = [
    "NAMESPACE",
    "NAME",
    "PHASE",
    "POOL",
    "SITE",
    "PROXY",
    "EXIT-IP",
    "EXPIRES",
    "HOLDER",
    "SELECTOR",
];

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| {
    pool.help("Only the leases in this pool, as NAME or NAMESPACE/NAME")
}))]
pub(crate) struct List {
    #[command(flatten)]
    pool: PoolFlags,

    /// Only the leases on this proxy.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    proxy: Option<String>,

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
    /// proxylease.leases.crawl.example.com/NAME, one per line, without the leases of other namespaces.
    Name,
    /// A List of the objects. Its field otherNamespaces has the leases of other namespaces.
    Json,
}

impl List {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.show().await)
    }

    async fn show(&self) -> Result<(), Error> {
        let pool = self.pool.resolve()?;
        let session = self.kube.session().await?;
        let (leases, others) = futures::join!(
            self.read(&session, pool.as_ref()),
            self.read_others(&session, pool.as_ref())
        );
        let others = others?;
        let leases = match leases {
            // The owner of a pool often has no role in the namespace of the kubeconfig.
            Err(error)
                if error.is_forbidden()
                    && others.is_some()
                    && self.leaves_namespace(pool.as_ref(), &session) =>
            {
                Vec::new()
            },
            leases => leases?,
        };
        let is_empty = leases.is_empty() && others.as_ref().is_none_or(Vec::is_empty);
        if is_empty {
            self.explain_absence(&session, pool.as_ref()).await?;
        }
        let owner = owner_of(pool.as_ref(), &session);
        let mut rows: Vec<_> = leases.iter().cloned().map(PoolLease::from).collect();
        // A team that leases only from pools of other namespaces has no tenants to miss.
        let may_lack_some = rows.is_empty() || rows.iter().any(|it| it.pool_namespace == owner);
        if others.is_none() && may_lack_some {
            print_to_stderr(&format!(
                "Only the leases of namespace {} are shown, because you may not list poolusages in {owner}.",
                session.namespace
            ));
        }
        let others = others.unwrap_or_default();
        match self.output {
            None if is_empty => Ok(()),
            None => {
                let with_namespace = self.all_namespaces || !others.is_empty();
                rows.extend(others);
                print(&render(rows, with_namespace))
            },
            // A script would take the name of another namespace's lease for one of its own.
            Some(ListOutput::Name) => {
                if !others.is_empty() {
                    let leases = count(others.len(), "lease");
                    print_to_stderr(&format!("-o name leaves out {leases} of other namespaces."));
                }
                let resource = resource_name();
                let names = leases
                    .iter()
                    .map(|it| format!("{resource}/{}\n", it.name_any()));
                print(&names.collect::<Vec<_>>().concat())
            },
            Some(ListOutput::Json) => {
                let mut list = json!({"apiVersion": "v1", "kind": "List", "items": leases});
                if let Some(fields) = list.as_object_mut().filter(|_| !others.is_empty()) {
                    fields.insert("otherNamespaces".to_owned(), json!(others));
                }
                print(&format!("{list:#}\n"))
            },
        }
    }

    /// Whether the question is about the whole of a pool outside the namespace of the kubeconfig.
    fn leaves_namespace(&self, pool: Option<&PoolRef>, session: &Session) -> bool {
        let names_namespaces = self.all_namespaces || self.kube.has_namespace();
        !names_namespaces && owner_of(pool, session) != session.namespace
    }

    /// Whether `--proxy`, `--site` and `--holder` select a lease.
    fn selects(&self, lease: &PoolLease) -> bool {
        let holder = lease.holder.as_ref().map(|holder| &holder.username);
        let filters = [
            (&self.proxy, lease.proxy.as_ref()),
            (&self.domain, lease.site.as_ref()),
            (&self.holder, holder),
        ];
        (filters.into_iter()).all(|(wanted, value)| wanted.is_none() || wanted.as_ref() == value)
    }

    /// Reads the selected leases of the session's namespace, or of all.
    async fn read(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<Vec<ProxyLease>, Error> {
        let params = ListParams {
            field_selector: self.holder.as_deref().map(holder_selector),
            ..ListParams::default()
        };
        let namespace = (!self.all_namespaces).then_some(session.namespace.as_str());
        let mut leases = session.list_in::<ProxyLease>(namespace, &params).await?;
        if pool.is_some() || self.proxy.is_some() || self.domain.is_some() {
            leases.retain(|lease| {
                let row = PoolLease::from(lease.clone());
                // A lease in a fallback pool is also one of the pool that it names.
                let names = [
                    lease.spec.pool_ref.as_ref().map(|it| &it.name),
                    row.pool.as_ref(),
                ];
                let is_in_pool = pool.is_none_or(|pool| {
                    row.pool_namespace == owner_of(Some(pool), session)
                        && names.contains(&Some(&pool.name))
                });
                is_in_pool && self.selects(&row)
            });
        }
        Ok(leases)
    }

    /// Reads the selected leases of other namespaces. It returns `None` if the user may not.
    async fn read_others(
        &self,
        session: &Session,
        pool: Option<&PoolRef>,
    ) -> Result<Option<Vec<PoolLease>>, Error> {
        let owner = owner_of(pool, session);
        let leaves_namespace = self.leaves_namespace(pool, session);
        // If -n names another namespace than the pool's, the question is what that one has in it.
        if self.all_namespaces || (owner != session.namespace && !leaves_namespace) {
            return Ok(Some(Vec::new()));
        }
        let of_owner = session.in_namespace(owner);
        let mut leases = match pool_leases::of_other_namespaces(&of_owner).await {
            Err(error) if error.is_forbidden() => return Ok(None),
            // The list of the namespace's own leases says if there is no lease API.
            Err(error) if error.is_resource_missing() => Vec::new(),
            leases => leases?,
        };
        if leaves_namespace {
            leases.retain(|lease| lease.namespace != session.namespace);
            let in_owner = self.read(&of_owner, pool).await?;
            leases.extend(in_owner.into_iter().map(PoolLease::from));
        }
        leases.retain(|lease| {
            pool.is_none_or(|pool| lease.pool.as_ref() == Some(&pool.name)) && self.selects(lease)
        });
        Ok(Some(leases))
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

/// The namespace of the pool, or the session's own.
fn owner_of<'a>(pool: Option<&'a PoolRef>, session: &'a Session) -> &'a str {
    let named = pool.and_then(|pool| pool.namespace.as_deref());
    named.unwrap_or(&session.namespace)
}

fn render(leases: Vec<PoolLease>, with_namespace: bool) -> String {
    // The namespace is the first column, and the selector the last.
    let skipped = usize::from(!with_namespace);
    let has_selector = leases.iter().any(|lease| lease.selector.is_some());
    let shown = COLUMNS.len() - usize::from(!has_selector);
    let header: Vec<_> = COLUMNS.into_iter().take(shown).skip(skipped).collect();
    let row = |lease| {
        let cells = cells(lease).into_iter().take(shown).skip(skipped);
        cells
            .map(|cell| cell.unwrap_or_else(|| "<none>".to_owned()))
            .collect()
    };
    render_table(&header, &leases.into_iter().map(row).collect::<Vec<_>>())
}

/// The cells of one row, in the order of [`COLUMNS`].
fn cells(lease: PoolLease) -> [Option<String>; COLUMNS.len()] {
    let pool = lease.pool.map(|pool| {
        if lease.pool_namespace == lease.namespace {
            pool
        } else {
            format!("{}/{pool}", lease.pool_namespace)
        }
    });
    [
        Some(lease.namespace),
        Some(lease.name),
        Some(format!("{:?}", lease.phase)),
        pool,
        lease.site,
        lease.proxy,
        // If the probes have not found out the exit IP, the proxy's own host stands for it.
        lease
            .exit_ip
            .or_else(|| Some(format!("via:{}", lease.proxy_host?))),
        lease.expires_at.map(|time| time.0.to_string()),
        lease.holder.map(|holder| holder.username),
        lease.selector,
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
            let lease: ProxyLease = serde_json::from_value(lease).unwrap();
            let text = render(vec![lease.into()], false);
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
