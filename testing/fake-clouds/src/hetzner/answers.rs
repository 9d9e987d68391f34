//! Builds the responses of the fake Hetzner Cloud: errors, servers, server types, pages of lists,
//! and *actions*, the background tasks that create, start and delete servers. Fields that the
//! operator does not read have fixed values.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::checks::{LOCATIONS, SERVER_TYPES};
use super::state::{Action, Server, text};
use crate::faults::InjectedError;

const ID_OF_UNKNOWN_NAME: u64 = 99;

/// An error of the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ApiError {
    pub(super) status: u16,
    pub(super) code: String,
    pub(super) message: String,
    pub(super) field: Option<&'static str>,
    pub(super) retry_after: Option<String>,
}

impl ApiError {
    pub(super) fn new(status: u16, code: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            code: code.into(),
            message: message.into(),
            field: None,
            retry_after: None,
        }
    }

    pub(super) fn invalid(field: &'static str, what: &str) -> Self {
        Self {
            field: Some(field),
            ..Self::new(
                422,
                "invalid_input",
                format!("invalid input in field '{field}': {what}"),
            )
        }
    }

    pub(super) fn not_found(kind: &str, id: u64) -> Self {
        Self::new(404, "not_found", format!("{kind} with ID '{id}' not found"))
    }

    pub(super) fn body(&self) -> Value {
        let Self {
            status: _,
            code,
            message,
            field,
            retry_after: _,
        } = self;
        let details = match field {
            Some(name) if code == "uniqueness_error" => json!({"fields": [{"name": name}]}),
            Some(name) => json!({"fields": [{"name": name, "messages": [message]}]}),
            None => json!({}),
        };
        json!({"error": {"code": code, "message": message, "details": details}})
    }
}

impl From<InjectedError> for ApiError {
    fn from(refusal: InjectedError) -> Self {
        let InjectedError {
            status,
            reason,
            detailed_reason: _,
            message,
            retry_after,
        } = refusal;
        Self {
            retry_after,
            ..Self::new(status, &reason, message)
        }
    }
}

fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// The ID of a location or a server type, which is its position among `names`, counted from 1.
fn id_of(names: &[&str], name: &str) -> u64 {
    let index = names.iter().position(|each| *each == name);
    index
        .and_then(|index| u64::try_from(index).ok())
        .map_or(ID_OF_UNKNOWN_NAME, |index| index + 1)
}

fn location(name: &str) -> Value {
    json!({
        "id": id_of(&LOCATIONS, name),
        "name": name,
        "description": format!("Location {name}"),
        "country": "DE",
        "city": "Falkenstein",
        "latitude": 50.476_12,
        "longitude": 12.370_071,
        "network_zone": "eu-central",
    })
}

/// The prices are invented, and only their order follows the real ones.
fn price_per_hour(server_type: &str) -> &'static str {
    match server_type {
        "cax11" => "0.0104",
        "cx33" => "0.0144",
        "cpx12" => "0.0192",
        "cpx11" | "cpx22" => "0.0320",
        _ => "0.0096",
    }
}

/// `is_available` says whether a location has the type in stock.
pub(super) fn server_type(name: &str, is_available: impl Fn(&str) -> bool) -> Value {
    let locations = LOCATIONS.map(|location| {
        json!({
            "id": id_of(&LOCATIONS, location),
            "name": location,
            "available": is_available(location),
            "recommended": false,
            "deprecation": null,
        })
    });
    let amount = json!({"net": price_per_hour(name), "gross": price_per_hour(name)});
    let prices = LOCATIONS.map(|location| {
        json!({
            "location": location,
            "price_hourly": amount,
            "price_monthly": amount,
            "included_traffic": 21_990_232_555_520_u64,
            "price_per_tb_traffic": amount,
        })
    });
    json!({
        "id": id_of(&SERVER_TYPES, name),
        "name": name,
        "description": name.to_ascii_uppercase(),
        "category": "Shared vCPU",
        "cores": 2,
        "memory": 4,
        "disk": 40,
        "deprecated": false,
        "deprecation": null,
        "locations": locations,
        "prices": prices,
        "storage_type": "local",
        "cpu_type": "shared",
        "architecture": "x86",
    })
}

fn image(name: &str) -> Value {
    json!({
        "id": 114_690_387,
        "type": "system",
        "status": "available",
        "name": name,
        "description": name,
        "image_size": null,
        "disk_size": 5,
        "created": "2023-06-13T06:00:02Z",
        "created_from": null,
        "bound_to": null,
        "os_flavor": "debian",
        "os_version": "12",
        "rapid_deploy": true,
        "protection": {"delete": false},
        "deprecated": null,
        "deleted": null,
        "labels": {},
        "architecture": "x86",
    })
}

pub(super) fn server(server: &Server, status: &str) -> Value {
    let Server {
        id,
        name,
        location: place,
        body,
        created,
        ipv4,
        ..
    } = server;
    let list = |field: &str| body.get(field).and_then(Value::as_array).cloned();
    let networks = list("networks").unwrap_or_default();
    let firewalls = list("firewalls").unwrap_or_default();
    let has_ipv6 = body.pointer("/public_net/enable_ipv6") != Some(&json!(false));
    let ipv4 = ipv4.as_ref().map(|ip| {
        let dns = format!("static.{ip}.clients.your-server.de");
        json!({"id": id + 1, "ip": ip, "blocked": false, "dns_ptr": dns})
    });
    let ipv6 = has_ipv6.then(|| {
        let ip = format!("2001:db8:{:x}:{:x}::/64", id >> 16 & 0xffff, id & 0xffff);
        json!({"id": id + 2, "ip": ip, "blocked": false, "dns_ptr": []})
    });
    json!({
        "id": id,
        "name": name,
        "status": status,
        "created": time(*created),
        "public_net": {
            "ipv4": ipv4,
            "ipv6": ipv6,
            "floating_ips": [],
            "firewalls": firewalls
                .iter()
                .map(|each| json!({"id": each["firewall"], "status": "applied"}))
                .collect::<Vec<_>>(),
        },
        "private_net": networks
            .iter()
            .map(|network| json!({
                "network": network, "ip": "10.0.0.2", "alias_ips": [],
                "mac_address": "86:00:ff:2a:7d:e1",
            }))
            .collect::<Vec<_>>(),
        "server_type": server_type(&text(body, "server_type"), |_| true),
        "location": location(place),
        "image": image(&text(body, "image")),
        "iso": null,
        "rescue_enabled": false,
        "locked": false,
        "backup_window": null,
        "outgoing_traffic": 0,
        "ingoing_traffic": 0,
        "included_traffic": 21_990_232_555_520_u64,
        "protection": {"delete": false, "rebuild": false},
        "labels": body.get("labels").cloned().unwrap_or_else(|| json!({})),
        "volumes": [],
        "load_balancers": [],
        "primary_disk_size": 40,
        "placement_group": null,
    })
}

pub(super) fn action(action: &Action, done: bool) -> Value {
    let Action {
        id,
        command,
        server,
        started,
        ends: _,
        failure,
    } = action;
    // A failure shows only when the action is done.
    let failure = if done { failure.as_ref() } else { None };
    json!({
        "id": id,
        "command": command,
        "status": match (done, failure) {
            (false, _) => "running",
            (true, None) => "success",
            (true, Some(_)) => "error",
        },
        "progress": if done { 100 } else { 0 },
        "started": time(*started),
        "finished": done.then(|| time(*started)),
        "resources": [{"id": server, "type": "server"}],
        "error": failure.map(|failure| json!({"code": failure.code, "message": failure.message})),
    })
}

/// A page of a list. The first is 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Page {
    pub(super) number: usize,
    pub(super) size: usize,
}

impl Page {
    /// Builds the response with this page of `all`, under the field `key`.
    pub(super) fn of(self, key: &str, all: Vec<Value>) -> Value {
        let Self { number, size } = self;
        let total = all.len();
        let last = total.div_ceil(size).max(1);
        let items: Vec<_> = all
            .into_iter()
            .skip(number.saturating_sub(1).saturating_mul(size))
            .take(size)
            .collect();
        json!({
            key: items,
            "meta": {"pagination": {
                "page": number,
                "per_page": size,
                "previous_page": (number > 1).then(|| number - 1),
                "next_page": (number < last).then_some(number + 1),
                "last_page": last,
                "total_entries": total,
            }},
        })
    }
}
