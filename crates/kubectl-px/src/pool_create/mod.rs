//! `kubectl px pool create`: turns a file with a list of proxies into a Secret, a pool, and the permissions that they need.
//!
//! It checks the list and the flags, tries every write in a dry run, writes the objects, and waits
//! for the probes. `--dry-run=client` ends after the first step, and `--dry-run=server` after the
//! second.

pub(crate) mod gateway;
mod input;
mod objects;
mod permissions;
mod probes;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::ValueHint;
use crawl_api::endpoint::Scheme;
use crawl_api::names::LABEL_PROXY_LIST;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Exit, Proxy};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use proxy_list::ListedEndpoint;
use serde_json::json;

use self::input::ListFile;
use self::objects::{Change, Object};
use self::permissions::Bindings;
use crate::duration::parse_timeout;
use crate::error::Error;
use crate::finding::Scope;
use crate::lease::flags::{SchemeFlag, scheme};
use crate::operator_namespace::OperatorNamespace;
use crate::probe_cost::ProbeCost;
use crate::secret_bindings::SERVERS;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print, print_to_stderr};

/// The `maxLeases` of the members of a new pool. A crawl of many hosts needs a slot for each host
/// that it is fetching. `maxLeasesPerTarget` still protects each site.
const SLOTS_PER_PROXY: u32 = 20;

const EXAMPLES: &str = "\
Examples:
  # Create a pool, or give it a changed list
  kubectl px pool create vendor --from-file proxies.txt --price-per-gb 0.60

  # The list has one line, which is a vendor's gateway
  kubectl px pool create vendor --from-file proxies.txt --gateway rotating

  # See how each line is read
  kubectl px pool create vendor --from-file proxies.txt --dry-run=client

  # Print manifests without passwords, for GitOps
  kubectl px pool create vendor --from-file proxies.txt --dry-run=client -o yaml";

/// Create a pool from a list of proxies, and show how many of them work.
///
/// This stores the list in a Secret, and lets both servers read all Secrets of the namespace. Repeat the command to change
/// the list; a setting that you then leave out keeps its value. The exit status is 1 if no proxy works.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CreatePool {
    /// Name of the pool and of its Secret.
    #[arg(value_parser = input::parse_name)]
    name: String,

    /// The list, as your vendor has exported it.
    #[arg(long, value_name = "FILE")]
    from_file: PathBuf,

    /// Each line is a gateway with many exits: `rotating`, or a template for the user name or the password, such as
    /// `{{username}}-session-{{session}}` or `{{password}}_session-{{session}}`. With `none`, each line is one exit.
    #[arg(long, value_name = "KIND", allow_hyphen_values = true)]
    gateway: Option<String>,

    /// What a gigabyte of traffic costs, for example 4.00. A new pool with a price probes its healthy proxies rarely.
    #[arg(long, value_name = "PRICE", allow_negative_numbers = true, value_parser = input::parse_price)]
    price_per_gb: Option<String>,

    /// URL that the operator requests through each proxy, to see whether it works.
    #[arg(long, value_name = "URL", value_hint = ValueHint::Url, value_parser = input::parse_probe_url)]
    probe_url: Option<String>,

    /// Scheme of the proxies for which the list names none. A new pool has http.
    #[arg(long, value_enum, value_name = "SCHEME")]
    default_scheme: Option<SchemeFlag>,

    /// How long to wait for the probes. With 0, the command does not wait.
    #[arg(long, value_name = "DURATION", default_value = "2m", allow_hyphen_values = true, value_parser = parse_timeout)]
    timeout: u32,

    /// Change nothing, and show how the list is read, with each password's length in place of the password.
    #[arg(long, value_enum, value_name = "MODE")]
    dry_run: Option<DryRun>,

    /// Print the manifests of a dry run, except for the Secret.
    #[arg(short, long, value_name = "FORMAT", value_parser = ["yaml"], requires = "dry_run")]
    output: Option<String>,

    /// Print the Secret too. It has your passwords.
    #[arg(long, requires = "output")]
    with_secret: bool,

    #[command(flatten)]
    operator_namespace: OperatorNamespace,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum DryRun {
    /// Check the list and the flags. This needs no cluster.
    Client,
    /// Also check your permissions, and the objects that exist.
    Server,
}

impl CreatePool {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(Box::pin(self.create()).await)
    }

    async fn create(&self) -> Result<(), Error> {
        let default_scheme = self.default_scheme.map_or(Scheme::Http, scheme);
        let file = input::read_list(&self.from_file, default_scheme)?;
        let listed = &file.listed;
        let exit = self
            .gateway
            .as_deref()
            .map(|text| gateway::parse(text, listed))
            .transpose()?;
        let mut secret = self.secret(file.content.clone());
        if self.dry_run == Some(DryRun::Client) {
            let pool = self.pool(exit.as_ref(), None);
            self.print_advice(&pool.parse()?, listed, &[]);
            let home = self.operator_namespace.without_cluster();
            return self.print_dry_run(secret, pool, &file, home).await;
        }
        let session = self.kube.session().await?;
        session.require_namespace().await?;
        // Every write is tried before the first one is made, so that a refusal leaves nothing half done.
        // `prepare` also remembers whether an object exists, which makes its later write a patch.
        Box::pin(secret.prepare(&session)).await?;
        let existing = Box::pin(session.find::<ProxyPool>(&self.name)).await?;
        let mut pool = self.pool(exit.as_ref(), existing.as_ref());
        let planned = Box::pin(pool.prepare(&session))
            .await?
            .try_parse::<ProxyPool>()
            .map_err(|error| Error::Output(std::io::Error::other(error)))?;
        let home = self.operator_namespace.find(&session).await;
        let bindings = Box::pin(permissions::check(&session, &home)).await?;
        if self.dry_run == Some(DryRun::Server) {
            self.print_advice(&planned, listed, &[]);
            return self.print_dry_run(secret, pool, &file, &home).await;
        }

        // The pool comes last, so that the operator can read its list as soon as it sees the pool.
        let objects: Vec<_> = bindings.missing().iter().chain([&secret, &pool]).collect();
        let changes = write_all(&session, &objects).await?;
        if matches!(bindings, Bindings::Checked { .. }) {
            print(&format!(
                "Both servers can now read all Secrets of namespace {}, and the operator can also write them.\n",
                session.namespace
            ))?;
        }
        if let Some(before) = &existing {
            advise_if_now_gateway(before, &planned);
        }

        if self.timeout == 0 {
            self.print_advice(&planned, listed, &[]);
            return Ok(());
        }
        let is_reconfigured = changes.contains(&Change::Configured);
        self.report_probes(&session, &planned, listed, is_reconfigured)
            .await
    }

    /// Waits for the probes, and prints their results and the advice. `is_reconfigured` says that
    /// the command has changed an object that already existed.
    async fn report_probes(
        &self,
        session: &Session,
        pool: &ProxyPool,
        listed: &[ListedEndpoint],
        is_reconfigured: bool,
    ) -> Result<(), Error> {
        let timeout = Duration::from_secs(self.timeout.into());
        let wait = probes::wait(session, &self.name, listed, is_reconfigured, timeout);
        let members = Box::pin(wait).await?;
        let report = probes::report(session, &self.name, listed.len(), &members, is_reconfigured);
        // The advice is printed even if no proxy works.
        let result = Box::pin(report).await;
        self.print_advice(pool, listed, &members);
        result
    }

    /// Says what the probes cost, and whether the list looks like a gateway. `members` is empty if
    /// the command has not waited for them.
    fn print_advice(&self, pool: &ProxyPool, listed: &[ListedEndpoint], members: &[Proxy]) {
        ProbeCost::new(pool, members, listed.len()).print();
        if self.gateway.is_none()
            && pool.spec.template.spec.exit.is_static()
            && let Some(advice) = gateway::advise(listed)
        {
            print_to_stderr(&advice);
        }
    }

    fn secret(&self, file: Vec<u8>) -> Object {
        let mut secret = json!({
            "metadata": {"name": self.name, "labels": {LABEL_PROXY_LIST: "true"}},
            "data": {"proxies": ByteString(file)},
        });
        if let Some(flag) = self.default_scheme {
            secret["stringData"]["default-scheme"] = json!(scheme(flag));
        }
        Object::new::<Secret>(secret)
    }

    /// Builds the manifest of the pool. For an `existing` pool it is a merge patch, so what it
    /// leaves out keeps its value.
    fn pool(&self, exit: Option<&Exit>, existing: Option<&ProxyPool>) -> Object {
        let mut spec = json!({
            "external": {"listFrom": {"secretRef": {"name": self.name, "key": "proxies"}}},
            "template": {"spec": {"mode": "External"}},
        });
        // A printed manifest may be applied to an existing pool, which has to keep its slots.
        let is_new = existing.is_none() && self.dry_run != Some(DryRun::Client);
        if is_new {
            spec["template"]["spec"]["maxLeases"] = json!(SLOTS_PER_PROXY);
        }
        if let Some(price) = &self.price_per_gb {
            spec["pricePerGB"] = json!(price);
        }
        if let Some(exit) = exit {
            let before = existing.map(|pool| &pool.spec.template.spec.exit);
            gateway::apply(exit, &mut spec["template"]["spec"], before);
        }
        if let Some(url) = &self.probe_url {
            spec["template"]["spec"]["healthCheck"]["probeUrl"] = json!(url);
        }
        Object::new::<ProxyPool>(json!({"metadata": {"name": self.name}, "spec": spec}))
    }

    /// Shows the list and says that the objects are valid. With `-o yaml`, standard output has only
    /// their manifests.
    async fn print_dry_run(
        &self,
        secret: Object,
        pool: Object,
        file: &ListFile,
        home: &str,
    ) -> Result<(), Error> {
        let list = file.describe();
        if self.output.is_none() {
            return print(&format!(
                "{list}\n{secret} and {pool} are valid (dry run)\n"
            ));
        }
        print_to_stderr(&list);
        let namespace = self.kube.read_namespace().await?;
        let mut objects = Vec::from(SERVERS.map(|server| permissions::binding(server, home)));
        if self.with_secret {
            objects.push(secret);
        }
        objects.push(pool);
        for object in objects {
            print(&format!("---\n{}", object.into_yaml(namespace.as_deref())?))?;
        }
        print_to_stderr(&format!(
            "These bindings let both servers read all Secrets of the namespace, and the operator write them. \
             If the servers do not run in namespace {home}, set --operator-namespace."
        ));
        if !self.with_secret {
            let further_key = if self.default_scheme.is_some() {
                ", the scheme in its key default-scheme,"
            } else {
                ""
            };
            print_to_stderr(&format!(
                "The pool also needs the Secret {}, with the list in its key proxies{further_key} and the label \
                 {LABEL_PROXY_LIST}=true. Add --with-secret to print it.",
                self.name
            ));
        }
        Ok(())
    }
}

/// Writes the objects in this order. It prints and returns what has happened to each.
async fn write_all(session: &Session, objects: &[&Object]) -> Result<Vec<Change>, Error> {
    let mut changes = Vec::new();
    for object in objects {
        let written = Box::pin(object.write(session)).await?;
        let change = object.change_to(&written);
        print(&format!("{object} {}\n", change.as_str()))?;
        changes.push(change);
    }
    Ok(changes)
}

/// Tells the user how to end old cooldowns if the command has turned a pool into a gateway.
fn advise_if_now_gateway(before: &ProxyPool, after: &ProxyPool) {
    let is_gateway = |pool: &ProxyPool| !pool.spec.template.spec.exit.is_static();
    if is_gateway(after) && !is_gateway(before) {
        print_to_stderr(&format!(
            "If a site has banned this gateway while it counted as one exit, end that cooldown: {}",
            Scope::of_pool(after).forgive_command(None)
        ));
    }
}
