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
use super::kind_cache::Snapshot;
use super::reader::{Effort, Reader};
use super::resource::StoredResource;
use crate::error::ApiError;
use crate::options::{ContinueToken, ListOptions, ReadAt};
use crate::schema::resource_info::ResourceInfo;
use crate::store::{self, Record, Revision};

/// The fewest objects that are read from the store at a time.
const MIN_RECORDS_PER_READ: usize = 100;
/// The most objects that are read from the store at a time.
const MAX_RECORDS_PER_READ: usize = 1000;

type Objects = OrdMap<Arc<str>, Arc<Entry>>;

/// A page of a list.
pub(crate) struct Page {
    /// The objects as they are stored. [`listed`](super::resource::AnyResource::listed) makes them ready for the client.
    pub(crate) entries: Vec<Arc<Entry>>,
    pub(crate) revision: Revision,
    pub(crate) continue_token: Option<String>,
    /// Number of objects after this page, if known.
    pub(crate) remaining: Option<usize>,
}

/// The objects of a page, while they are being selected.
#[derive(Default)]
struct Selection {
    entries: Vec<Arc<Entry>>,
    /// Whether the page is full, and the range has another object.
    has_next_page: bool,
    /// The memory of the entries that are not shared with the cache.
    own_bytes: usize,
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
        reader: &Reader,
    ) -> Result<Page, ApiError> {
        let namespaced = self.info().namespaced;
        let namespace = if namespaced && url_namespace.is_empty() {
            // As in kube-apiserver, a field selector for one namespace narrows the range, so that no others are read.
            selected_namespace(options).unwrap_or_default()
        } else {
            url_namespace
        };
        let are_names_unique = !namespace.is_empty() || !namespaced;
        let only_name = options.fields.exact_name().filter(|_| are_names_unique);
        let range = Range::new(self.key_prefix(namespace), only_name, options, self.info());
        let result = self.read_range(Arc::new(range), reader).await;
        if let Err(error) = &result
            && error.code() == StatusCode::GONE
            && let Some(token) = &options.continue_from
        {
            return Err(expired_token(token));
        }
        result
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
    async fn read_range(&self, range: Arc<Range>, reader: &Reader) -> Result<Page, ApiError> {
        let read_at = state_to_read(&range.options);
        self.wait_for(read_at).await?;
        let revision_in = |snapshot: &Snapshot| match read_at {
            ReadAt::Exact(revision) => revision,
            ReadAt::Latest | ReadAt::Any | ReadAt::NotOlderThan(_) => snapshot.revision,
        };
        let is_too_new = |snapshot: &Snapshot| snapshot.changed > revision_in(snapshot);
        let mut snapshot = self.kind_cache().snapshot();
        let effort = Effort::of(range.entries(&snapshot.objects));
        if effort == Effort::Large || is_too_new(&snapshot) {
            // A snapshot keeps objects in memory that have changed since, so none is held while the list waits.
            drop(snapshot);
            reader.wait_to_begin().await?;
            snapshot = self.kind_cache().snapshot();
        }
        let revision = revision_in(&snapshot);
        if is_too_new(&snapshot) {
            drop(snapshot);
            return self.read_from_store(revision, range, reader).await;
        }
        let in_step = reader.clone();
        let select = move || range.read_from_cache(&snapshot.objects, revision, &in_step);
        reader.run(effort, select).await
    }

    /// Reads a page as it was at `revision`.
    async fn read_from_store(
        &self,
        revision: Revision,
        range: Arc<Range>,
        reader: &Reader,
    ) -> Result<Page, ApiError> {
        // All objects of the range are counted only for the first page of a list without selectors.
        let needs_total = range.options.continue_from.is_none() && range.options.selects_all();
        let records_per_read = match range.only_key {
            Some(_) => 1,
            None => range
                .limit
                .saturating_add(1)
                .clamp(MIN_RECORDS_PER_READ, MAX_RECORDS_PER_READ),
        };
        let mut selection = Selection::default();
        let mut all_records = 0;
        let mut next_key = Some(range.start.clone());
        while let Some(start) = next_key.take() {
            let turn = reader.turn().await?;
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
            if listing.more && range.only_key.is_none() {
                next_key = listing.records.last().map(|last| key_after(&last.key));
            }
            let cached = self.kind_cache().snapshot().objects;
            let range = Arc::clone(&range);
            let select = move || range.select_records(selection, &listing.records, &cached);
            selection = turn.run(select).await?;
            reader.hold(&selection.entries, selection.own_bytes)?;
            if selection.has_next_page && !needs_total {
                break;
            }
        }
        let in_step = reader.clone();
        let effort = Effort::of(&selection.entries);
        let finish = move || {
            in_step.begin_sending(&selection.entries);
            Ok(range.page(selection, revision, || needs_total.then_some(all_records)))
        };
        reader.run(effort, finish).await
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
struct Range {
    /// Prefix of all keys, also of earlier pages.
    prefix: String,
    /// First key of the page.
    start: String,
    /// The only key that can match, if the field selector requires a name.
    only_key: Option<String>,
    /// The largest number of objects in the page.
    limit: usize,
    options: ListOptions,
    info: Arc<ResourceInfo>,
}

impl Range {
    /// The range of a request for the keys with this prefix, or for the one with `only_name` after it.
    fn new(
        prefix: String,
        only_name: Option<&str>,
        options: &ListOptions,
        info: &Arc<ResourceInfo>,
    ) -> Self {
        let token = options.continue_from.as_ref();
        let page_start = token.map_or("", |token| token.start.as_str());
        let start = format!("{prefix}{}", page_start.max(only_name.unwrap_or_default()));
        // As in kube-apiserver, a first page with `resourceVersion=0` ignores the limit.
        let ignores_limit = token.is_none() && matches!(options.read_at, ReadAt::Any);
        let limit = if ignores_limit {
            usize::MAX
        } else {
            options.limit.unwrap_or(usize::MAX)
        };
        Self {
            only_key: only_name.map(|name| format!("{prefix}{name}")),
            prefix,
            start,
            limit,
            options: options.clone(),
            info: Arc::clone(info),
        }
    }

    /// Those of `objects` that are in the range, whether or not they match the selectors.
    fn entries<'o>(&'o self, objects: &'o Objects) -> impl Iterator<Item = &'o Arc<Entry>> {
        let start: Arc<str> = self.start.as_str().into();
        objects
            .range::<_, Arc<str>>((Bound::Included(start), Bound::Unbounded))
            .take_while(|(key, _)| self.has_key(key))
            .map(|(_, entry)| entry)
    }

    /// Whether a key that is not before the start is in the range.
    fn has_key(&self, key: &str) -> bool {
        match &self.only_key {
            Some(only_key) => key == only_key,
            None => key.starts_with(&self.prefix),
        }
    }

    fn read_from_cache(
        &self,
        objects: &Objects,
        revision: Revision,
        reader: &Reader,
    ) -> Result<Page, ApiError> {
        let mut rest = self.entries(objects);
        let entries: Vec<_> = rest
            .by_ref()
            .filter(|entry| entry.matches(&self.options, &self.info.selectable_fields))
            .take(self.limit)
            .cloned()
            .collect();
        let selection = Selection {
            has_next_page: entries.len() == self.limit && rest.next().is_some(),
            entries,
            own_bytes: 0,
        };
        reader.hold(&selection.entries, selection.own_bytes)?;
        reader.begin_sending(&selection.entries);
        let count_range = || Some(self.entries(objects).count());
        Ok(self.page(selection, revision, count_range))
    }

    /// Adds the records that belong to the page. Those that have not changed since are taken from `cached`.
    fn select_records(
        &self,
        mut selection: Selection,
        records: &[Record],
        cached: &Objects,
    ) -> Result<Selection, ApiError> {
        for record in records
            .iter()
            .take_while(|record| self.has_key(&record.key))
        {
            if selection.entries.len() == self.limit {
                selection.has_next_page = true;
                break;
            }
            let unchanged = cached
                .get(&record.key)
                .filter(|entry| entry.revision == record.mod_revision);
            let entry = match unchanged {
                Some(entry) => Arc::clone(entry),
                None => Entry::decode(&record.key, &record.value, record.mod_revision)
                    .map_err(|e| store::Error::Corrupt(e.to_string()))?
                    .into(),
            };
            if entry.matches(&self.options, &self.info.selectable_fields) {
                if unchanged.is_none() {
                    selection.own_bytes += entry.memory();
                }
                selection.entries.push(entry);
            }
        }
        Ok(selection)
    }

    /// Builds the page. `count_range` returns the number of objects in the range. It is called only if the continue token
    /// does not have the number.
    fn page(
        &self,
        selection: Selection,
        revision: Revision,
        count_range: impl FnOnce() -> Option<usize>,
    ) -> Page {
        let entries = selection.entries;
        let mut remaining = None;
        let mut continue_token = None;
        if selection.has_next_page
            && let Some(last) = entries.last()
        {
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
