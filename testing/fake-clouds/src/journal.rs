//! Counts the calls that a fake cloud receives, and records *violations*: requests and responses that
//! do not match the public description of the real API. Tests read both at these paths:
//!
//! | request | answer |
//! |---|---|
//! | `GET /fake/calls` | number of calls of each method |
//! | `GET /fake/violations` | requests and responses that violate the description |

use std::collections::BTreeMap;

use http::Method as Verb;
use parking_lot::Mutex;
use serde_json::json;

use crate::serve::{FakeResponse, Request};

#[derive(Debug, Default)]
pub(crate) struct Journal {
    calls: Mutex<BTreeMap<String, u64>>,
    violations: Mutex<Vec<String>>,
}

impl Journal {
    pub(crate) fn record_call(&self, method: &str) {
        *self.calls.lock().entry(method.to_owned()).or_default() += 1;
    }

    pub(crate) fn record_violation(&self, what: String) {
        self.violations.lock().push(what);
    }

    /// Answers a request for one of the two paths above, and returns `None` for other paths.
    pub(crate) fn answer(&self, request: &Request) -> Option<FakeResponse> {
        match (&request.verb, request.path.as_str()) {
            (&Verb::GET, "/fake/calls") => {
                Some(FakeResponse::json(200, &json!(*self.calls.lock())))
            },
            (&Verb::GET, "/fake/violations") => {
                Some(FakeResponse::json(200, &json!(*self.violations.lock())))
            },
            (_, _) => None,
        }
    }
}
