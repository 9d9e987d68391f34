//! Reads many records without holding all of them in memory.

use std::pin::pin;

use futures::{Stream, TryStreamExt, future, stream};

use super::{Error, Record, Revision, Store};

/// The most records that are read from the store at a time.
pub(crate) const RECORDS_PER_PAGE: usize = 1000;

/// The records with this prefix, in key order. They are as they were at the revision `at`. If that is `None`, each page has
/// the latest state, so the caller should be the only one who writes these keys.
pub fn read_pages<'a>(
    store: &'a dyn Store,
    prefix: &'a str,
    at: Option<Revision>,
) -> impl Stream<Item = Result<Vec<Record>, Error>> + Send + 'a {
    stream::try_unfold(Some(prefix.to_owned()), move |from| async move {
        let Some(from) = from else {
            return Ok(None);
        };
        let page = store
            .list(prefix, at, Some(&from), Some(RECORDS_PER_PAGE))
            .await?;
        // The smallest key after the last one is that key followed by a zero byte.
        let last = page.records.last().filter(|_| page.more);
        let next = last.map(|last| format!("{}\0", last.key));
        Ok(Some((page.records, next)))
    })
}

/// Passes each record of [`read_pages`] to `read`.
///
/// # Errors
/// The store fails, or `read` does.
pub async fn read_each(
    store: &dyn Store,
    prefix: &str,
    at: Option<Revision>,
    mut read: impl FnMut(Record) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut pages = pin!(read_pages(store, prefix, at));
    let mut next = pages.try_next().await?;
    while let Some(records) = next {
        // The store reads the next page while this one is handled.
        let handle = async { records.into_iter().try_for_each(&mut read) };
        let (page, handled) = future::join(pages.try_next(), handle).await;
        handled?;
        next = page?;
    }
    Ok(())
}
