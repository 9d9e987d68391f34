//! The resource `proxycooldowns`: exits that must not be leased for a target. Reports and users create them.
//!
//! The allocator has all cooldowns in memory. It learns of a new one before the object is written, so that no lease gets
//! the exit meanwhile.

mod create;
mod delete;
mod update;

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{Collection, Resource, TxnExtras, Written};
use crawl_api::cooldown::ProxyCooldown;

use crate::allocator::Allocator;
use crate::controllers::ControllerContext;

/// Implements the verbs of `proxycooldowns`. aggregated-api calls it for each request.
struct CooldownStrategy {
    context: ControllerContext,
    allocator: Allocator,
    cooldowns: Collection<ProxyCooldown>,
}

pub fn resource(context: &ControllerContext) -> Resource<ProxyCooldown> {
    let cooldowns = context.collections.cooldowns.clone();
    let strategy = Arc::new(CooldownStrategy {
        context: context.clone(),
        allocator: context.allocator.clone(),
        cooldowns: cooldowns.clone(),
    });
    Resource::new(cooldowns)
        .create(Arc::<CooldownStrategy>::clone(&strategy))
        .update(Arc::<CooldownStrategy>::clone(&strategy))
        .delete(strategy)
}

/// Combines a stored cooldown with a reported one. Their writes can overtake each other, so the later end and the reported
/// bans are kept.
fn merge(stored: &ProxyCooldown, new: &ProxyCooldown) -> ProxyCooldown {
    let owner_ban = |cooldown: &ProxyCooldown| cooldown.status.as_ref()?.owner_ban.clone();
    let tenant_ban = |cooldown: &ProxyCooldown| cooldown.status.as_ref()?.tenant_ban.clone();
    let mut merged = if stored.spec.until.0 > new.spec.until.0 {
        stored.clone()
    } else {
        new.clone()
    };
    merged.metadata = stored.metadata.clone();
    let status = merged.status.get_or_insert_default();
    status.owner_ban = owner_ban(new).or_else(|| owner_ban(stored));
    status.tenant_ban = tenant_ban(new).or_else(|| tenant_ban(stored));
    merged
}

/// Writes a cooldown that was reported.
pub async fn write(
    cooldowns: &Collection<ProxyCooldown>,
    new: &ProxyCooldown,
) -> Result<(), ApiError> {
    let metadata = &new.metadata;
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let name = metadata.name.as_deref().unwrap_or_default();
    loop {
        let written = match cooldowns.get_latest(namespace, name).await? {
            Some(stored) => {
                let replacement = merge(&stored, new);
                if replacement == stored {
                    return Ok(());
                }
                cooldowns.replace(replacement, TxnExtras::default()).await?
            },
            None => cooldowns.create(new.clone(), TxnExtras::default()).await?,
        };
        if let Written::Committed(_) = written {
            return Ok(());
        }
    }
}
