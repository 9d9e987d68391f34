//! Makes sure that a machine with `auth.perLease` which outlives its Proxy gets its *last list*,
//! which says that all logins have ended. Otherwise they would work for ever.
//!
//! The health engine sends that list when it loses a machine that it knows. So after a restart,
//! the engine first gets the machine that the status shows, before a pass acts on an edit or a
//! deletion that it has missed. The key comes from the operator's [copy](super::vm_keys), because its
//! Secret may have changed or gone too. A finalizer keeps a deleted Proxy until the engine has finished.

use std::time::Duration;

use crawl_api::logins::LoginKind;
use crawl_api::proxy::{DeletionPolicy, Proxy};
use crawl_api::proxy_secret::ProxySecret;
use crawl_api::{conditions, names};
use kube::ResourceExt;
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;

use super::context::Context;
use super::failure::Error;
use super::observed::Observed;
use super::secret_reader::SecretReader;
use super::{object, own_metadata, probes, secrets, vm_keys};
use crate::health::{ATTEMPTS_OF_LAST_LIST, LastList};
use crate::instance_facts;

/// The time until the next pass while the last list is being sent, and after a write.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time until a key is read again after a temporary failure.
const READ_RETRY: Duration = Duration::from_secs(2);

/// Why the key of a machine is not available.
enum MissingKey {
    /// The API server has not answered.
    Unreadable,
    /// The Secrets are gone or forbidden.
    Lost,
}

/// Runs before all other steps of a pass, and keeps the finalizer of an External proxy. If it
/// returns a time, the pass ends, and the next one is due then.
pub(super) async fn guard_existing_vm(
    ctx: &Context,
    proxy: &Proxy,
) -> Result<Option<Duration>, Error> {
    let mut finalizers = proxy.finalizers().to_vec();
    finalizers.retain(|it| it != names::FINALIZER_LOGINS);
    let has_finalizer = finalizers.len() < proxy.finalizers().len();
    let is_deleting = object::is_deleting(proxy);
    if is_deleting && !has_finalizer {
        return Ok(None);
    }
    if !proxy.is_managed() && has_logins(proxy) {
        let resumed = resume_lists(ctx, proxy).await;
        if is_deleting {
            if matches!(resumed, Err(MissingKey::Unreadable)) {
                // This counts the failure. Its delay would grow to minutes.
                let _delay = ctx.states.next_backoff(proxy);
                if ctx.states.failures(proxy) < ATTEMPTS_OF_LAST_LIST {
                    return Ok(Some(READ_RETRY));
                }
            }
            if let Some(wait) = end_logins(ctx, proxy).await {
                return Ok(Some(wait));
            }
        }
    }
    let needs_finalizer =
        !is_deleting && !proxy.is_managed() && proxy.spec.login_kind() == LoginKind::PerLease;
    if needs_finalizer == has_finalizer {
        if has_finalizer {
            copy_accepted_key(ctx, proxy).await;
        }
        return Ok(None);
    }
    if needs_finalizer {
        finalizers.push(names::FINALIZER_LOGINS.into());
    } else if let Err(error) = ctx.vm_keys.remove(&proxy.uid().unwrap_or_default()).await
        && !matches!(error.class(), ErrorClass::Forbidden | ErrorClass::NotFound)
    {
        return Err(Error::Write(error));
    }
    let metadata = json!({"finalizers": finalizers});
    own_metadata::write(ctx, proxy, proxy.resource_version(), metadata).await?;
    Ok(Some(POLL_INTERVAL))
}

/// Copies the last key that the machine has accepted, so a wrong key in the Proxy's Secret never replaces the right one.
/// After a failure the proxy goes on, and its next pass tries again.
async fn copy_accepted_key(ctx: &Context, proxy: &Proxy) {
    let uid = proxy.uid().unwrap_or_default();
    if let Some((endpoint, key)) = ctx.health.accepted_key(&uid)
        && let Err(error) = ctx.vm_keys.keep(&uid, &endpoint, &key).await
    {
        tracing::warn!(
            secret = vm_keys::NAME,
            error = runtime_kit::chain(&error).to_string(),
            "cannot copy the key of an existing VM, so its logins would not end if its Secret is deleted while the operator is down"
        );
    }
}

/// Runs before the finalizer of a managed Proxy is removed. If it returns a time, the instance stays
/// at its provider and has not got its last list yet.
pub(super) async fn guard_abandoned(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
) -> Option<Duration> {
    let is_abandoned = proxy.spec.deletion_policy == DeletionPolicy::Abandon;
    if !is_abandoned || !has_logins(proxy) || !instance_facts::has_finalizer(proxy) {
        return None;
    }
    probes::update_probes(ctx, proxy, observed, proxy.status.as_ref()?);
    end_logins(ctx, proxy).await
}

/// Whether the status shows a machine for which leases may have got logins.
fn has_logins(proxy: &Proxy) -> bool {
    proxy.present_login_kind() == LoginKind::PerLease && proxy.endpoint().is_some()
}

/// Gives the health engine the machine in the status, unless it knows the proxy already.
async fn resume_lists(ctx: &Context, proxy: &Proxy) -> Result<(), MissingKey> {
    let is_known = ctx
        .health
        .verdict(&proxy.uid().unwrap_or_default())
        .is_some();
    if is_known {
        return Ok(());
    }
    let status = proxy.status.as_ref().ok_or(MissingKey::Lost)?;
    let keys = [read_copy(ctx, proxy).await, read_original(ctx, proxy).await];
    // The machine may have either key. The engine signs with the last one, and falls back on the first.
    for key in keys.iter().flatten() {
        probes::monitor(ctx, proxy, status, Some(key));
    }
    match keys {
        [Ok(_), _] | [_, Ok(_)] => Ok(()),
        [Err(MissingKey::Lost), Err(MissingKey::Lost)] => Err(MissingKey::Lost),
        [Err(_), Err(_)] => Err(MissingKey::Unreadable),
    }
}

/// Reads the key of the machine in the status from its copy.
async fn read_copy(ctx: &Context, proxy: &Proxy) -> Result<ProxySecret, MissingKey> {
    let endpoint = proxy.endpoint().ok_or(MissingKey::Lost)?;
    let uid = proxy.uid().unwrap_or_default();
    match ctx.vm_keys.get(&uid, endpoint).await {
        Ok(Some(key)) => Ok(ProxySecret::Key(key)),
        Err(error) if error.class() != ErrorClass::Forbidden => Err(MissingKey::Unreadable),
        Ok(None) | Err(_) => Err(MissingKey::Lost),
    }
}

/// Reads the key of the machine in the status from the Secret of the spec.
async fn read_original(ctx: &Context, proxy: &Proxy) -> Result<ProxySecret, MissingKey> {
    // The Secret's allowed hosts are checked only for the endpoint of the spec.
    if proxy.spec.endpoint.as_ref() != proxy.endpoint() {
        return Err(MissingKey::Lost);
    }
    let mut reader = SecretReader::new(ctx, proxy);
    match secrets::read_auth(&mut reader, proxy, ctx.clock.now()).await {
        Ok(auth) => {
            let key = auth.credentials().filter(|it| it.key().is_some());
            key.cloned().ok_or(MissingKey::Lost)
        },
        Err(failure) if failure.reason == conditions::REASON_SECRET_UNREADABLE => {
            Err(MissingKey::Unreadable)
        },
        Err(_) => Err(MissingKey::Lost),
    }
}

/// Lets the engine send the last list. Returns when to ask again, or `None` if it has finished.
async fn end_logins(ctx: &Context, proxy: &Proxy) -> Option<Duration> {
    let endpoint = proxy.endpoint()?;
    let why = match ctx.health.end_logins(&proxy.uid().unwrap_or_default()) {
        Some(LastList::Sending) => return Some(POLL_INTERVAL),
        Some(LastList::Confirmed) => return None,
        Some(LastList::GivenUp(why)) => why,
        None => {
            tracing::warn!(
                %endpoint,
                "the key of a deleted Proxy cannot be read, so the logins of its last leases may still work: change the machine's key"
            );
            "its key cannot be read".to_owned()
        },
    };
    let note = format!(
        "the logins of the last leases may still work at {endpoint} until you change its key, because \
         the machine was not told that its Proxy is gone: {why}"
    );
    let reason = conditions::REASON_LIST_NOT_ACCEPTED;
    ctx.events
        .publish_warning(proxy, "Delete", reason, note)
        .await;
    None
}
