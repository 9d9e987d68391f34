//! The verbs `get` and `list` of stored objects. Current objects come from the cache, and older ones from the history of
//! the store.
//!
//! A list with a `limit` comes in pages. Each page has a continue token, with which the client reads the next page at the
//! same revision.

use std::ops::Bound;
use std::sync::Arc;

use http::StatusCode;
use imbl::OrdMap;
use runtime_kit::names::path_segment_errors;

use super::entry::Entry;
use super::resource::StoredResource;
use crate::error::ApiError;
use crate::options::{ContinueToken, ListOptions, ReadAt};
use crate::store::{self, Revision};

/// The fewest objects that are read from the store at a time.
const MIN_RECORDS_PER_READ: usize = 100;
/// The most objects that are read from the store at a time.
const MAX_RECORDS_PER_READ: usize = 1000;

type Objects = OrdMap<Arc<str>, Arc<Entry>>;

/// A page of a list.
pub(crate) struct Page {
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) revision: Revision,
    pub(crate) continue_token: Option<String>,
    /// Number of objects after this page, if known.
    pub(crate) remaining: Option<usize>,
}

impl dyn StoredResource + '_ {
    pub(super) async fn read_object(
        &self,
        namespace: &str,
        name: &str,
        read_at: ReadAt,
    ) -> Result<Arc<Entry>, ApiError> {
        self.wait_for(read_at).await?;
        let info = self.info();
        let entry = self.kind_cache().get(&info.key(namespace, name));
        let entry = entry.ok_or_else(|| ApiError::not_found(&info.resource, name))?;
        self.convert(&entry)
    }

    /// A page of the objects in `namespace`, or in all namespaces if it is empty.
    pub(super) async fn read_page(
        &self,
        namespace: &str,
        options: &ListOptions,
    ) -> Result<Page, ApiError> {
        let namespaced = self.info().namespaced;
        let selected = options.fields.exact_namespace();
        let namespace = match selected.filter(|name| path_segment_errors(name).is_empty()) {
            // As in kube-apiserver, a field selector for one namespace narrows the range, so that no others are read.
            Some(selected) if namespaced && namespace.is_empty() => selected,
            _ => namespace,
        };
        let prefix = self.key_prefix(namespace);
        let token = options.continue_from.as_ref();
        // A token with a negative revision continues in the latest state.
        let read_at = token.map_or(options.read_at, |token| {
            Revision::try_from(token.rv).map_or(ReadAt::Latest, ReadAt::Exact)
        });
        let range = Range {
            start: format!("{prefix}{}", token.map_or("", |token| &token.start)),
            prefix,
            limit: match options.read_at {
                // As in kube-apiserver, a first page with `resourceVersion=0` ignores the limit.
                ReadAt::Any if token.is_none() => usize::MAX,
                ReadAt::Any | ReadAt::Latest | ReadAt::NotOlderThan(_) | ReadAt::Exact(_) => {
                    options.limit.unwrap_or(usize::MAX)
                },
            },
            options,
        };
        let mut page = match (self.page(read_at, &range).await, token) {
            (Err(error), Some(token)) if error.code() == StatusCode::GONE => {
                return Err(expired_token(token));
            },
            (page, _) => page?,
        };
        let are_names_unique = !namespace.is_empty() || !namespaced;
        if options.fields.exact_name().is_some() && are_names_unique {
            // No other object can have this name.
            page.continue_token = None;
        }
        for entry in &mut page.entries {
            *entry = self.convert(entry)?;
        }
        Ok(page)
    }

    /// Waits until the cache has the state that `read_at` requests.
    pub(super) async fn wait_for(&self, read_at: ReadAt) -> Result<(), ApiError> {
        match read_at {
            ReadAt::Latest => self.store_cache().wait_until_fresh().await,
            ReadAt::Any => Ok(()),
            ReadAt::NotOlderThan(revision) | ReadAt::Exact(revision) => {
                self.store_cache().wait_for_revision(revision).await
            },
        }
    }

    /// Prefix of the store keys of all objects in `namespace`, or in all namespaces if it is empty.
    pub(super) fn key_prefix(&self, namespace: &str) -> String {
        let prefix = self.info().prefix();
        if namespace.is_empty() {
            prefix
        } else {
            format!("{prefix}{namespace}/")
        }
    }

    /// Reads a page from the cache, or from the store if the kind has changed since the requested revision.
    async fn page(&self, read_at: ReadAt, range: &Range<'_>) -> Result<Page, ApiError> {
        self.wait_for(read_at).await?;
        let snapshot = self.kind_cache().snapshot();
        let revision = if let ReadAt::Exact(revision) = read_at {
            revision
        } else {
            snapshot.revision
        };
        if snapshot.changed > revision {
            let (objects, count) = self.objects_at(revision, range).await?;
            return Ok(range.page(&objects, revision, || count));
        }
        let count = || Some(range.entries(&snapshot.objects).count());
        Ok(range.page(&snapshot.objects, revision, count))
    }

    /// Reads the objects of a range at `revision`: those of the page, and one more to know whether there is another page.
    /// For the first page of a list without selectors, it also returns the number of all objects in the range.
    async fn objects_at(
        &self,
        revision: Revision,
        range: &Range<'_>,
    ) -> Result<(Objects, Option<usize>), store::Error> {
        let needs_count = range.options.continue_from.is_none() && range.options.selects_all();
        let mut count = 0;
        let records_per_read = range
            .limit
            .saturating_add(1)
            .clamp(MIN_RECORDS_PER_READ, MAX_RECORDS_PER_READ);
        let mut objects = OrdMap::new();
        let mut selected = 0;
        let mut start = range.start.clone();
        loop {
            let store = self.store_cache().store();
            let listing = store
                .list(
                    &range.prefix,
                    Some(revision),
                    Some(&start),
                    Some(records_per_read),
                )
                .await?;
            count += listing.records.len();
            // Once the page is full, further records are only counted.
            let needed = if selected > range.limit {
                &[]
            } else {
                listing.records.as_slice()
            };
            for record in needed {
                let entry = Entry::decode(&record.key, &record.value, record.mod_revision)
                    .map_err(|e| store::Error::Corrupt(e.to_string()))?;
                if entry.matches(range.options) {
                    selected += 1;
                }
                objects.insert(Arc::clone(&record.key), Arc::new(entry));
            }
            let needs_more = needs_count || selected <= range.limit;
            match listing.records.last() {
                Some(last) if listing.more && needs_more => {
                    start = format!("{}\0", last.key);
                },
                _ => return Ok((objects, needs_count.then_some(count))),
            }
        }
    }
}

/// The error 410 for a continue token whose revision is compacted. The error has a new token that continues at the same
/// key, but in the latest state, which the revision -1 stands for.
fn expired_token(token: &ContinueToken) -> ApiError {
    ApiError::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list without the continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the first chunk was returned and now may show up in the list.",
    )
    .continue_token(ContinueToken::new(-1, token.start.clone()).encode())
}

/// The keys that a list request covers, from the start of its page to the end of the list.
struct Range<'a> {
    /// Prefix of all keys, also of earlier pages.
    prefix: String,
    /// First key of the page.
    start: String,
    limit: usize,
    options: &'a ListOptions,
}

impl Range<'_> {
    fn entries<'o>(&'o self, objects: &'o Objects) -> impl Iterator<Item = &'o Arc<Entry>> {
        let start: Arc<str> = self.start.as_str().into();
        objects
            .range::<_, Arc<str>>((Bound::Included(start), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(&self.prefix))
            .map(|(_, entry)| entry)
    }

    /// Builds the page. `count` returns the number of objects in the range. It is called only if the continue token does
    /// not have the number.
    fn page(
        &self,
        objects: &Objects,
        revision: Revision,
        count: impl FnOnce() -> Option<usize>,
    ) -> Page {
        let mut rest = self.entries(objects);
        let mut entries: Vec<Arc<Entry>> = Vec::new();
        while entries.len() < self.limit {
            let Some(entry) = rest.next() else {
                break;
            };
            if entry.matches(self.options) {
                entries.push(Arc::clone(entry));
            }
        }
        let mut page = Page {
            entries,
            revision,
            continue_token: None,
            remaining: None,
        };
        if let Some(last) = page.entries.last()
            && rest.next().is_some()
        {
            if self.options.selects_all() {
                let token = self.options.continue_from.as_ref();
                let count_with_this_page = token.and_then(|token| token.remaining).or_else(count);
                page.remaining =
                    count_with_this_page.map(|count| count.saturating_sub(page.entries.len()));
            }
            // The next page begins at the smallest key after the last one, which is that key followed by a zero byte.
            let relative = last.key.strip_prefix(&self.prefix).unwrap_or_default();
            let revision = i64::try_from(revision).unwrap_or(i64::MAX);
            let mut token = ContinueToken::new(revision, format!("{relative}\0"));
            token.remaining = page.remaining;
            page.continue_token = Some(token.encode());
        }
        page
    }
}
