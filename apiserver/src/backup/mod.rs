//! The commands `backup`, `check-backup` and `restore`. A backup of one kind of store can be restored into the other.
//!
//! A backup contains keys and values instead of database files, so it is small and fits both stores. It is restored in the
//! server's own pod, because a separate Job would have to repeat that pod's volume, keys and certificates.

mod file;
pub mod socket;

use std::fs::File;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aggregated_api::store::Store;
use aggregated_api::store::etcd::EtcdStore;
use aggregated_api::store::redb::RedbStore;
use aggregated_api::store::snapshot::{RestoreError, Snapshot};
use aggregated_api::store::transform::ValueTransformer;
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use runtime_kit::clock::Clock;
use runtime_kit::shell;
use tokio::io::{AsyncWrite, BufWriter};

use self::file::{BUFFER_BYTES, Summary, UnreadableBackup};
use crate::args::{StoreArgs, StoreUrl};
use crate::{data_format, storage};

const NO_MEMORY: &str = "--store=memory ends with its process: name redb:///path/to/file or etcd";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Writes a backup of leases, sessions, cooldowns and usage. The server may be running.
    ///
    /// Encrypted values stay encrypted. With --encryption-provider-config, the command checks that they can be decrypted.
    Backup {
        #[command(flatten)]
        store: StoreArgs,
        /// A new file for the backup. Default: standard output.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Checks that a backup is complete and undamaged, and says what it contains.
    CheckBackup {
        /// The backup. Default: standard input.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Fills an empty store from a backup. No server may use the store.
    ///
    /// An encrypted backup needs --encryption-provider-config.
    Restore {
        #[command(flatten)]
        store: StoreArgs,
        /// The backup. Default: standard input.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Replace an embedded store that is not empty, or is damaged. Its content is lost.
        #[arg(long)]
        replace: bool,
    },
}

impl Command {
    /// Runs the command, and returns a line for the user.
    pub async fn run(self, clock: &dyn Clock) -> anyhow::Result<String> {
        runtime_kit::tls::install_default_provider();
        match self {
            Self::Backup { store, file } => {
                let backup = write_backup(&store, file.as_deref(), clock).await?;
                Ok(format!("wrote a {backup}"))
            },
            Self::CheckBackup { file } => {
                let backup = read(file.as_deref(), |_, _| ()).await?;
                Ok(format!("a complete {backup}"))
            },
            Self::Restore {
                store,
                file,
                replace,
            } => {
                let mut values = Vec::new();
                let backup = read(file.as_deref(), |key, value| values.push((key, value))).await?;
                let encryption = storage::encryption(&store)?;
                for (key, value) in &values {
                    check_readable(&encryption, key, value.clone())?;
                }
                let revision = backup.revision;
                restore(&Snapshot { revision, values }, &store, replace, clock).await?;
                Ok(format!("restored the {backup}"))
            },
        }
    }
}

async fn write_backup(
    args: &StoreArgs,
    path: Option<&Path>,
    clock: &dyn Clock,
) -> anyhow::Result<Summary> {
    let Some(path) = path else {
        ensure!(
            !std::io::stdout().is_terminal(),
            "a terminal would change the backup: redirect the output or use --file, and run kubectl exec without -t"
        );
        return take_backup(args, tokio::io::stdout(), clock).await;
    };
    let mut file = tokio::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .await
        .context("name a new file in a folder that exists")
        .with_context(|| format!("--file={}", path.display()))?;
    let written = async {
        let backup = take_backup(args, &mut file, clock).await?;
        file.sync_all().await?;
        Ok(backup)
    };
    let result = written.await;
    if result.is_err() {
        std::fs::remove_file(path)?;
    }
    result
}

/// Copies a backup to `destination`: from the server that has the embedded store open, or else from the store itself.
async fn take_backup(
    args: &StoreArgs,
    destination: impl AsyncWrite + Unpin,
    clock: &dyn Clock,
) -> anyhow::Result<Summary> {
    let destination = BufWriter::with_capacity(BUFFER_BYTES, destination);
    let encryption = storage::encryption(args)?;
    let check = |key: Arc<str>, value| match args.encryption_provider_config {
        Some(_) => check_readable(&encryption, &key, value),
        None => Ok(()),
    };
    let store: Arc<dyn Store> = match &args.store {
        StoreUrl::Memory => bail!(NO_MEMORY),
        StoreUrl::Redb(path) => {
            if let Some(server) = socket::connect(path).await? {
                let copied = file::read(server, destination, check).await;
                return copied.map_err(|error| match error.downcast::<UnreadableBackup>() {
                    Ok(_) => anyhow!(
                        "the server did not send a complete backup: see its log, and try again"
                    ),
                    Err(other) => other,
                });
            }
            let context = || format!("--store=redb://{}", path.display());
            let found = std::fs::metadata(path).with_context(context)?;
            ensure!(found.len() > 0, "{}: the file is empty", context());
            Arc::new(RedbStore::open_copy(path, storage::redb_options()).with_context(context)?)
        },
        StoreUrl::Etcd => {
            let store = connect_etcd(args).await?.with_offset().await?;
            ensure!(
                store.list("", None, None, Some(0)).await?.more,
                "--etcd-prefix={} is empty: pass the prefix of the server",
                args.etcd_prefix
            );
            store
        },
    };
    let (sender, receiver) = tokio::io::duplex(BUFFER_BYTES);
    let (_, copied) = tokio::try_join!(
        biased;
        file::write(&*store, clock.now(), sender),
        file::read(receiver, destination, check),
    )?;
    Ok(copied)
}

/// Checks the backup in a file or on standard input, and passes each key and its value to `visit`.
async fn read(
    path: Option<&Path>,
    mut visit: impl FnMut(Arc<str>, Bytes),
) -> anyhow::Result<Summary> {
    let visit = |key, value| {
        visit(key, value);
        Ok(())
    };
    let Some(path) = path else {
        ensure!(
            !std::io::stdin().is_terminal(),
            "pass the backup with --file or on standard input, and run kubectl exec without -t"
        );
        let checked = file::read(tokio::io::stdin(), tokio::io::sink(), visit).await;
        return checked.context("standard input");
    };
    let name = || format!("--file={}", path.display());
    let source = tokio::fs::File::open(path).await.with_context(name)?;
    let checked = file::read(source, tokio::io::sink(), visit).await;
    checked.with_context(name)
}

/// Checks that a server with this encryption could start on a value of a backup.
fn check_readable(
    encryption: &impl ValueTransformer,
    key: &str,
    value: Bytes,
) -> anyhow::Result<()> {
    let plain = encryption
        .transform_from_storage(key, value)
        .context("--encryption-provider-config must have the keys of the backup")?;
    if key == data_format::KEY {
        data_format::check(&plain.value)?;
    }
    Ok(())
}

async fn restore(
    snapshot: &Snapshot,
    args: &StoreArgs,
    replace: bool,
    clock: &dyn Clock,
) -> anyhow::Result<()> {
    let (restored, destination, remedy) = match &args.store {
        StoreUrl::Memory => bail!(NO_MEMORY),
        StoreUrl::Redb(path) => {
            let destination = format!("--store=redb://{}", path.display());
            check_destination(path).with_context(|| destination.clone())?;
            let restored = RedbStore::restore(path, snapshot, replace, clock.now());
            let remedy = "add --replace to give up its content".to_owned();
            (restored, destination, remedy)
        },
        StoreUrl::Etcd => {
            let prefix = &args.etcd_prefix;
            let remedy = format!(
                "choose another --etcd-prefix, or stop all replicas and run `etcdctl del --prefix {}`",
                shell::word(&format!("{prefix}/"))
            );
            ensure!(!replace, "--replace is for the embedded store: {remedy}");
            let etcd = connect_etcd(args).await?;
            let restored = etcd.restore(snapshot, clock.now()).await;
            (restored, format!("--etcd-prefix={prefix}"), remedy)
        },
    };
    restored.map_err(|error| match error {
        RestoreError::NotEmpty => anyhow!("{destination} is not empty: {remedy}"),
        RestoreError::InUse => {
            anyhow!("{destination} is in use: stop the server, or run it with --maintenance")
        },
        RestoreError::Store(error) => anyhow!(error).context(destination),
    })
}

/// Refuses a path for the database whose folder is missing, or that is a backup, because the user has mixed up the
/// flags.
fn check_destination(path: &Path) -> anyhow::Result<()> {
    let has_folder = path.parent().is_some_and(Path::is_dir);
    ensure!(has_folder, "its folder does not exist: create it");
    let mut start = [0; file::MAGIC.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    ensure!(
        read.is_err() || start != file::MAGIC,
        "this is a backup: name the database in --store, and the backup in --file"
    );
    Ok(())
}

async fn connect_etcd(args: &StoreArgs) -> anyhow::Result<EtcdStore> {
    let connected = EtcdStore::connect(storage::etcd_options(args)).await;
    connected.context("--store=etcd, --etcd-…")
}
