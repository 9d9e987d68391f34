//! The resource `proxycooldowns`: exits that rest for a target. Reports of lease holders create them, and users do.
//!
//! The allocator has all cooldowns in memory. It learns of a new one before the object is written, so that no lease gets
//! the exit meanwhile.

mod create;
mod delete;
pub mod fields;
mod update;

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{Collection, Resource, TxnExtras, Written};
use crawl_api::cooldown::ProxyCooldown;

use crate::allocator::Allocator;

/// Implements the verbs of `proxycooldowns`. aggregated-api calls it for each request.
struct CooldownStrategy {
    allocator: Allocator,
    cooldowns: Collection<ProxyCooldown>,
}

pub fn resource(
    cooldowns: Collection<ProxyCooldown>,
    allocator: Allocator,
) -> Resource<ProxyCooldown> {
    let strategy = Arc::new(CooldownStrategy {
        allocator,
        cooldowns: cooldowns.clone(),
    });
    Resource::new(cooldowns)
        .create(Arc::<CooldownStrategy>::clone(&strategy))
        .update(Arc::<CooldownStrategy>::clone(&strategy))
        .delete(strategy)
}

/// Writes a cooldown that was reported, unless the stored one ends later.
pub async fn write(
    cooldowns: &Collection<ProxyCooldown>,
    new: &ProxyCooldown,
) -> Result<(), ApiError> {
    let metadata = &new.metadata;
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    let name = metadata.name.as_deref().unwrap_or_default();
    loop {
        let written = match cooldowns.get_latest(namespace, name).await? {
            Some(stored) if stored.spec.until.0 > new.spec.until.0 => return Ok(()),
            Some(stored) => {
                let replacement = ProxyCooldown {
                    metadata: stored.metadata,
                    ..new.clone()
                };
                cooldowns.replace(replacement, TxnExtras::default()).await?
            },
            None => cooldowns.create(new.clone(), TxnExtras::default()).await?,
        };
        if let Written::Committed(_) = written {
            return Ok(());
        }
    }
}
