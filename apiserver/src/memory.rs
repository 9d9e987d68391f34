//! Keeps the memory of the process small after a burst.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::StoreCache;
use runtime_kit::clock::Clock;

/// The shortest time for which changes of objects stay in memory. They stay at most twice as long. A watch that
/// resumes from an older revision reads the store.
const HISTORY_IN_MEMORY: Duration = Duration::from_secs(30);

/// Lets the allocator return free memory to the system after 10 ms. With its default of a second, freed
/// memory piles up during a burst of large requests.
pub(crate) fn return_free_memory_soon() {
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 10);
}

/// Turns off transparent huge pages for this process. Each has 2 MiB, and is resident while a byte of it is in use.
pub(crate) fn disable_huge_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::sys::prctl::set_thp_disable(true) {
        tracing::info!(%error, "transparent huge pages stay on, which takes more memory");
    }
}

/// Drops the changes that are older than [`HISTORY_IN_MEMORY`] from the cache. Runs for ever.
pub(crate) async fn drop_old_history(cache: Arc<StoreCache>, clock: Arc<dyn Clock>) {
    loop {
        let revision = cache.store().revision();
        clock.sleep(HISTORY_IN_MEMORY).await;
        cache.drop_history_until(revision);
    }
}
