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

/// The result of reading a range from the history of the store.
struct PastObjects {
    /// The objects of the page, and at least one more if there is another page.
    objects: Objects,
    /// The number of all objects in the range. They are counted only for the first page of a list without selectors.
    total: Option<usize>,
}

impl dyn StoredResource + '_ {
    /// The object of this name, in the state that `read_at` requests or a later one.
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
        url_namespace: &str,
        options: &ListOptions,
    ) -> Result<Page, ApiError> {
        let namespaced = self.info().namespaced;
        let namespace = if namespaced && url_namespace.is_empty() {
            // As in kube-apiserver, a field selector for one namespace narrows the range, so that no others are read.
            selected_namespace(options).unwrap_or_default()
        } else {
            url_namespace
        };
        let range = Range::new(self.key_prefix(namespace), options);
        let result = self.read_range(state_to_read(options), &range).await;
        if let Err(error) = &result
            && error.code() == StatusCode::GONE
            && let Some(token) = &options.continue_from
        {
            return Err(expired_token(token));
        }
        let mut page = result?;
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
    async fn read_range(&self, read_at: ReadAt, range: &Range<'_>) -> Result<Page, ApiError> {
        self.wait_for(read_at).await?;
        let snapshot = self.kind_cache().snapshot();
        let revision = if let ReadAt::Exact(revision) = read_at {
            revision
        } else {
            snapshot.revision
        };
        if snapshot.changed > revision {
            let past = self.read_from_store(revision, range).await?;
            return Ok(range.page(&past.objects, revision, || past.total));
        }
        let count_range = || Some(range.entries(&snapshot.objects).count());
        Ok(range.page(&snapshot.objects, revision, count_range))
    }

    /// Reads the objects that a page needs, as they were at `revision`.
    async fn read_from_store(
        &self,
        revision: Revision,
        range: &Range<'_>,
    ) -> Result<PastObjects, store::Error> {
        let needs_total = range.options.continue_from.is_none() && range.options.selects_all();
        let records_per_read = range
            .limit
            .saturating_add(1)
            .clamp(MIN_RECORDS_PER_READ, MAX_RECORDS_PER_READ);
        let mut objects = OrdMap::new();
        let mut all_records = 0;
        let mut matching_records = 0;
        let mut has_enough_for_page = false;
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
            all_records += listing.records.len();
            if !has_enough_for_page {
                for record in &listing.records {
                    let entry = Entry::decode(&record.key, &record.value, record.mod_revision)
                        .map_err(|e| store::Error::Corrupt(e.to_string()))?;
                    if entry.matches(range.options) {
                        matching_records += 1;
                    }
                    objects.insert(Arc::clone(&record.key), Arc::new(entry));
                }
                // One object beyond the limit shows that there is another page.
                has_enough_for_page = matching_records > range.limit;
            }
            if has_enough_for_page && !needs_total {
                break;
            }
            match listing.records.last() {
                Some(last) if listing.more => start = key_after(&last.key),
                _ => break,
            }
        }
        let total = needs_total.then_some(all_records);
        Ok(PastObjects { objects, total })
    }
}

/// The namespace that the field selector requires, if that is a valid name.
fn selected_namespace(options: &ListOptions) -> Option<&str> {
    let selected = options.fields.exact_namespace();
    selected.filter(|name| path_segment_errors(name).is_empty())
}

/// The state that a list request reads. For a later page, it is the revision in the continue token.
fn state_to_read(options: &ListOptions) -> ReadAt {
    let Some(token) = &options.continue_from else {
        return options.read_at;
    };
    // A token with a negative revision continues in the latest state.
    Revision::try_from(token.rv).map_or(ReadAt::Latest, ReadAt::Exact)
}

/// The smallest key after `key`, which is that key followed by a zero byte.
fn key_after(key: &str) -> String {
    format!("{key}\0")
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
    /// The largest number of objects in the page.
    limit: usize,
    options: &'a ListOptions,
}

impl<'a> Range<'a> {
    /// The range of a request for the keys with this prefix.
    fn new(prefix: String, options: &'a ListOptions) -> Self {
        let token = options.continue_from.as_ref();
        let start = format!("{prefix}{}", token.map_or("", |token| &token.start));
        // As in kube-apiserver, a first page with `resourceVersion=0` ignores the limit.
        let ignores_limit = token.is_none() && matches!(options.read_at, ReadAt::Any);
        let limit = if ignores_limit {
            usize::MAX
        } else {
            options.limit.unwrap_or(usize::MAX)
        };
        Self {
            prefix,
            start,
            limit,
            options,
        }
    }

    /// Those of `objects` that are in the range, whether or not they match the selectors.
    fn entries<'o>(&'o self, objects: &'o Objects) -> impl Iterator<Item = &'o Arc<Entry>> {
        let start: Arc<str> = self.start.as_str().into();
        objects
            .range::<_, Arc<str>>((Bound::Included(start), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(&self.prefix))
            .map(|(_, entry)| entry)
    }

    /// Builds the page. `count_range` returns the number of objects in the range. It is called only if the continue token
    /// does not have the number.
    fn page(
        &self,
        objects: &Objects,
        revision: Revision,
        count_range: impl FnOnce() -> Option<usize>,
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
        let mut remaining = None;
        let mut continue_token = None;
        let has_next_page = rest.next().is_some();
        if has_next_page && let Some(last) = entries.last() {
            // With selectors, the number of the remaining objects is not known.
            if self.options.selects_all() {
                let in_range = self.size_from_token().or_else(count_range);
                remaining = in_range.map(|in_range| in_range.saturating_sub(entries.len()));
            }
            continue_token = Some(self.token_after(last, revision, remaining));
        }
        Page {
            entries,
            revision,
            continue_token,
            remaining,
        }
    }

    /// The number of objects in the range, if the previous page has left it in the continue token.
    fn size_from_token(&self) -> Option<usize> {
        let token = self.options.continue_from.as_ref();
        token.and_then(|token| token.remaining)
    }

    /// Encodes the continue token for the page that follows the object `last`.
    fn token_after(&self, last: &Entry, revision: Revision, remaining: Option<usize>) -> String {
        let relative_key = last.key.strip_prefix(&self.prefix).unwrap_or_default();
        let signed_revision = i64::try_from(revision).unwrap_or(i64::MAX);
        let mut token = ContinueToken::new(signed_revision, key_after(relative_key));
        token.remaining = remaining;
        token.encode()
    }
}
