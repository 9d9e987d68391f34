//! The flags `--wait` and `--timeout` of commands whose work the operator finishes.

use std::time::Duration;

use crate::duration::parse_timeout;
use crate::error::Error;

/// How often a command that waits reads its objects.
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
    /// With `--wait`, waits for `done`. `late` gets the timeout in seconds, and returns the message for it.
    pub(crate) async fn run(
        &self,
        done: impl Future<Output = Result<(), Error>>,
        late: impl FnOnce(u32) -> String,
    ) -> Result<(), Error> {
        match (self.wait, self.timeout) {
            (false, _) => Ok(()),
            (true, 0) => done.await,
            (true, seconds) => tokio::time::timeout(Duration::from_secs(seconds.into()), done)
                .await
                .map_err(|_| Error::Usage(late(seconds)))?,
        }
    }
}
