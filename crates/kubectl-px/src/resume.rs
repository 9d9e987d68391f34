//! `kubectl px resume`: lets the operator continue after it has stopped creating or replacing
//! instances, for example because many have disappeared. The command sets an annotation with the
//! present time, and says what that will do. It sets it even if nothing is paused, because a pool
//! then also forgets which placements have refused it, which its status does not show.

use std::process::ExitCode;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::{conditions as c, names};
use kube::api::{ListParams, Patch};
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session, patch_params};
use crate::terminal::{exit_code, print, print_to_stderr, print_warning};

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Pool to resume, as NAME or NAMESPACE/NAME")))]
pub(crate) struct Resume {
    /// Pools to resume, instead of --pool.
    #[arg(value_name = "POOL", required_unless_present_any = ["pool", "proxy"])]
    pools: Vec<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Name of a proxy that belongs to no pool. Can be repeated.
    #[arg(long, value_name = "PROXY")]
    proxy: Vec<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Resume {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.resume().await)
    }

    async fn resume(&self) -> Result<(), Error> {
        let mut pools = Vec::new();
        for argument in &self.pools {
            pools.extend(self.pool.resolve_with(Some(argument))?);
        }
        if pools.is_empty() {
            pools.extend(self.pool.resolve()?);
        }
        for pool in &pools {
            let session = self.kube.session_for_pool(Some(pool)).await?;
            let effect = read_effect_on_pool(&session, &pool.name).await;
            annotate::<ProxyPool>(&session, &pool.name).await?;
            report::<ProxyPool>(effect, "pool", &pool.name)?;
        }
        for name in &self.proxy {
            let session = self.kube.session().await?;
            let proxy = session.get::<Proxy>(name).await.ok();
            annotate::<Proxy>(&session, name).await?;
            let effect = proxy.map(|proxy| {
                if proxy.spec.paused {
                    Effect::StaysPaused
                } else {
                    effect_on_proxy(&proxy)
                }
            });
            report::<Proxy>(effect, "proxy", name)?;
        }
        Ok(())
    }
}

/// What a resume does. If it does several things, the last of these counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Nothing,
    /// The Proxy has `spec.paused`, which this command leaves to whoever has set it.
    StaysPaused,
    Unknown,
    Continues,
    ReplacesMachines,
}

/// Returns `None` if the objects cannot be read. That is no error, because a resume needs only the permission to patch.
async fn read_effect_on_pool(session: &Session, name: &str) -> Option<Effect> {
    let pool = session.get::<ProxyPool>(name).await.ok()?;
    let of_pool = ListParams::default().labels(&format!("{}={name}", names::LABEL_POOL));
    let members = session.list::<Proxy>(&of_pool).await.ok()?.readable;
    let effects = members.iter().map(effect_on_proxy);
    effects.chain([effect_on_pool(&pool)]).max()
}

fn effect_on_pool(pool: &ProxyPool) -> Effect {
    let has_failed_boots = pool
        .status
        .as_ref()
        .is_some_and(|it| it.failed_boots.is_some());
    let bans = pool.condition(c::BAN_REPLACEMENT);
    let withheld = pool.condition(c::WITHHELD);
    if has_failed_boots || bans.is_some_and(|it| it.status == "False") {
        Effect::Continues
    } else if withheld.is_some_and(|it| it.reason == c::REASON_PRICE_LIMIT) {
        // The pool may be avoiding a cheaper placement, which it now tries again.
        Effect::Unknown
    } else {
        Effect::Nothing
    }
}

fn effect_on_proxy(proxy: &Proxy) -> Effect {
    let Some(withheld) = proxy.condition(c::WITHHELD) else {
        return Effect::Nothing;
    };
    match withheld.reason.as_str() {
        // An instance that has never passed a probe has no address worth keeping.
        c::REASON_REMEDIATION_PAUSED if !proxy.is_unproven() => Effect::ReplacesMachines,
        c::REASON_REMEDIATION_PAUSED
        | c::REASON_BOOTSTRAP_FAILING
        | c::REASON_MASS_EXTERNAL_DELETION => Effect::Continues,
        // After creates that the cloud has refused, the operator keeps its pause.
        c::REASON_CREATES_FAILING if proxy.is_unproven() => Effect::Continues,
        _ => Effect::Nothing,
    }
}

/// Prints what has happened to an object. `noun` is the word for its kind in a sentence.
fn report<K: NamespacedKind>(effect: Option<Effect>, noun: &str, name: &str) -> Result<(), Error> {
    let result = match effect {
        None | Some(Effect::Unknown) => "asked to resume",
        Some(Effect::Nothing) => "not paused",
        Some(Effect::StaysPaused) => "still paused",
        Some(Effect::Continues | Effect::ReplacesMachines) => "resumed",
    };
    let kind = K::kind(&()).to_lowercase();
    print(&format!("{kind}.{}/{name} {result}\n", names::GROUP))?;
    match effect {
        Some(Effect::Nothing) => print_to_stderr(&format!(
            "If {noun} {name} waits for something, kubectl px doctor says for what."
        )),
        Some(Effect::StaysPaused) => print_to_stderr(&format!(
            "To let the operator act on {noun} {name} again, unset its spec.paused."
        )),
        Some(Effect::ReplacesMachines) => print_warning(&format!(
            "the machines of {noun} {name} that still fail their next probes are replaced, and lose their addresses"
        )),
        Some(Effect::Unknown | Effect::Continues) | None => {},
    }
    Ok(())
}

async fn annotate<K: NamespacedKind>(session: &Session, name: &str) -> Result<(), Error> {
    let now = SystemClock::new().now();
    let annotations = json!({"metadata": {"annotations": {names::ANNOTATION_RESUME: now}}});
    let api = session.api::<K>();
    let params = patch_params();
    let patch = Patch::Merge(annotations);
    let request = session.request("patch", async || {
        api.patch_metadata(name, &params, &patch).await
    });
    session.for_object::<K, _>(name, request).await.map(drop)
}
