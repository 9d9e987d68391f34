//! The flags `--wait` and `--timeout` of commands whose work the operator finishes.

use std::time::Duration;

use crate::duration::parse_timeout;
use crate::error::Error;

/// The pause between two reads of the objects that a command waits for.
pub(crate) const POLL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct WaitFlags {
    /// Wait until the work is done, and show the progress.
    #[arg(long)]
    wait: bool,

    /// How long to wait with --wait, for example 30s or 10m. 0 means no limit.
    #[arg(long, value_name = "DURATION", default_value = "0", allow_hyphen_values = true, value_parser = parse_timeout)]
    timeout: u32,
}

impl WaitFlags {
    /// With `--wait`, waits for `done`. `timeout_message` makes the error from the timeout in
    /// seconds.
    pub(crate) async fn run(
        &self,
        done: impl Future<Output = Result<(), Error>>,
        timeout_message: impl FnOnce(u32) -> String,
    ) -> Result<(), Error> {
        match (self.wait, self.timeout) {
            (false, _) => Ok(()),
            (true, 0) => done.await,
            (true, seconds) => tokio::time::timeout(Duration::from_secs(seconds.into()), done)
                .await
                .map_err(|_| Error::Usage(timeout_message(seconds)))?,
        }
    }
}
