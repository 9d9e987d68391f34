//! Remembers which bindings have ended by a revocation. A machine with a login for each lease closes
//! their tunnels at once, while those of other ended bindings may finish their downloads.
//!
//! Each proxy has one record in the store, which is written in the transaction that ends the lease.
//! A revocation is dropped only when later ones arrive, so it outlasts any outage of the operator.

use std::collections::HashMap;
use std::sync::Arc;

use aggregated_api::store::pages::read_each;
use aggregated_api::store::{Error, Op, Store};
use crawl_api::logins::Bindings;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

/// The keys of the records: this prefix and the uid of the proxy.
const KEY_PREFIX: &str = "/internal/revocations/";
/// The age in seconds from which a revocation is dropped when its proxy gets another one.
const MAX_AGE_SECONDS: i64 = 3600;
/// The most revocations of one proxy. A proxy with a login for each lease has no more slots than this.
const MAX_PER_PROXY: usize = 1000;

/// The token of a revoked binding, and the Unix time of its revocation.
type Revocation = (i64, i64);

/// The revocations of all proxies, by their uid. The first of a proxy is dropped first.
#[derive(Debug, Default)]
pub struct Revocations(Mutex<HashMap<String, Vec<Revocation>>>);

impl Revocations {
    /// Reads the records at the start.
    pub(crate) async fn restore(&self, store: &dyn Store) -> Result<(), Error> {
        read_each(store, KEY_PREFIX, None, |stored| {
            let uid = stored.key.strip_prefix(KEY_PREFIX).unwrap_or_default();
            let revocations = serde_json::from_slice(&stored.value)
                .map_err(|error| Error::Corrupt(format!("{}: {error}", stored.key)))?;
            self.0.lock().insert(uid.to_owned(), revocations);
            Ok(())
        })
        .await
    }

    /// Notes that a binding is being revoked. This is not undone if the write fails, because a full etcd deletes the
    /// lease without the record.
    pub(crate) fn add(&self, proxy_uid: &str, token: i64, now: Timestamp) {
        let now = now.as_second();
        let mut by_proxy = self.0.lock();
        let revocations = by_proxy.entry(proxy_uid.to_owned()).or_default();
        revocations.retain(|(other, at)| *other != token && now - at < MAX_AGE_SECONDS);
        if revocations.len() >= MAX_PER_PROXY {
            revocations.remove(0);
        }
        revocations.push((token, now));
    }

    /// Notes an earlier binding of a revoked lease, if its proxy has room. It is the first to be dropped, so it never
    /// displaces a binding that was live. Only the proxy's next record stores it.
    pub(crate) fn add_earlier(&self, proxy_uid: &str, token: i64, now: Timestamp) {
        let now = now.as_second();
        let mut by_proxy = self.0.lock();
        let revocations = by_proxy.entry(proxy_uid.to_owned()).or_default();
        revocations.retain(|(_, at)| now - at < MAX_AGE_SECONDS);
        let is_known = revocations.iter().any(|(other, _)| *other == token);
        if !is_known && revocations.len() < MAX_PER_PROXY {
            revocations.insert(0, (token, now));
        }
    }

    /// The operation that stores the revocations of a proxy.
    pub(crate) fn put(&self, proxy_uid: &str) -> Option<Op> {
        let record = json!(self.0.lock().get(proxy_uid)?).to_string();
        Some(Op::Put(key(proxy_uid), record.into()))
    }

    /// The operation that deletes the record of a proxy, if it may have one.
    pub(crate) fn delete(&self, proxy_uid: &str) -> Option<Op> {
        let has_record = self.0.lock().contains_key(proxy_uid);
        has_record.then(|| Op::Delete(key(proxy_uid)))
    }

    /// Forgets a proxy whose record was deleted.
    pub(crate) fn forget(&self, proxy_uid: &str) {
        self.0.lock().remove(proxy_uid);
    }

    /// Adds to the bindings of a proxy which of the ended ones were revoked.
    pub(crate) fn mark(&self, proxy_uid: &str, bindings: &mut Bindings) {
        let by_proxy = self.0.lock();
        let revocations = by_proxy.get(proxy_uid).into_iter().flatten();
        bindings.revoked_tokens = revocations
            .map(|(token, _)| *token)
            .filter(|token| !bindings.admits(*token))
            .collect();
    }
}

fn key(proxy_uid: &str) -> Arc<str> {
    format!("{KEY_PREFIX}{proxy_uid}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revoke(revocations: &Revocations, token: i64, second: i64) {
        revocations.add("p", token, Timestamp::from_second(second).unwrap());
    }

    fn revoked(revocations: &Revocations, live: &[i64]) -> Vec<i64> {
        let mut bindings = Bindings::new(i64::MAX, live.to_vec());
        revocations.mark("p", &mut bindings);
        bindings.revoked_tokens
    }

    #[test]
    fn a_binding_whose_revocation_is_not_stored_yet_stays_live() {
        let revocations = Revocations::default();
        revoke(&revocations, 1, 0);
        revoke(&revocations, 2, 0);
        revoke(&revocations, 2, 1);
        assert_eq!(revoked(&revocations, &[1]), [2]);
    }

    #[test]
    fn an_earlier_binding_displaces_no_other() {
        let revocations = Revocations::default();
        for token in 1..=999 {
            revoke(&revocations, token, 0);
        }
        for token in [1, 2000, 2001] {
            revocations.add_earlier("p", token, Timestamp::UNIX_EPOCH);
        }
        assert_eq!(revoked(&revocations, &[])[..2], [2000, 1]);
        revoke(&revocations, 1000, 0);
        assert_eq!(revoked(&revocations, &[]), (1..=1000).collect::<Vec<_>>());
    }

    #[test]
    fn a_proxy_keeps_at_most_a_thousand_revocations_from_the_hour_before_its_last_one() {
        let revocations = Revocations::default();
        for token in 1..=1001 {
            revoke(&revocations, token, 0);
        }
        assert_eq!(revoked(&revocations, &[]), (2..=1001).collect::<Vec<_>>());
        revoke(&revocations, 1002, 3599);
        revoke(&revocations, 1003, 3600);
        assert_eq!(revoked(&revocations, &[]), [1002, 1003]);
    }
}
