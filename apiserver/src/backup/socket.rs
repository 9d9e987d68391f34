//! Backups of an embedded store that is in use. Only the server can read an open database, so the server sends a backup
//! to whoever connects to a Unix socket beside the file. The command `lease-apiserver backup` is the client.
//!
//! Connecting needs access to the volume, just as reading the database does. More people could reach a route of the API
//! or of the admin port.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::Store;
use anyhow::Context;
use runtime_kit::clock::Clock;
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use super::file;

const RETRY_DELAY: Duration = Duration::from_secs(1);

fn path_of(database: &Path) -> PathBuf {
    database.with_added_extension("socket")
}

/// Sends backups to clients until `stop`. This process must have the database open: an existing socket is replaced,
/// and must not belong to another running server.
pub async fn serve(
    database: PathBuf,
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    stop: CancellationToken,
) {
    let path = path_of(&database);
    let listener = match remove(&path).and_then(|()| UnixListener::bind(&path)) {
        Ok(listener) => listener,
        Err(error) => {
            let socket = path.display();
            tracing::warn!(%error, %socket, "cannot listen: a backup needs a stop of the server");
            return;
        },
    };
    while let Some(sent) = stop
        .run_until_cancelled(send_next(&listener, &*store, &*clock))
        .await
    {
        if let Err(error) = sent {
            tracing::warn!(error = format!("{error:#}"), "a backup was not sent");
            clock.sleep(RETRY_DELAY).await;
        }
    }
    if let Err(error) = remove(&path) {
        tracing::warn!(%error, socket = %path.display(), "the socket cannot be deleted");
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

async fn send_next(
    listener: &UnixListener,
    store: &dyn Store,
    clock: &dyn Clock,
) -> anyhow::Result<()> {
    let (client, _) = listener.accept().await?;
    let content = file::write(store, clock.now(), client).await?;
    tracing::info!(%content, "a backup was sent");
    Ok(())
}

/// Connects to the server that has this database open, which then sends a backup. Returns `None` if no server listens.
pub(super) async fn connect(database: &Path) -> anyhow::Result<Option<UnixStream>> {
    let path = path_of(database);
    match UnixStream::connect(&path).await {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error)
            .context("run this as the user of the server")
            .with_context(|| format!("cannot read from {}", path.display())),
        connected => Ok(connected.ok()),
    }
}
