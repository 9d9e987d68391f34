//! Opens the store that `--store` names, and finds out whether it accepts writes.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::etcd::{self, EtcdStore};
use aggregated_api::store::redb::{OpenProgress, Options, RedbStore};
use aggregated_api::store::transform::TransformedStore;
use aggregated_api::store::transform::encryption::Encryption;
use aggregated_api::store::{Error, Op, Store};
use anyhow::Context;
use bytes::Bytes;
use runtime_kit::admin::ReadyFlag;
use runtime_kit::clock::Clock;
use runtime_kit::text_file;

use crate::args::{StoreArgs, StoreUrl};

/// The size of redb's own cache. Half of it can hold changed pages, which is enough for the creates between two checkpoints.
/// With less, redb writes such pages early and reads them back. More is not needed, because the watch cache serves reads.
const DATABASE_CACHE_BYTES: usize = 16 << 20;
/// The size of the latest events that the store keeps in memory. It is small, because only the watch cache reads them, and at once.
const WINDOW_BYTES: usize = 1 << 20;
const ETCD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The key that [`probe`] writes. Nobody reads it.
const PROBE_KEY: &str = "/internal/space-probe";

pub struct OpenedStore {
    /// Encrypts values as configured.
    pub store: Arc<TransformedStore>,
    /// Whether several replicas can use the store at the same time.
    pub is_shared: bool,
}

/// Opens the store, and waits until it can be used. Meanwhile `ready` says what it is waiting for.
///
/// # Errors
/// The file is damaged or cannot be opened, or the flags for etcd or encryption are invalid.
pub async fn open(
    args: StoreArgs,
    ready: ReadyFlag,
    clock: &dyn Clock,
) -> anyhow::Result<OpenedStore> {
    let encryption = encryption(&args)?;
    let options = redb_options();
    let is_shared = args.store == StoreUrl::Etcd;
    let store: Arc<dyn Store> = match args.store.clone() {
        StoreUrl::Memory => {
            Arc::new(RedbStore::in_memory(options).context("--store cannot be opened")?)
        },
        StoreUrl::Redb(path) => {
            let ready = ready.clone();
            let opened = tokio::task::spawn_blocking(move || open_file(&path, options, &ready));
            Arc::new(opened.await??)
        },
        StoreUrl::Etcd => connect_etcd(&args, &ready, clock).await?,
    };
    ready.set_ready();
    Ok(OpenedStore {
        store: Arc::new(TransformedStore::new(store, Arc::new(encryption))),
        is_shared,
    })
}

/// Tries a tiny write, which fails while the store is unavailable or full.
pub(crate) async fn probe(store: &dyn Store) -> Result<(), Error> {
    let put = Op::Put(PROBE_KEY.into(), Bytes::new());
    store.txn(Vec::new(), vec![put]).await.map(drop)
}

pub(crate) fn encryption(args: &StoreArgs) -> anyhow::Result<Encryption> {
    let Some(path) = &args.encryption_provider_config else {
        return Ok(Encryption::none());
    };
    let file = std::fs::read(path).context("it cannot be read");
    file.and_then(|file| Ok(Encryption::from_yaml(&text_file::decode_yaml(&file)?)?))
        .with_context(|| format!("--encryption-provider-config={}", path.display()))
}

pub(crate) fn redb_options() -> Options {
    Options {
        cache_bytes: DATABASE_CACHE_BYTES,
        window_bytes: WINDOW_BYTES,
        ..Options::default()
    }
}

pub(crate) fn etcd_options(args: &StoreArgs) -> etcd::Options {
    let args = args.clone();
    let tls = args.etcd_cafile.map(|ca_file| etcd::Tls {
        ca_file,
        client: args.etcd_certfile.zip(args.etcd_keyfile),
    });
    etcd::Options {
        endpoints: args.etcd_servers,
        tls,
        ..etcd::Options::new("", args.etcd_prefix)
    }
}

/// Waits until etcd answers.
async fn connect_etcd(
    args: &StoreArgs,
    ready: &ReadyFlag,
    clock: &dyn Clock,
) -> anyhow::Result<Arc<dyn Store>> {
    let options = etcd_options(args);
    EtcdStore::check(&options).context("--store=etcd, --etcd-…")?;
    loop {
        let connecting = async {
            EtcdStore::connect(options.clone())
                .await?
                .with_offset()
                .await
        };
        match connecting.await {
            Err(error @ Error::Unavailable { .. }) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::warn!(error, "etcd cannot be used, trying again");
                ready.set_unready(error);
                clock.sleep(ETCD_RETRY_DELAY).await;
            },
            connected => return connected.context("--store=etcd"),
        }
    }
}

fn open_file(path: &Path, options: Options, ready: &ReadyFlag) -> anyhow::Result<RedbStore> {
    let context = || format!("--store={} cannot be opened", path.display());
    let bytes = match std::fs::metadata(path) {
        Ok(metadata) => metadata.len(),
        Err(error) if error.kind() == ErrorKind::NotFound => 0,
        Err(error) => return Err(error).with_context(context),
    };
    let megabytes = bytes.div_ceil(1_000_000);
    tracing::info!(path = %path.display(), megabytes, "opening the store");
    let ready = ready.clone();
    let file = path.display().to_string();
    let report = move |progress| match progress {
        OpenProgress::WaitingForLock => {
            tracing::warn!(
                file,
                "another process has the store open: waiting for its end"
            );
            ready.set_unready(format!(
                "another process has {file} open: waiting for its end"
            ));
        },
        OpenProgress::Checking => {
            tracing::info!(file, megabytes, "checking the store");
            ready.set_unready(format!("the store is being checked ({megabytes} MB)"));
        },
    };
    let store = RedbStore::open_reporting(path, options, report).with_context(context)?;
    tracing::info!(path = %path.display(), "the store is open");
    Ok(store)
}

#[cfg(test)]
mod tests {
    use runtime_kit::SteppedClock;
    use runtime_kit::admin::Health;

    use super::*;

    fn args(store: StoreUrl) -> StoreArgs {
        StoreArgs {
            store,
            etcd_servers: Vec::new(),
            etcd_prefix: "/test".to_owned(),
            etcd_cafile: None,
            etcd_certfile: None,
            etcd_keyfile: None,
            encryption_provider_config: None,
        }
    }

    /// The error of [`open`].
    async fn open_error(args: StoreArgs) -> String {
        let ready = Health::new().ready_flag("store", "the store is being opened");
        match open(args, ready, &SteppedClock::default()).await {
            Ok(_) => panic!("the store cannot be opened"),
            Err(error) => format!("{error:#}"),
        }
    }

    #[tokio::test]
    async fn invalid_flags_for_etcd_are_refused_at_once() {
        let etcd = |server: &str, prefix: &str| StoreArgs {
            etcd_servers: vec![server.to_owned()],
            etcd_prefix: prefix.to_owned(),
            ..args(StoreUrl::Etcd)
        };
        let without_authority = open_error(etcd("https://127.0.0.1:1", "/test")).await;
        assert!(without_authority.contains("http://"), "{without_authority}");
        let prefix = open_error(etcd("http://127.0.0.1:1", "test/")).await;
        assert!(prefix.contains("\"test/\""), "{prefix}");
    }

    #[tokio::test]
    async fn an_invalid_encryption_configuration_is_refused_and_a_valid_one_is_used() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("encryption.yaml");
        let encrypted = |store| StoreArgs {
            encryption_provider_config: Some(file.clone()),
            ..args(store)
        };
        let named = format!("--encryption-provider-config={}: ", file.display());
        let missing = open_error(encrypted(StoreUrl::Memory)).await;
        assert!(missing.starts_with(&named), "{missing}");
        std::fs::write(&file, "kind: Secret").unwrap();
        let other = open_error(encrypted(StoreUrl::Memory)).await;
        assert!(other.starts_with(&named), "{other}");
        let configuration = "apiVersion: apiserver.config.k8s.io/v1\n\
             kind: EncryptionConfiguration\nresources:\n- resources: ['*.*']\n  providers:\n  \
             - aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}\n";
        std::fs::write(&file, configuration).unwrap();
        let path = folder.path().join("db");
        let ready = || Health::new().ready_flag("store", "opening");
        let clock = SteppedClock::default();
        let opened = open(encrypted(StoreUrl::Redb(path.clone())), ready(), &clock)
            .await
            .unwrap();
        let put = Op::Put("/a".into(), "swordfish".into());
        opened.store.txn(Vec::new(), vec![put]).await.unwrap();
        drop(opened);
        // Without the configuration, the value cannot be read, and the error names the missing key.
        let clear = open(args(StoreUrl::Redb(path)), ready(), &clock);
        let why = clear.await.unwrap().store.get("/a").await.unwrap_err();
        assert!(why.to_string().contains("the key \"k\""), "{why}");
    }

    #[tokio::test]
    async fn readiness_says_that_another_process_has_the_store_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        let holder = RedbStore::open(&path, Options::default()).unwrap();
        let health = Health::new();
        let ready = health.ready_flag("store", "the store is being opened");
        let opened = path.clone();
        let opening = tokio::spawn(async move {
            let clock = SteppedClock::default();
            open(args(StoreUrl::Redb(opened)), ready, &clock).await
        });
        let expected = format!(
            "another process has {} open: waiting for its end",
            path.display()
        );
        let waits = async {
            loop {
                let [(_, why)] = &*health.ready().unwrap_err() else {
                    panic!("there is one check")
                };
                if *why == expected {
                    break;
                }
                assert_eq!(why, "the store is being opened");
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), waits)
            .await
            .unwrap();
        drop(holder);
        opening.await.unwrap().unwrap();
        assert_eq!(health.ready(), Ok(()));
    }

    #[tokio::test]
    async fn the_error_names_a_store_that_cannot_be_opened() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("db");
        std::fs::write(&path, "this is not a database").unwrap();
        let health = Health::new();
        let ready = health.ready_flag("store", "the store is being opened");
        let clock = SteppedClock::default();
        let Err(err) = open(args(StoreUrl::Redb(path.clone())), ready, &clock).await else {
            panic!("it is not a database")
        };
        let text = format!("{err:#}");
        assert!(
            text.starts_with(&format!("--store={} cannot be opened: ", path.display())),
            "{text}"
        );
        assert!(health.ready().is_err());
    }
}
