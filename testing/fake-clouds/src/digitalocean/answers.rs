//! Builds the responses of the fake DigitalOcean: errors, droplets (its machines) and pages of
//! lists.

use serde_json::{Map, Value, json};

use super::state::Droplet;
use super::{catalog, parameter, text};
use crate::discovery::Call;
use crate::faults::InjectedError;
use crate::serve::FakeResponse;

/// The size of a page if the request names none.
const PER_PAGE: usize = 20;

#[derive(Debug)]
pub(super) struct ApiError {
    status: u16,
    id: String,
    pub(super) message: String,
    retry_after: Option<String>,
}

impl ApiError {
    pub(super) fn new(status: u16, id: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            id: id.into(),
            message: message.into(),
            retry_after: None,
        }
    }

    pub(super) fn not_found() -> Self {
        let message = "The resource you requested could not be found.";
        Self::new(404, "not_found", message)
    }

    pub(super) fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(422, "unprocessable_entity", message)
    }

    pub(super) fn into_answer(self) -> FakeResponse {
        let body = json!({"id": self.id, "message": self.message, "request_id": "fake-request"});
        let answer = FakeResponse::json(self.status, &body);
        match self.retry_after {
            Some(after) => answer.with("retry-after", after),
            None => answer,
        }
    }
}

impl From<InjectedError> for ApiError {
    fn from(injected: InjectedError) -> Self {
        Self {
            status: injected.status,
            id: injected.reason,
            message: injected.message,
            retry_after: injected.retry_after,
        }
    }
}

/// Returns a droplet as the API shows it. A new one has no addresses yet. Later its private address comes
/// before the public one.
pub(super) fn droplet(droplet: &Droplet, status: &str, tags: &[String]) -> Value {
    let address =
        |ip: &str, kind| json!({"ip_address": ip, "netmask": "255.255.0.0", "type": kind});
    let mut v4 = Vec::new();
    if status != "new" {
        v4.push(address("10.114.0.2", "private"));
        v4.push(address(&droplet.address, "public"));
    }
    let size = text(&droplet.request, "size");
    let region = droplet.region();
    json!({
        "id": droplet.id,
        "name": droplet.name(),
        "memory": 1024,
        "vcpus": 1,
        "disk": 25,
        "locked": false,
        "status": status,
        "created_at": droplet.created.wall.to_string(),
        "features": [],
        "backup_ids": [],
        "next_backup_window": null,
        "snapshot_ids": [],
        "image": catalog::image(&catalog::identifier(&droplet.request["image"])),
        "volume_ids": [],
        "size": catalog::size(size),
        "size_slug": size,
        "networks": {"v4": v4, "v6": []},
        "region": {"slug": region, "name": region, "available": true, "features": [], "sizes": [size]},
        "tags": tags,
    })
}

/// Returns the page of a list that the call asks for, with at most `max_size` items under the field
/// `key`.
pub(super) fn page(call: &Call<'_>, max_size: u32, key: &str, items: Vec<Value>) -> Value {
    let wanted = parameter(call, "per_page").parse().unwrap_or(PER_PAGE);
    let size = wanted
        .min(usize::try_from(max_size).unwrap_or(wanted))
        .max(1);
    let number: usize = parameter(call, "page").parse().unwrap_or(1);
    let total = items.len();
    let last = total.div_ceil(size);
    let link = |page: usize| json!(format!("https://api.digitalocean.com/v2/{key}?page={page}"));
    let mut pages = Map::new();
    if number > 1 {
        pages.extend([("first".into(), link(1)), ("prev".into(), link(number - 1))]);
    }
    if number < last {
        pages.extend([
            ("next".into(), link(number + 1)),
            ("last".into(), link(last)),
        ]);
    }
    let links = if pages.is_empty() {
        json!({})
    } else {
        json!({"pages": pages})
    };
    let shown = items.into_iter().skip((number - 1) * size).take(size);
    json!({key: shown.collect::<Vec<_>>(), "links": links, "meta": {"total": total}})
}
