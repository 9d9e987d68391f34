//! Asks the cluster for the names of proxies, pools, leases and other objects, so that the shell
//! can complete them. If that fails, there are simply no candidates.

use std::time::Duration;

use clap::builder::Str;
use clap::{Arg, CommandFactory, Parser};
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::lease::ProxyLease;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;

use crate::session::{KubeFlags, Session, parse_namespace};

/// The longest time for which the shell waits for names.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The placeholders (clap calls them value names) of the arguments that name objects.
const KINDS: [&str; 5] = ["PROXY", "POOL", "LEASE", "AUTOSCALER", "hpa/NAME"];

/// Lists the objects that an argument can name. Its placeholder, such as `PROXY|POOL`, says which kinds.
/// `words` are all words on the command line, because they may select another cluster or namespace.
pub(crate) async fn list(argument: &Arg, words: &[String]) -> Vec<String> {
    let placeholder = argument
        .get_value_names()
        .unwrap_or_default()
        .first()
        .map(Str::as_str)
        .unwrap_or_default();
    let kinds: Vec<_> = placeholder.split('|').collect();
    let has = |kind| kinds.contains(&kind);
    if !KINDS.into_iter().any(has) {
        return Vec::new();
    }
    let Some(session) = session(words).await else {
        return Vec::new();
    };
    let listing = async {
        let mut names = Vec::new();
        if has("PROXY") {
            names.extend(session.names::<Proxy>().await.unwrap_or_default());
        }
        if has("POOL") {
            let typed = words.last().map(String::as_str).unwrap_or_default();
            names.extend(pool_names(&session, typed).await.unwrap_or_default());
        }
        if has("LEASE") {
            names.extend(session.names::<ProxyLease>().await.unwrap_or_default());
        }
        if has("AUTOSCALER") {
            names.extend(session.names::<AutoScaler>().await.unwrap_or_default());
        }
        if has("hpa/NAME") {
            let hpas = session.names::<HorizontalPodAutoscaler>().await;
            names.extend(
                hpas.unwrap_or_default()
                    .iter()
                    .map(|name| format!("hpa/{name}")),
            );
        }
        names
    };
    let names = tokio::time::timeout(TIMEOUT, listing).await;
    names.unwrap_or_default()
}

/// The pools of the session's namespace, or of the one that the user has typed before a slash.
async fn pool_names(session: &Session, typed: &str) -> Option<Vec<String>> {
    let value = typed.rsplit('=').next().unwrap_or_default();
    let Some((namespace, _)) = value.split_once('/') else {
        return session.pool_names().await;
    };
    let session = session.in_namespace(&parse_namespace(namespace).ok()?);
    let names = session.pool_names().await?.into_iter();
    Some(names.map(|name| format!("{namespace}/{name}")).collect())
}

#[derive(Debug, Parser)]
struct GlobalFlags {
    #[command(flatten)]
    kube: KubeFlags,
}

/// Builds a session from the global flags among `words`, such as `--context` and `-n`. It picks
/// them out itself, because the plugin's own parser refuses an incomplete command line.
async fn session(words: &[String]) -> Option<Session> {
    let global_flags = GlobalFlags::command();
    // clap takes the first word for the name of the program.
    let mut flags = vec![String::new()];
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word.as_str(), None),
        };
        let Some(flag) = super::find_flag(&global_flags, name) else {
            continue;
        };
        flags.push(word.clone());
        if value.is_none() && flag.get_action().takes_values() {
            flags.extend(words.next().cloned());
        }
    }
    let flags = GlobalFlags::try_parse_from(flags).ok()?;
    flags.kube.session().await.ok()
}
