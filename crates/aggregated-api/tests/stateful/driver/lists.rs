//! The steps of the model-based test that list objects: completely, at an exact revision, or in
//! pages between which other steps happen. Each list must equal what the *model*, the test's record
//! of every change, has at the list's revision.

use rand::RngExt;
use serde_json::{Value, json};

use super::Driver;
use crate::model::{Revision, View, version};
use crate::writes::collection;

/// The most lists that are being read in pages at the same time.
const MAX_LISTS: usize = 4;

/// A list of which some pages are read.
pub(super) struct Paging {
    view: View,
    limit: usize,
    /// The revision of its first page, once that is read.
    revision: Option<Revision>,
    /// The token for the next page. As in the API, an empty token asks for the first page.
    token: String,
    /// The items of all pages so far.
    items: Vec<Value>,
}

impl Paging {
    /// The path and the query of the next page.
    fn next_path(&self) -> String {
        let query = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("limit", &self.limit.to_string())
            .append_pair("continue", &self.token)
            .finish();
        let all = collection(self.view.namespace);
        format!("{all}?{query}&{}", self.view.query())
    }
}

impl Driver {
    /// Reads a whole list in one request, with a random demand on its revision.
    pub(super) async fn list(&mut self) {
        let view = self.random_view();
        let latest = self.model.latest();
        let earlier = self.random_revision();
        // Each form of the query comes with the exact revision that it demands, if any, and the
        // oldest one that it allows.
        let (query, exact, not_older_than) = match self.rng.random_range(0..5) {
            0 => ("resourceVersion=0".to_owned(), None, 0),
            1 => (
                format!("resourceVersion={earlier}&resourceVersionMatch=NotOlderThan"),
                None,
                earlier,
            ),
            2 | 3 => (
                format!("resourceVersion={earlier}&resourceVersionMatch=Exact"),
                Some(earlier),
                earlier,
            ),
            _ => (String::new(), None, latest),
        };
        let all = collection(view.namespace);
        let path = format!("{all}?{query}&{}", view.query());
        let (status, list) = self.any_client().call("GET", &path, None).await.unwrap();
        assert_eq!(status, 200, "{path}: {list}");
        let revision = version(&list).unwrap();
        assert!(revision >= not_older_than, "{path}: at {revision}");
        assert!(exact.is_none_or(|exact| revision == exact), "{path}");
        let expected = self.model.list(&view, revision);
        assert_eq!(list["items"], json!(expected), "{path} at {revision}");
        self.count(match exact {
            Some(_) => "exact lists",
            None => "lists",
        });
    }

    /// Reads the next page of a list, or the first page of a new list.
    pub(super) async fn page(&mut self) {
        let mut paging = self.take_or_begin_list();
        let path = paging.next_path();
        let (status, page) = self.any_client().call("GET", &path, None).await.unwrap();
        if status == 410 {
            // A list may expire only if its revision is compacted.
            assert!(
                paging.revision.unwrap_or_default() < self.compacted,
                "{path}: {page}"
            );
            self.count("lists expired");
            return;
        }
        assert_eq!(status, 200, "{path}: {page}");
        let revision = version(&page).unwrap();
        if paging.revision.is_none() {
            assert!(revision >= self.model.latest(), "{path}");
            paging.revision = Some(revision);
        }
        assert_eq!(
            Some(revision),
            paging.revision,
            "all pages have the same revision"
        );
        let items = page["items"].as_array().expect("items");
        assert!(items.len() <= paging.limit);
        paging.items.extend(items.iter().cloned());
        let expected = self.model.list(&paging.view, revision);
        assert_eq!(paging.items, expected[..paging.items.len()], "{path}");
        let token = page["metadata"]["continue"].as_str().unwrap_or_default();
        // The server counts the remaining items only for a list without a selector.
        if !paging.view.has_selector() {
            let rest = page["metadata"]["remainingItemCount"].as_u64();
            let expected_rest = u64::try_from(expected.len() - paging.items.len()).unwrap();
            assert_eq!(rest.unwrap_or_default(), expected_rest, "{path}: {page}");
        }
        self.count("pages");
        if token.is_empty() {
            assert_eq!(paging.items, expected, "{path}: the complete list");
            self.count("lists in pages");
        } else {
            token.clone_into(&mut paging.token);
            self.lists.push(paging);
        }
    }

    /// Takes a random list out of the unfinished ones, or begins a new one. The caller puts it back if it has more pages.
    fn take_or_begin_list(&mut self) -> Paging {
        if !self.draw_whether_to_begin_list() {
            let index = self.rng.random_range(0..self.lists.len());
            return self.lists.swap_remove(index);
        }
        let view = self.random_view();
        Paging {
            view,
            limit: self.rng.random_range(1..4),
            revision: None,
            token: String::new(),
            items: Vec::new(),
        }
    }

    /// Whether to begin another list instead of continuing an unfinished one. Before the first write of a run, there is only
    /// one list at a time.
    fn draw_whether_to_begin_list(&mut self) -> bool {
        if self.lists.is_empty() {
            return true;
        }
        if self.lists.len() >= MAX_LISTS {
            return false;
        }
        let wants_another = self.rng.random_bool(0.5);
        wants_another && self.last_write > 0
    }
}
