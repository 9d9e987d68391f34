//! Caches the reasons of each denial in a large pool for one second. It takes long to find out why no proxy of such a
//! pool is free, and many clients ask at the same time.

use std::collections::HashMap;
use std::time::Duration;

use crate::allocator::model::denial::Denial;
use crate::allocator::model::request::LeaseRequest;

/// The size of a pool from which denials are kept. In smaller pools, the reasons are always counted.
pub(crate) const MIN_CANDIDATES: usize = 1000;
/// How long a denial is reused.
const MAX_AGE: Duration = Duration::from_secs(1);

/// What decides the reasons for which a lease is denied.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct DenialKey {
    /// The request without its crawl and its session. A session stays if the lease accepts only that session's exit.
    request: LeaseRequest,
    has_session: bool,
}

#[derive(Debug, Default)]
pub(crate) struct RecentDenials(HashMap<DenialKey, (Duration, Denial)>);

/// The cache key of a request. Leases with the same key are nearly always denied for the same reasons.
pub(crate) fn key(request: &LeaseRequest) -> DenialKey {
    let mut general = request.clone();
    general.crawl = None;
    general
        .session
        .take_if(|session| !session.required && !session.waits);
    DenialKey {
        request: general,
        has_session: request.session.is_some(),
    }
}

impl RecentDenials {
    pub(crate) fn get(&self, request: &LeaseRequest, now: Duration) -> Option<Denial> {
        let (at, denial) = self.0.get(&key(request))?;
        (now < *at + MAX_AGE).then(|| denial.clone())
    }

    pub(crate) fn add(&mut self, request: &LeaseRequest, denial: &Denial, now: Duration) {
        if denial.candidates >= MIN_CANDIDATES {
            self.0.retain(|_, (at, _)| now < *at + MAX_AGE);
            self.0.insert(key(request), (now, denial.clone()));
        }
    }
}
