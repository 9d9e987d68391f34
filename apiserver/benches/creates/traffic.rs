//! Measures how many bytes the embedded store writes and reads for a create. They are those of the system calls of the
//! store's thread, so they include reads that the kernel serves from its cache.

use std::sync::Arc;

use anyhow::Result;
use bench_support::load;
use bench_support::process::{self, Traffic};
use devcluster::Process;
use runtime_kit::Clock;

use crate::subjects::{MOST_CLIENTS, Subject};

const CREATES: usize = 16_000;
const STORE_THREAD: &str = "store-writer";

/// Creates leases with the requests of `subject`, and deletes them again. Returns the traffic of one create.
pub(crate) async fn measure(
    subject: &Subject,
    lease_server: &Process,
    clock: &Arc<dyn Clock>,
) -> Result<Traffic> {
    let count = CREATES.min(subject.limit);
    let before = process::thread_traffic(lease_server.pid(), STORE_THREAD)?;
    let names = load::create_many(&subject.target, MOST_CLIENTS, count, clock).await?;
    let after = process::thread_traffic(lease_server.pid(), STORE_THREAD)?;
    subject.cleanup.clean(names).await?;
    let creates = f64::from(u32::try_from(count)?);
    Ok(Traffic {
        written: (after.written - before.written) / creates,
        read: (after.read - before.read) / creates,
    })
}
