//! `kubectl px cordon`, `uncordon` and `drain`: change the spec of proxies, and wait for a drain. A
//! *cordoned* proxy gets no new leases, but keeps its present ones. A drain also ends those within
//! a deadline, and `uncordon` undoes both.
//!
//! Before it waits, `drain` also warns if it leaves a pool without proxies, or if another Proxy
//! keeps the same machine in use.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use crawl_api::proxy::Proxy;
use crawl_api::text::single_line;
use crawl_api::{conditions, names};
use kube::ResourceExt;
use kube::api::{ListParams, Patch};
use runtime_kit::shell;
use serde_json::{Value, json};

use crate::batches;
use crate::error::Error;
use crate::existing::enumerate;
use crate::selection::{Selection, members_of, qualified_name};
use crate::session::{KubeFlags, Session, patch_params};
use crate::terminal::{exit_code, print, print_to_stderr, print_warning};
use crate::waiting::{self, WaitFlags};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Cordon,
    Drain,
    Uncordon,
}

impl Operation {
    /// The fields that the operation sets in the spec of a Proxy.
    fn spec(self) -> Value {
        match self {
            Self::Cordon => json!({"cordoned": true}),
            Self::Drain => json!({"drain": true}),
            Self::Uncordon => json!({"cordoned": false, "drain": false}),
        }
    }

    /// Whether the spec of the proxy has these fields already.
    fn is_done(self, proxy: &Proxy) -> bool {
        match self {
            Self::Cordon => proxy.spec.cordoned,
            Self::Drain => proxy.spec.drain,
            Self::Uncordon => !proxy.spec.cordoned && !proxy.spec.drain,
        }
    }

    /// The word that is printed after the name of each proxy.
    fn result(self) -> &'static str {
        match self {
            Self::Cordon => "cordoned",
            Self::Drain => "draining",
            Self::Uncordon => "uncordoned",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ProxyOutput {
    /// proxy.crawl.example.com/NAME, one per line.
    Name,
    /// A List of the objects.
    Json,
}

/// Flags of all three commands.
#[derive(Debug, clap::Args)]
pub(crate) struct CordonFlags {
    #[command(flatten)]
    selection: Selection,

    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<ProxyOutput>,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("wait", |wait| wait.help("Wait until no lease is left, and show the progress")))]
pub(crate) struct DrainFlags {
    #[command(flatten)]
    common: CordonFlags,

    #[command(flatten)]
    wait: WaitFlags,
}

pub(crate) async fn run(operation: Operation, flags: CordonFlags) -> ExitCode {
    exit_code(apply(operation, &flags).await.map(drop))
}

pub(crate) async fn run_drain(flags: DrainFlags) -> ExitCode {
    exit_code(drain(&flags).await)
}

async fn drain(flags: &DrainFlags) -> Result<(), Error> {
    let (session, draining) = apply(Operation::Drain, &flags.common).await?;
    Box::pin(warn_of_empty_pools(&session, &draining)).await;
    Box::pin(warn_of_shared_addresses(&session, &draining)).await;
    let timeout_message = |seconds| {
        format!(
            "not drained within {seconds}s (--timeout); draining continues. kubectl px doctor PROXY shows \
             what it waits for"
        )
    };
    let drained = Box::pin(wait_until_drained(&session, &draining));
    flags.wait.run(drained, timeout_message).await
}

/// Warns of each pool in which the drain leaves no proxy to lease. A pool starts no machine for a
/// drained member.
async fn warn_of_empty_pools(session: &Session, draining: &[Proxy]) {
    // Each pool with whether its members are managed, which decides whether `replace` can help.
    let pools = draining
        .iter()
        .filter_map(|proxy| Some((&proxy.pool()?.name, proxy.is_managed())));
    for (pool, is_managed) in pools.collect::<BTreeSet<_>>() {
        // The drain has begun, so the command must not fail for the sake of a warning.
        let Ok(members) = session.list::<Proxy>(&members_of(pool)).await else {
            continue;
        };
        if members
            .readable
            .iter()
            .any(|member| member.accepts_leases().is_ok())
        {
            continue;
        }
        let flag = format!(
            "--pool {}",
            shell::word(&format!("{}/{pool}", session.namespace))
        );
        let replace = format!(" To give it new machines, run kubectl px replace {flag}.");
        print_to_stderr(&format!(
            "Warning: pool {pool} has no proxy left that can be leased, and a drain starts no other.{} To use the drained \
             proxies again, run kubectl px uncordon {flag}.",
            if is_managed { &replace } else { "" }
        ));
    }
}

/// Warns of other Proxies with the address of a drained one. A machine that is in two pools has two
/// Proxies, and stays in use until both are drained. Members of one pool that share an address are
/// different exits behind a vendor's gateway, so they need no warning.
async fn warn_of_shared_addresses(session: &Session, draining: &[Proxy]) {
    let Ok(proxies) = session.list::<Proxy>(&ListParams::default()).await else {
        return;
    };
    let address = |proxy: &Proxy| {
        proxy
            .endpoint()
            .map(|endpoint| (endpoint.host.clone(), endpoint.port))
    };
    let pool = |proxy: &Proxy| proxy.labels().get(names::LABEL_POOL).cloned();
    let drained_addresses: BTreeSet<_> = draining.iter().filter_map(address).collect();
    let drained_pools: BTreeSet<_> = draining.iter().filter_map(pool).collect();
    let mut others = Vec::new();
    for proxy in &proxies.readable {
        let has_drained_address =
            address(proxy).is_some_and(|own| drained_addresses.contains(&own));
        let is_in_drained_pool = pool(proxy).is_some_and(|own| drained_pools.contains(&own));
        if has_drained_address && !is_in_drained_pool && !proxy.spec.drain {
            others.push(proxy.name_any());
        }
    }
    if !others.is_empty() {
        print_warning(&format!(
            "before you stop the machine, also drain the other proxies with the same address and port: {}",
            enumerate(&others)
        ));
    }
}

/// Changes the selected proxies, prints them, and returns them as they are now.
async fn apply(operation: Operation, flags: &CordonFlags) -> Result<(Session, Vec<Proxy>), Error> {
    let (session, selected) = flags.selection.read(&flags.kube).await?;
    let api = session.proxies();
    let params = patch_params();
    let patch = Patch::Merge(json!({"spec": operation.spec()}));
    let change = async |proxy: &Proxy| {
        if operation.is_done(proxy) {
            return Ok((proxy.clone(), true));
        }
        let name = proxy.name_any();
        let request = async || api.patch(&name, &params, &patch).await;
        Ok((session.request("patch", request).await?, false))
    };
    let mut changed = Vec::new();
    let report = |(proxy, was_done): (Proxy, bool)| {
        let name = qualified_name(&proxy);
        match flags.output {
            None => {
                let already = if was_done { "already " } else { "" };
                print(&format!("{name} {already}{}\n", operation.result()))?;
            },
            Some(ProxyOutput::Name) => print(&format!("{name}\n"))?,
            Some(ProxyOutput::Json) => {},
        }
        if operation == Operation::Uncordon && proxy.is_surplus() {
            print_to_stderr(&format!(
                "{name} still gets no leases, because its pool has shrunk. Raise the pool's replicas to use it again."
            ));
        }
        changed.push(proxy);
        Ok(())
    };
    batches::send(&selected, change, report).await?;
    if flags.output == Some(ProxyOutput::Json) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": changed});
        print(&format!("{list:#}\n"))?;
    }
    Ok((session, changed))
}

/// How far the drain of a proxy has come, with the text to print.
#[derive(Debug, PartialEq, Eq)]
enum DrainProgress {
    Done(String),
    Waiting(String),
}

/// Says how far the drain of a proxy has come. `draining` is the proxy when the drain began, and
/// `current` is the object that has its name now, if there is one.
fn drain_progress(draining: &Proxy, current: Option<&Proxy>) -> DrainProgress {
    let same = current.filter(|current| current.metadata.uid == draining.metadata.uid);
    let Some(current) = same else {
        return DrainProgress::Done("deleted".to_owned());
    };
    if !current.spec.drain {
        return DrainProgress::Done("not drained: somebody has uncordoned it".to_owned());
    }
    match current.condition(conditions::DRAINED) {
        // A condition for an older generation does not count, because it may be left from an
        // earlier drain.
        Some(drained) if drained.observed_generation >= draining.metadata.generation => {
            if drained.status == "True" {
                DrainProgress::Done(format!("drained ({})", drained.reason))
            } else {
                DrainProgress::Waiting(format!("{}: {}", drained.reason, drained.message))
            }
        },
        Some(_) | None => DrainProgress::Waiting("waiting for proxy-operator".to_owned()),
    }
}

/// Prints the progress of each proxy to standard error whenever it changes.
async fn wait_until_drained(session: &Session, draining: &[Proxy]) -> Result<(), Error> {
    let mut last_printed: BTreeMap<String, String> = BTreeMap::new();
    let mut waiting: Vec<_> = draining.iter().collect();
    while !waiting.is_empty() {
        let params = ListParams::default();
        let list = session.list::<Proxy>(&params).await?;
        let by_name: BTreeMap<_, _> = list
            .readable
            .iter()
            .map(|proxy| (proxy.name_any(), proxy))
            .collect();
        let mut still_waiting = Vec::new();
        for proxy in waiting {
            let name = proxy.name_any();
            let unreadable = list
                .unreadable
                .iter()
                .find(|found| found.identity.uid == proxy.metadata.uid);
            let progress = match unreadable {
                Some(found) => DrainProgress::Waiting(format!("cannot be read: {}", found.problem)),
                None => drain_progress(proxy, by_name.get(&name).copied()),
            };
            let text = match progress {
                DrainProgress::Done(text) => text,
                DrainProgress::Waiting(text) => {
                    still_waiting.push(proxy);
                    text
                },
            };
            if last_printed.get(&name) != Some(&text) {
                print_to_stderr(&format!("{} {}", qualified_name(proxy), single_line(&text)));
                last_printed.insert(name, text);
            }
        }
        waiting = still_waiting;
        if !waiting.is_empty() {
            tokio::time::sleep(waiting::POLL).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};
    use crawl_api::conditions::ConditionUpdate;
    use crawl_api::proxy::{ProxySpec, ProxyStatus};
    use k8s_openapi::jiff::Timestamp;

    use super::*;

    /// A draining proxy. `drained` has the status and the observed generation of its condition
    /// Drained.
    fn proxy(generation: i64, drained: Option<(bool, i64)>) -> Proxy {
        let mut proxy = Proxy::new("eu-1", ProxySpec::managed("local"));
        proxy.metadata.uid = Some("u".into());
        proxy.metadata.generation = Some(generation);
        proxy.spec.drain = true;
        let mut status = ProxyStatus::default();
        if let Some((drained, observed)) = drained {
            let reason = conditions::REASON_NO_LEASES;
            let update = ConditionUpdate::new(conditions::DRAINED, drained, reason, "2 leases");
            let at = Timestamp::UNIX_EPOCH;
            conditions::set(&mut status.conditions, update, Some(observed), at);
        }
        proxy.status = Some(status);
        proxy
    }

    #[test]
    fn a_drain_is_done_when_the_condition_says_so_for_this_generation() {
        let draining = proxy(4, None);
        let state = |drained| drain_progress(&draining, Some(&proxy(4, drained)));
        assert_eq!(
            state(None),
            DrainProgress::Waiting("waiting for proxy-operator".into())
        );
        assert_eq!(
            state(Some((true, 3))),
            DrainProgress::Waiting("waiting for proxy-operator".into())
        );
        assert_eq!(
            state(Some((false, 4))),
            DrainProgress::Waiting("NoLeases: 2 leases".into())
        );
        assert_eq!(
            state(Some((true, 4))),
            DrainProgress::Done("drained (NoLeases)".into())
        );
        assert_eq!(
            drain_progress(&draining, None),
            DrainProgress::Done("deleted".into())
        );
    }

    #[tokio::test]
    async fn a_drain_succeeds_although_the_pool_cannot_be_listed_for_the_warning() {
        runtime_kit::tls::install_default_provider();
        let mut member = json!(proxy(1, None));
        member["metadata"]["ownerReferences"] = json!([
            {"apiVersion": member["apiVersion"], "kind": "ProxyPool", "name": "eu", "uid": "p", "controller": true}
        ]);
        let path = "/apis/crawl.example.com/v1alpha1/namespaces/default/proxies/eu-1";
        let api = axum::Router::new()
            .route(path, axum::routing::any(axum::Json(member)))
            .fallback(http::StatusCode::INTERNAL_SERVER_ERROR);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        let kubeconfig = json!({
            "current-context": "fake",
            "clusters": [{"name": "fake", "cluster": {"server": server}}],
            "contexts": [{"name": "fake", "context": {"cluster": "fake"}}],
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        let command = DrainFlags::augment_args(clap::Command::new("drain"));
        let args = [
            "drain",
            "eu-1",
            "--kubeconfig",
            file.path().to_str().unwrap(),
        ];
        let flags = DrainFlags::from_arg_matches(&command.get_matches_from(args)).unwrap();
        tokio::select! {
            result = Box::pin(drain(&flags)) => result.unwrap(),
            result = axum::serve(listener, api) => panic!("{result:?}"),
        }
    }

    #[test]
    fn uncordon_ends_cordon_and_drain() {
        assert_eq!(
            Operation::Uncordon.spec(),
            json!({"cordoned": false, "drain": false})
        );
        assert!(!Operation::Uncordon.is_done(&proxy(1, None)));
        assert!(Operation::Drain.is_done(&proxy(1, None)));
        assert!(!Operation::Cordon.is_done(&proxy(1, None)));
    }
}
