//! Reads many records without holding all of them in memory.

use super::{Error, Record, Revision, Store};

/// The most records that are read from the store at a time.
const RECORDS_PER_PAGE: usize = 1000;

/// Passes each record with this prefix to `read`, in key order. The records are as they were at the revision `at`. If that
/// is `None`, each page has the latest state, so the caller should be the only one who writes these keys.
///
/// # Errors
/// The store fails, or `read` does.
pub async fn read_each(
    store: &dyn Store,
    prefix: &str,
    at: Option<Revision>,
    mut read: impl FnMut(Record) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut from: Option<String> = None;
    loop {
        let page = store
            .list(prefix, at, from.as_deref(), Some(RECORDS_PER_PAGE))
            .await?;
        // The smallest key after the last one is that key followed by a zero byte.
        from = page.records.last().map(|last| format!("{}\0", last.key));
        page.records.into_iter().try_for_each(&mut read)?;
        if !page.more {
            return Ok(());
        }
    }
}
