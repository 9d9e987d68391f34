//! The commands `backup`, `check-backup` and `restore`. A backup of one kind of store can be restored into the other.
//!
//! A backup contains keys and values instead of database files, so it is small and fits both stores. It is restored in the
//! server's own pod, because a separate Job would have to repeat that pod's volume, keys and certificates.

mod file;
pub mod socket;

use std::fs::File;
use std::io::{IsTerminal, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use aggregated_api::store::etcd::EtcdStore;
use aggregated_api::store::redb::RedbStore;
use aggregated_api::store::snapshot::RestoreError;
use aggregated_api::store::transform::ValueTransformer;
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use runtime_kit::clock::Clock;
use runtime_kit::shell;

use self::file::Backup;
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
            Self::CheckBackup { file } => Ok(format!("a complete {}", read(file.as_deref())?)),
            Self::Restore {
                store,
                file,
                replace,
            } => {
                let backup = read(file.as_deref())?;
                check_readable(&backup, &store)?;
                restore(&backup, &store, replace, clock).await?;
                Ok(format!("restored the {backup}"))
            },
        }
    }
}

async fn write_backup(
    args: &StoreArgs,
    path: Option<&Path>,
    clock: &dyn Clock,
) -> anyhow::Result<Backup> {
    let mut stdout = std::io::stdout();
    ensure!(
        path.is_some() || !stdout.is_terminal(),
        "a terminal would change the backup: redirect the output or use --file, and run kubectl exec without -t"
    );
    let file = take_backup(args, clock).await?;
    let backup = Backup::decode(&file).map_err(|_| {
        anyhow!("the server did not send a complete backup: see its log, and try again")
    })?;
    if args.encryption_provider_config.is_some() {
        check_readable(&backup, args)?;
    }
    if let Some(path) = path {
        write_new_file(path, &file).with_context(|| format!("--file={}", path.display()))?;
    } else {
        stdout
            .write_all(&file)
            .and_then(|()| stdout.flush())
            .context("the backup cannot be written")?;
    }
    Ok(backup)
}

/// Gets the content of a backup: from the server that has the embedded store open, or else from the store itself.
async fn take_backup(args: &StoreArgs, clock: &dyn Clock) -> anyhow::Result<Bytes> {
    let backup = match &args.store {
        StoreUrl::Memory => bail!(NO_MEMORY),
        StoreUrl::Redb(path) => {
            if let Some(file) = socket::receive(path).await? {
                return Ok(file);
            }
            let context = || format!("--store=redb://{}", path.display());
            let found = std::fs::metadata(path).with_context(context)?;
            ensure!(found.len() > 0, "{}: the file is empty", context());
            let store =
                RedbStore::open_copy(path, storage::redb_options()).with_context(context)?;
            Backup::of(&store, clock.now()).await?
        },
        StoreUrl::Etcd => {
            let store = connect_etcd(args).await?.with_offset().await?;
            let backup = Backup::of(&*store, clock.now()).await?;
            ensure!(
                !backup.snapshot.values.is_empty(),
                "--etcd-prefix={} is empty: pass the prefix of the server",
                args.etcd_prefix
            );
            backup
        },
    };
    Ok(backup.encode())
}

fn write_new_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .context("name a new file in a folder that exists")?;
    if let Err(error) = file.write_all(content).and_then(|()| file.sync_all()) {
        std::fs::remove_file(path)?;
        return Err(error.into());
    }
    Ok(())
}

fn read(path: Option<&Path>) -> anyhow::Result<Backup> {
    let name = path.map_or_else(
        || "standard input".to_owned(),
        |path| format!("--file={}", path.display()),
    );
    let result = match path {
        Some(path) => File::open(path).and_then(file::read_whole),
        None if std::io::stdin().is_terminal() => {
            bail!(
                "pass the backup with --file or on standard input, and run kubectl exec without -t"
            )
        },
        None => file::read_whole(std::io::stdin()),
    };
    let file = result.with_context(|| name.clone())?;
    Backup::decode(&file).context(name)
}

/// Checks that a server with these flags could start on the backup.
fn check_readable(backup: &Backup, args: &StoreArgs) -> anyhow::Result<()> {
    let encryption = storage::encryption(args)?;
    for (key, value) in &backup.snapshot.values {
        let plain = encryption
            .transform_from_storage(key, value.clone())
            .context("--encryption-provider-config must have the keys of the backup")?;
        if **key == *data_format::KEY {
            data_format::check(&plain.value)?;
        }
    }
    Ok(())
}

async fn restore(
    backup: &Backup,
    args: &StoreArgs,
    replace: bool,
    clock: &dyn Clock,
) -> anyhow::Result<()> {
    let (restored, destination, remedy) = match &args.store {
        StoreUrl::Memory => bail!(NO_MEMORY),
        StoreUrl::Redb(path) => {
            let destination = format!("--store=redb://{}", path.display());
            check_destination(path).with_context(|| destination.clone())?;
            let restored = RedbStore::restore(path, &backup.snapshot, replace, clock.now());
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
            let restored = etcd.restore(&backup.snapshot, clock.now()).await;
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
