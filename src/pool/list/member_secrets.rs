//! A cache of the credentials of pools that get their members from a list of proxies. Each such
//! member has its own Secret. Without the cache, each *pass* (one reconciliation of the pool) would
//! read thousands of them.
//!
//! The pool's own writes go straight into this cache. The watch of the Secrets' metadata reports
//! the changes of others, and the next pass reads only those Secrets. A *full read* fetches all
//! Secrets with the pool's label instead. It fills the cache at first, after a failed read, after
//! many changes, and every [`RESYNC`].
//!
//! So a pass calls [`MemberSecrets::read`] at its start and [`MemberSecrets::record_write`] after
//! each write, while the watch calls [`MemberSecrets::record_change`] at any time. The passes of one
//! pool never overlap.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy_credentials::{self, Credentials};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ListParams, ObjectMeta};
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt};
use parking_lot::Mutex;

use crate::pool::plan::batch_size;

/// How often a pool reads its list of proxies and all Secrets of its members, in case the watch has
/// missed a change or is forbidden.
pub(in crate::pool) const RESYNC: Duration = Duration::from_mins(5);

/// How many Secrets one response has. A decoded Secret is many times larger than what is kept of it.
const PAGE_SIZE: u32 = 250;

/// Stands for an unknown resourceVersion, which may be newer than any other. The cache never has
/// this version, so the next pass reads a Secret that is reported with it.
const UNKNOWN_VERSION: u64 = u64::MAX;

/// The credentials of a pool's members, by the name of their Secret.
pub(in crate::pool) type CredentialsBySecret = HashMap<String, StoredCredentials>;

/// What the cache keeps of one member's Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::pool) struct StoredCredentials {
    pub credentials: Credentials,
    /// The UID of the Secret's owner.
    pub owner: Option<String>,
    /// The endpoint that may receive the credentials.
    pub issued_for: Option<String>,
    /// The Secret's resourceVersion.
    pub version: Option<u64>,
}

/// The Secrets of the members of all pools, by the pool's UID.
#[derive(Default)]
pub(in crate::pool) struct MemberSecrets(Mutex<HashMap<String, PoolSecrets>>);

/// The Secrets of the members of one pool.
struct PoolSecrets {
    pool: ObjectRef<ProxyPool>,
    stored: Arc<CredentialsBySecret>,
    /// The newest resourceVersion that the watch has reported since the last pass, by the name of the Secret.
    /// A failed write is noted here too, with [`UNKNOWN_VERSION`].
    reported: HashMap<String, u64>,
    completeness: Completeness,
}

/// Whether the cache knows all Secrets of a pool, apart from the reported changes.
#[derive(Clone, Copy)]
enum Completeness {
    /// It may lack some. That is so before the first read, during a read, and after one that has failed.
    Uncertain,
    /// It knows them from the full read at this monotonic time, and from the changes since then.
    Complete { full_read_at: Duration },
}

/// Which Secrets a pass has to read.
enum NeededRead {
    All,
    /// Only those with these names. The others have not changed since the cache got them.
    Changed {
        names: Vec<String>,
        full_read_at: Duration,
    },
}

impl PoolSecrets {
    /// Whether the cache has neither this version of the Secret nor a newer one.
    fn lacks(&self, name: &str, version: u64) -> bool {
        let cached = self.stored.get(name).and_then(|stored| stored.version);
        cached.is_none_or(|cached| cached < version)
    }

    /// Stores the credentials of a Secret. It forgets them if the Secret does not exist (`None`),
    /// is not labelled for this pool, or has no credentials.
    fn store(&mut self, name: &str, secret: Option<&Secret>) {
        let secret = secret.filter(|secret| has_label(&secret.metadata, &self.pool.name));
        let stored = Arc::make_mut(&mut self.stored);
        match secret.and_then(credentials_in) {
            Some(credentials) => stored.insert(name.to_owned(), credentials),
            None => stored.remove(name),
        };
    }
}

impl MemberSecrets {
    /// Returns the credentials of a pool's members, after it has read the Secrets that have changed. `now` is monotonic time.
    pub(in crate::pool) async fn read(
        &self,
        api: &Api<Secret>,
        pool: &ProxyPool,
        now: Duration,
    ) -> Result<Arc<CredentialsBySecret>, kube::Error> {
        let full_read_at = match self.begin_read(pool, now) {
            NeededRead::Changed {
                names,
                full_read_at,
            } => {
                for name in names {
                    let secret = api.get_opt(&name).await?;
                    self.edit(pool, |secrets| secrets.store(&name, secret.as_ref()));
                }
                full_read_at
            },
            NeededRead::All => {
                let all = read_all(api, pool).await?;
                self.edit(pool, |secrets| secrets.stored = Arc::new(all));
                now
            },
        };
        if let Some(stored) = self.finish_read(pool, full_read_at) {
            return Ok(stored);
        }
        // `forget` was called during the read, so what was read is lost. The caller still needs the true
        // credentials: it would take an empty map for missing Secrets, and write all of them again.
        read_all(api, pool).await.map(Arc::new)
    }

    /// Decides which Secrets have to be read, and takes the reported changes out of the cache. A failed
    /// read loses those changes, so the cache is [`Completeness::Uncertain`] until [`Self::finish_read`].
    fn begin_read(&self, pool: &ProxyPool, now: Duration) -> NeededRead {
        let mut pools = self.0.lock();
        let secrets = pools
            .entry(pool.uid().unwrap_or_default())
            .or_insert_with(|| PoolSecrets {
                pool: ObjectRef::from_obj(pool),
                stored: Arc::default(),
                reported: HashMap::new(),
                completeness: Completeness::Uncertain,
            });
        let reported = std::mem::take(&mut secrets.reported);
        let before = std::mem::replace(&mut secrets.completeness, Completeness::Uncertain);
        let Completeness::Complete { full_read_at } = before else {
            return NeededRead::All;
        };
        let changed: Vec<_> = reported
            .into_iter()
            .filter(|(name, version)| secrets.lacks(name, *version))
            .map(|(name, _)| name)
            .collect();
        // Each changed Secret costs a request, while a full read gets `PAGE_SIZE` Secrets with one. So a
        // pass reads only as many one by one as it may change members, which is its batch size.
        let max_single_reads = batch_size(secrets.stored.len());
        if changed.len() <= max_single_reads && now < full_read_at + RESYNC {
            NeededRead::Changed {
                names: changed,
                full_read_at,
            }
        } else {
            NeededRead::All
        }
    }

    /// Records that a read has succeeded, and returns the credentials. Returns `None` if the pool was forgotten.
    fn finish_read(
        &self,
        pool: &ProxyPool,
        full_read_at: Duration,
    ) -> Option<Arc<CredentialsBySecret>> {
        self.edit(pool, |secrets| {
            secrets.completeness = Completeness::Complete { full_read_at };
            Arc::clone(&secrets.stored)
        })
    }

    /// Records that the pool has tried to write the Secret `name`. `written` is the Secret that the API
    /// server has returned, or `None` if the request has failed.
    pub(in crate::pool) fn record_write(
        &self,
        pool: &ProxyPool,
        name: &str,
        written: Option<&Secret>,
    ) {
        self.edit(pool, |secrets| {
            if written.is_some() {
                secrets.store(name, written);
            } else {
                // The write may have taken effect all the same, so the next pass has to read this Secret.
                secrets.reported.insert(name.to_owned(), UNKNOWN_VERSION);
            }
        });
    }

    /// Records that a Secret was created, changed or deleted. Returns the pools that have to read it.
    pub(in crate::pool) fn record_change(&self, secret: &ObjectMeta) -> Vec<ObjectRef<ProxyPool>> {
        let name = secret.name.as_deref().unwrap_or_default();
        let version = version_of(secret).unwrap_or(UNKNOWN_VERSION);
        let mut affected = Vec::new();
        for secrets in self.0.lock().values_mut() {
            let is_of_pool = secrets.pool.namespace == secret.namespace
                && (has_label(secret, &secrets.pool.name) || secrets.stored.contains_key(name));
            if is_of_pool && secrets.lacks(name, version) {
                let reported = secrets.reported.entry(name.to_owned()).or_default();
                *reported = version.max(*reported);
                affected.push(secrets.pool.clone());
            }
        }
        affected
    }

    /// Forgets a pool that was deleted, or has no list of proxies.
    pub(in crate::pool) fn forget(&self, pool_uid: &str) {
        self.0.lock().remove(pool_uid);
    }

    /// Changes the cache of a pool. Returns `None` if the pool is not in the cache.
    fn edit<T>(&self, pool: &ProxyPool, change: impl FnOnce(&mut PoolSecrets) -> T) -> Option<T> {
        let mut pools = self.0.lock();
        pools.get_mut(&pool.uid().unwrap_or_default()).map(change)
    }
}

/// Makes a full read, page by page. It leaves out Secrets that have no credentials.
async fn read_all(api: &Api<Secret>, pool: &ProxyPool) -> Result<CredentialsBySecret, kube::Error> {
    let label = format!("{}={}", names::LABEL_POOL, pool.name_any());
    let mut params = ListParams::default().labels(&label).limit(PAGE_SIZE);
    let mut all = HashMap::new();
    loop {
        let page = api.list(&params).await?;
        for secret in &page.items {
            if let Some(credentials) = credentials_in(secret) {
                all.insert(secret.name_any(), credentials);
            }
        }
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(all);
        }
    }
}

fn has_label(secret: &ObjectMeta, pool: &str) -> bool {
    let labels = secret.labels.as_ref();
    let label = labels.and_then(|labels| labels.get(names::LABEL_POOL));
    label.is_some_and(|label| label == pool)
}

fn version_of(secret: &ObjectMeta) -> Option<u64> {
    secret.resource_version.as_ref()?.parse().ok()
}

fn credentials_in(secret: &Secret) -> Option<StoredCredentials> {
    let field = |key| {
        let value: &ByteString = secret.data.as_ref()?.get(key)?;
        String::from_utf8(value.0.clone()).ok()
    };
    let credentials = Credentials {
        username: field("username")?,
        password: field("password")?,
    };
    let owner = secret.owner_references().first();
    Some(StoredCredentials {
        credentials,
        owner: owner.map(|owner| owner.uid.clone()),
        issued_for: proxy_credentials::issued_for(secret).map(str::to_owned),
        version: version_of(&secret.metadata),
    })
}
