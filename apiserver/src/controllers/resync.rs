//! Reads leases and grants records again after writes that failed or whose outcome is unknown, and corrects the
//! allocator. The *grants record* of a proxy stores its limits and the serial number of its last lease.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use aggregated_api::store::{self, Compare};
use crawl_api::lease::ProxyLease;

use super::ControllerContext;
use crate::allocator::controller_api::Resync;
use crate::allocator::grants_record::{self, GrantsRecord};
use crate::allocator::lease::LeaseKey;
use crate::ended_leases::will_be_kept;
use crate::objects::lease::fields;
use crate::objects::lease::status::{self, EndReason};

impl ControllerContext {
    pub(super) async fn resync(self) {
        loop {
            let requested = self.allocator.notifiers().resync.notified();
            let resync = self.allocator.take_resync();
            if resync.proxies.is_empty() && resync.leases.is_empty() {
                requested.await;
                continue;
            }
            while let Err(error) = self.read_again(&resync).await {
                self.back_off("reading leases again", &error).await;
            }
        }
    }

    async fn read_again(&self, resync: &Resync) -> Result<(), ApiError> {
        self.wait_for_earlier_writes().await?;
        for (uid, leases) in &resync.proxies {
            let record = self.read_record(uid).await?;
            let mut stored = Vec::new();
            for key in leases {
                if let Some(lease) = self.read_lease(key).await? {
                    stored.push(status::stored_lease(&lease));
                }
            }
            self.allocator.resync_proxy(uid, record, &stored);
        }
        for key in &resync.leases {
            self.read_lease_again(key).await?;
        }
        Ok(())
    }

    /// Reads one lease, and gives the allocator its stored state.
    async fn read_lease_again(&self, key: &LeaseKey) -> Result<(), ApiError> {
        let proxy_in_memory = || self.allocator.lease(&key.uid).and_then(|it| it.proxy);
        let proxy_before = proxy_in_memory();
        let stored = self.read_lease(key).await?;
        let proxy_after = proxy_in_memory();
        if proxy_after.is_some() && proxy_after != proxy_before {
            // The lease has got another proxy during the read, whose result may be outdated.
            self.allocator.request_resync(key.clone());
            return Ok(());
        }
        let Some(lease) = stored else {
            self.allocator.observe_missing_lease(key);
            return Ok(());
        };
        if is_kept_by_finalizers(&lease) {
            return self.write_released_status(lease).await;
        }
        if status::has_ended(&lease) {
            self.ended_leases.set_kept(key, will_be_kept(&lease));
            self.ended_leases.add(key.clone());
        }
        self.allocator.sync_lease(status::stored_lease(&lease));
        Ok(())
    }

    /// Waits until the store has committed or refused all writes that it got before.
    pub(super) async fn wait_for_earlier_writes(&self) -> Result<(), ApiError> {
        // The store decides transactions in order. This one cannot succeed. When it fails, all earlier ones are
        // decided.
        let never = Compare::Version(Arc::from("/internal/fence"), u64::MAX);
        self.store.txn(vec![never], Vec::new()).await?;
        Ok(())
    }

    /// Updates the status of a deleted lease that finalizers keep: it has no proxy any more.
    async fn write_released_status(&self, mut lease: ProxyLease) -> Result<(), ApiError> {
        self.allocator.sync_lease(status::stored_lease(&lease));
        let key = fields::key(&lease);
        status::set_ended(&mut lease, EndReason::Released, self.clock.now());
        let leases = &self.collections.leases;
        if let Written::Conflict = leases.replace(lease, TxnExtras::default()).await? {
            self.allocator.request_resync(key);
        }
        Ok(())
    }

    async fn read_record(&self, uid: &str) -> Result<Option<(GrantsRecord, u64)>, ApiError> {
        let Some(stored) = self.store.get(&grants_record::key(uid)).await? else {
            return Ok(None);
        };
        Ok(Some((decode_record(uid, &stored.value)?, stored.version)))
    }
}

pub(super) fn decode_record(uid: &str, value: &[u8]) -> Result<GrantsRecord, store::Error> {
    GrantsRecord::decode(value)
        .map_err(|error| store::Error::Corrupt(format!("grants record of proxy {uid}: {error}")))
}

/// Whether finalizers keep a deleted lease whose status does not show yet that it has ended.
pub(super) fn is_kept_by_finalizers(lease: &ProxyLease) -> bool {
    lease.metadata.deletion_timestamp.is_some() && !status::has_ended(lease)
}
