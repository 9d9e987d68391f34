//! `kubectl px replace`: adds a request to `spec.replaceRequests` of pools. The operator then
//! replaces their members in a rolling update, which [`progress`] follows for `--wait`.
//!
//! Each such request has a unique *token*. It applies to the selected members that are older than
//! it. The members that the pool creates afterwards are its *successors*, and the request
//! *precedes* them.

mod progress;

use std::collections::BTreeMap;
use std::process::ExitCode;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{DeletionPolicy, Proxy};
use crawl_api::replace_request::{MAX_NAMES, ReplaceRequest};
use crawl_api::text::single_line;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use self::progress::wait_until_replaced;
use crate::doctor::surge_warning;
use crate::error::Error;
use crate::selection::{Selection, members_of, qualified_name};
use crate::session::{KubeFlags, Session, patch_params};
use crate::terminal::{exit_code, print, print_to_stderr};
use crate::waiting::WaitFlags;

/// The start of the tokens that this command makes. It removes only such requests from a pool, once
/// they are done.
const TOKEN_PREFIX: &str = "kubectl-px-";

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum DryRun {
    None,
    /// Only show the proxies.
    Client,
    /// Also let the server check the request.
    Server,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("wait", |wait| wait.help("Wait until the old machines are gone and the new ones are ready, and show the progress")))]
pub(crate) struct Replace {
    #[command(flatten)]
    selection: Selection,

    /// Show which proxies would be replaced, and change nothing.
    #[arg(long, value_enum, value_name = "MODE", default_value = "none", default_missing_value = "server", num_args = 0..=1, require_equals = true)]
    dry_run: DryRun,

    #[command(flatten)]
    wait: WaitFlags,

    #[command(flatten)]
    kube: KubeFlags,
}

/// A request for one pool, and the members that it applied to when it was made.
struct Replacement {
    pool: String,
    request: ReplaceRequest,
    members: Vec<Proxy>,
}

impl Replacement {
    /// Takes over an unfinished request of this command for the same selection, and returns whether
    /// there is one. A new request would also replace the successors of the old one. `is_group`
    /// says that the user has selected by flags and not by names, so the selection may include
    /// those successors by now.
    fn try_resume(&mut self, requests: &[ReplaceRequest], is_group: bool) -> bool {
        let Some(earlier) = requests
            .iter()
            .find(|earlier| self.can_resume(earlier, is_group))
        else {
            return false;
        };
        self.request.clone_from(earlier);
        self.members.retain(|member| earlier.applies_to(member));
        true
    }

    /// Whether an `earlier` request is unfinished, and asks for the same as this one.
    fn can_resume(&self, earlier: &ReplaceRequest, is_group: bool) -> bool {
        let is_ours = earlier.token.starts_with(TOKEN_PREFIX);
        let has_same_selection = earlier.provider == self.request.provider
            && earlier.zone == self.request.zone
            && earlier.proxies.is_empty() == self.request.proxies.is_empty();
        if !is_ours || !has_same_selection {
            return false;
        }
        let is_unfinished = self.members.iter().any(|member| earlier.applies_to(member));
        let is_covered =
            |member: &Proxy| earlier.applies_to(member) || (is_group && earlier.precedes(member));
        is_unfinished && self.members.iter().all(is_covered)
    }
}

impl Replace {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(Box::pin(self.replace()).await)
    }

    async fn replace(&self) -> Result<(), Error> {
        let (session, selected) = self.selection.read(&self.kube).await?;
        let mut replacements = self.plan(selected)?;
        for replacement in &mut replacements {
            let pool: ProxyPool = Box::pin(session.get(&replacement.pool)).await?;
            let is_resumed =
                replacement.try_resume(&pool.spec.replace_requests, self.selection.is_group());
            if is_resumed {
                print_to_stderr(&format!(
                    "Pool {} continues with the unfinished request {}, so the machines that it has replaced stay.",
                    replacement.pool,
                    single_line(&replacement.request.token)
                ));
            } else if self.dry_run != DryRun::Client {
                Box::pin(submit(&session, &pool, replacement, self.dry_run)).await?;
            }
            warn_about_pool(&pool, replacement);
            self.print_members(&replacement.members)?;
        }
        if self.dry_run != DryRun::None {
            return Ok(());
        }
        let timeout_message = |seconds| {
            format!(
                "not replaced within {seconds}s (--timeout); the pool continues. kubectl px doctor --pool POOL shows what it \
                 waits for"
            )
        };
        let replaced = Box::pin(wait_until_replaced(&session, &replacements));
        self.wait.run(replaced, timeout_message).await
    }

    /// Prints the members that will be replaced, and warns of each whose machine will keep running.
    fn print_members(&self, members: &[Proxy]) -> Result<(), Error> {
        let note = match self.dry_run {
            DryRun::None => "will be replaced",
            DryRun::Client | DryRun::Server => "would be replaced (dry run)",
        };
        for member in members {
            let name = qualified_name(member);
            print(&format!("{name} {note}\n"))?;
            if member.spec.deletion_policy == DeletionPolicy::Abandon {
                print_to_stderr(&format!(
                    "Warning: {name} has the deletionPolicy Abandon, so its machine keeps running until you delete it."
                ));
            }
        }
        Ok(())
    }

    /// Builds a request for each pool. A selection by flags, such as a zone, may include proxies
    /// that cannot be replaced, and those are skipped.
    fn plan(&self, selected: Vec<Proxy>) -> Result<Vec<Replacement>, Error> {
        let mut pools: BTreeMap<String, Vec<Proxy>> = BTreeMap::new();
        let mut problems = Vec::new();
        for proxy in selected {
            match pool_to_replace(&proxy) {
                Ok(pool) => pools.entry(pool).or_default().push(proxy),
                Err(problem) => problems.push(single_line(&problem)),
            }
        }
        problems.sort();
        problems.dedup();
        // A proxy that the user has named is never skipped, and something must be left to replace.
        if !problems.is_empty() && (pools.is_empty() || !self.selection.is_group()) {
            return Err(Error::Usage(problems.join("; ")));
        }
        for problem in problems {
            print_to_stderr(&format!("Skipped: {problem}"));
        }
        let token = format!("{TOKEN_PREFIX}{}", SystemClock::new().now());
        let build = |(pool, members): (String, Vec<Proxy>)| {
            let mut request = ReplaceRequest {
                token: token.clone(),
                ..ReplaceRequest::default()
            };
            // A request can select by zone and provider, and selects all members if it has neither.
            // It knows no labels or machine types, so any other selection becomes a list of names.
            if self.selection.is_by_place() {
                request.zone.clone_from(&self.selection.zone);
                request.provider.clone_from(&self.selection.provider);
            } else if members.len() <= MAX_NAMES {
                request.proxies = members.iter().map(Proxy::name_any).collect();
            } else {
                return Err(Error::Usage(format!(
                    "a request can name {MAX_NAMES} members, and you have selected {} of pool {pool}: select them with \
                     --pool, --zone and --provider alone",
                    members.len()
                )));
            }
            Ok(Replacement {
                pool,
                request,
                members,
            })
        };
        pools.into_iter().map(build).collect()
    }
}

/// Warns of the settings with which the pool may not replace its members as the user expects.
fn warn_about_pool(pool: &ProxyPool, replacement: &Replacement) {
    if let Some(warning) = surge_warning(pool) {
        print_to_stderr(&format!("Warning: {warning}."));
    }
    if selects_open_placement(&replacement.request, pool) {
        print_to_stderr(&format!(
            "Pool {} still has this placement, so new machines may start there again. To leave it, first remove it \
             from spec.placements.",
            replacement.pool
        ));
    }
}

/// Whether a request names a zone or a provider in which its pool may still start machines.
fn selects_open_placement(request: &ReplaceRequest, pool: &ProxyPool) -> bool {
    let ReplaceRequest { zone, provider, .. } = request;
    if zone.is_none() && provider.is_none() {
        return false;
    }
    pool.spec
        .placements
        .iter()
        .filter(|placement| !placement.paused)
        .any(|placement| {
            let is_in_zone = zone.is_none() || placement.zone == *zone;
            let is_at_provider = provider.is_none() || placement.provider == *provider;
            is_in_zone && is_at_provider
        })
}

/// Returns the pool that can replace a proxy, or why there is none.
fn pool_to_replace(proxy: &Proxy) -> Result<String, String> {
    let name = proxy.name_any();
    let pool = proxy.pool().map(|pool| pool.name.clone());
    match (pool, proxy.is_managed()) {
        (Some(_), true) if is_kept_by_pause(proxy) => Err(format!(
            "proxy {name} is paused, so its machine cannot be deleted: unset its spec.paused to replace it"
        )),
        (Some(pool), true) => Ok(pool),
        (Some(pool), false) => Err(format!(
            "pool {pool} has no machines to replace, because somebody else runs its proxies: get new addresses from your \
             vendor, and change the pool's list or endpoint"
        )),
        (None, true) => Err(format!(
            "proxy {name} belongs to no pool that could replace it: create another Proxy, and then delete this one"
        )),
        (None, false) => Err(format!(
            "proxy {name} has no machine to replace, because somebody else runs it: change its spec.endpoint"
        )),
    }
}

/// Whether requests leave this member alone, because it is paused. One that is already being
/// deleted still counts as part of the rolling update.
fn is_kept_by_pause(member: &Proxy) -> bool {
    member.spec.paused && member.metadata.deletion_timestamp.is_none()
}

/// Adds the request to its pool, and removes the earlier ones of this command that are done.
async fn submit(
    session: &Session,
    pool: &ProxyPool,
    replacement: &Replacement,
    dry_run: DryRun,
) -> Result<(), Error> {
    let name = &replacement.pool;
    let request = &replacement.request;
    let api = session.api::<ProxyPool>();
    let params = PatchParams {
        dry_run: dry_run == DryRun::Server,
        ..patch_params()
    };
    let is_own = |earlier: &ReplaceRequest| earlier.token.starts_with(TOKEN_PREFIX);
    let has_earlier = pool.spec.replace_requests.iter().any(is_own);
    loop {
        // Listing a large pool takes seconds, and only earlier requests need it.
        let mut members = None;
        if has_earlier {
            members = Some(session.list::<Proxy>(&members_of(name)).await?.readable);
        }
        let pool: ProxyPool = session.get(name).await?;
        let mut requests = pool.spec.replace_requests;
        if let Some(members) = members {
            let is_unfinished = |earlier: &ReplaceRequest| {
                members
                    .iter()
                    .any(|member| earlier.applies_to(member) && !is_kept_by_pause(member))
            };
            requests.retain(|earlier| !is_own(earlier) || is_unfinished(earlier));
        }
        requests.push(request.clone());
        // The patch replaces the whole list, so it must fail if somebody else has changed the pool meanwhile.
        let patch = Patch::Merge(json!({
            "metadata": {"resourceVersion": pool.metadata.resource_version},
            "spec": {"replaceRequests": requests},
        }));
        let patched = session.request("patch", async || api.patch(name, &params, &patch).await);
        match patched.await {
            Err(Error::Request(kube::Error::Api(status))) if status.is_conflict() => {},
            result => return result.map(drop),
        }
    }
}

#[cfg(test)]
#[path = "replace_tests.rs"]
mod tests;
