//! Recognises when a vendor's JSON has only one page of a longer list of proxies. The fields around the list show that, such as
//! `next` or `total`.

use serde_json::{Map, Value};

use super::{Unused, record};

/// The names of inner objects that may describe the pages. All names in this file are as [`record::normalize`] writes them.
const PAGINATION_OBJECTS: &[&str] = &[
    "cursor",
    "cursors",
    "info",
    "links",
    "meta",
    "metadata",
    "page",
    "pageinfo",
    "pager",
    "pages",
    "pagination",
    "paging",
    "resultinfo",
];

/// What the responses in a file say about the whole list. A file may have all pages, one after another.
#[derive(Default)]
pub(super) struct Pages {
    /// The number of responses that have been read completely.
    responses: usize,
    /// The least number of pages that the list has.
    last_page: usize,
    /// The least number of proxies that the list has.
    total: usize,
    refers_to_other_page: bool,
}

impl Pages {
    /// Records what the fields of `envelope`, an object around the list, say about pages and totals.
    pub(super) fn read(&mut self, envelope: &Map<String, Value>) {
        for (name, value) in envelope {
            let name = record::normalize(name);
            if PAGINATION_OBJECTS.contains(&name.as_str())
                && let Some(inner) = value.as_object()
            {
                self.read(inner);
            }
            match &*name {
                "next" | "nextpage" | "nextpageurl" | "nexturl" | "nextlink" | "nextcursor"
                | "nexttoken" | "nextpagetoken" | "hasmore" | "hasnext" | "hasnextpage"
                | "nextoffset" | "continuationtoken" | "odatanextlink" => {
                    self.refers_to_other_page |= is_set(value);
                },
                "links" => {
                    self.refers_to_other_page |= has_next_link(value);
                },
                "prev" | "previous" | "prevpage" | "previouspage" | "prevpageurl"
                | "haspreviouspage" | "offset" => {
                    // Only the first response counts, because a later one may refer to the response before it in the file.
                    self.refers_to_other_page |= self.responses == 0 && is_set(value);
                },
                "page" | "currentpage" | "pages" | "lastpage" | "totalpages" | "pagecount" => {
                    self.last_page = self.last_page.max(number_or_zero(value));
                },
                "count" | "listcount" | "total" | "totalcount" | "totalelements"
                | "totalentries" | "totalitems" | "totalproxies" | "totalrecords"
                | "totalresults" => {
                    self.total = self.total.max(number_or_zero(value));
                },
                _ => {},
            }
        }
    }

    pub(super) fn end_response(&mut self) {
        self.responses += 1;
    }

    /// Checks that the entries that were found are the whole list.
    pub(super) fn check(&self, found: usize) -> Result<(), Unused> {
        let total = self.total;
        if total > found {
            Err(Unused::Partial { found, total })
        } else if self.refers_to_other_page || self.last_page > self.responses {
            Err(Unused::Paginated)
        } else {
            Ok(())
        }
    }
}

/// Reads a number that may be written as a text, such as `"10"`. Any other value counts as 0.
fn number_or_zero(value: &Value) -> usize {
    match value.as_str() {
        Some(text) => text.parse().unwrap_or(0),
        None => value.to_string().parse().unwrap_or(0),
    }
}

/// Whether a value is an array with a link such as `{"rel": "next", "href": "?page=2"}`.
fn has_next_link(value: &Value) -> bool {
    let Some(links) = value.as_array() else {
        return false;
    };
    links
        .iter()
        .any(|link| link["rel"] == "next" && is_set(&link["href"]))
}

/// Whether a value means "yes" or refers to something, unlike `null`, `false`, 0, an empty text or a list.
pub(super) fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Array(_) => false,
        Value::Bool(value) => *value,
        Value::Number(_) => *value != 0,
        Value::String(text) => !["", "0", "false"].contains(&text.as_str()),
        Value::Object(fields) => fields.values().any(is_set),
    }
}
