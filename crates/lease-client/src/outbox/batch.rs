//! Sends the reports and renewals of all leases in one request, which is called a *batch*.
//!
//! A *parcel* is what one lease contributes. Each report or renewal is an *item*, whose body and answer are the same as if
//! it were sent alone.

use std::collections::HashSet;
use std::time::Duration;

use crawl_api::lease_report::BATCH_NAME;
use crawl_api::text::single_line;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::parcel::{Parcel, ParcelAnswers};
use super::report::Purpose;
use crate::client::{renewal_body, report_body};
use crate::{Error, LeaseClient, Notice};

/// The number of different warnings that are remembered, so that the program gets each only once.
const MAX_WARNINGS: usize = 64;

/// The server's response, with one item for each that was sent, in the same order.
#[derive(Deserialize)]
struct Batch {
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    code: u16,
    #[serde(default)]
    body: Value,
    #[serde(default)]
    warnings: Vec<String>,
}

impl Item {
    /// Returns the `status` of the answer, or its error.
    fn into_status<T: DeserializeOwned>(mut self, lease: &str) -> Result<T, Error> {
        let unreadable = |error| Error::invalid_answer(lease, format!("cannot be read: {error}"));
        if self.code < 300 {
            let status = self.body.get_mut("status").map(Value::take);
            return serde_json::from_value(status.unwrap_or_default()).map_err(unreadable);
        }
        let error = kube::Error::Api(serde_json::from_value(self.body).map_err(unreadable)?);
        Err(Error::Request {
            verb: "post",
            error,
        })
    }
}

/// Sends one batch within `limit`, and returns the answers for each parcel. `warnings` has the server's warnings that
/// the program has already got.
pub(super) async fn send(
    client: &LeaseClient,
    parcels: &mut [Parcel],
    warnings: &mut HashSet<String>,
    limit: Duration,
) -> Result<Vec<ParcelAnswers>, Error> {
    let mut items = Vec::new();
    for parcel in &mut *parcels {
        let name = &parcel.keeper.name;
        for report in &mut parcel.reports {
            // Sealing gives the report its sequence number and the lease's latest request counts.
            let body = report_body(report.seal());
            let dry_run = report.is_dry_run();
            items.push(
                json!({"name": name, "subresource": "report", "dryRun": dry_run, "body": body}),
            );
        }
        if parcel.renewal.is_some() {
            items.push(json!({"name": name, "subresource": "renew", "body": renewal_body(None)}));
        }
    }
    let count = items.len();
    let request = client.post(BATCH_NAME, "report", json!({ "items": items }), false);
    let response: Batch = client.within(limit, request).await?;
    if response.items.len() != count {
        return Err(Error::invalid_answer(BATCH_NAME, "lacks items"));
    }
    let mut unread_items = response.items.into_iter();
    let mut answers = Vec::new();
    for parcel in &*parcels {
        answers.push(read_answers(parcel, &mut unread_items, warnings));
    }
    Ok(answers)
}

/// Takes the answers for one parcel from `items`, and passes new warnings on to the program.
fn read_answers(
    parcel: &Parcel,
    items: &mut impl Iterator<Item = Item>,
    seen_warnings: &mut HashSet<String>,
) -> ParcelAnswers {
    let keeper = &parcel.keeper;
    let mut answers = ParcelAnswers::default();
    let mut tell = |item: &Item| {
        for text in &item.warnings {
            if seen_warnings.len() >= MAX_WARNINGS {
                seen_warnings.clear();
            }
            let is_new = seen_warnings.insert(text.clone());
            if is_new {
                let text = single_line(text);
                keeper.client.tell(Notice::Warning { text });
            }
        }
    };
    for (report, item) in parcel.reports.iter().zip(&mut *items) {
        if report.purpose != Purpose::Totals {
            tell(&item);
        }
        let answer = item.into_status(&keeper.name);
        if answer.is_ok() {
            report.acknowledge();
        }
        answers.reports.push(answer);
    }
    if parcel.renewal.is_some()
        && let Some(item) = items.next()
    {
        tell(&item);
        answers.renewal = Some(item.into_status(&keeper.name));
    }
    answers
}
