//! Finds out which server types can be ordered at Hetzner Cloud, and suggests others for one that cannot.

use jiff::Timestamp;
use runtime_kit::ErrorClass;
use serde::Deserialize;

use super::config::HetznerConfig;
use crate::Error;
use crate::OutOfStock;

#[derive(Debug, Deserialize)]
pub(super) struct ServerType {
    id: u64,
    name: String,
    /// The locations that support it.
    locations: Vec<Offer>,
    prices: Vec<Price>,
}

/// A server type in one location.
#[derive(Debug, Deserialize)]
struct Offer {
    name: String,
    /// False while the type is sold out there.
    available: Option<bool>,
    deprecation: Option<Deprecation>,
}

#[derive(Debug, Deserialize)]
struct Deprecation {
    unavailable_after: Timestamp,
}

#[derive(Debug, Deserialize)]
struct Price {
    location: String,
    price_hourly: Amount,
}

#[derive(Debug, Deserialize)]
struct Amount {
    net: String,
}

impl ServerType {
    /// Whether this text is the name or the ID of the type.
    fn is_named(&self, name: &str) -> bool {
        self.name == name || name.parse() == Ok(self.id)
    }

    /// The offer of a location that supports the type and has not withdrawn it.
    fn offer_in(&self, location: &str, now: Timestamp) -> Option<&Offer> {
        self.locations.iter().find(|offer| {
            let end = offer.deprecation.as_ref();
            offer.name == location && end.is_none_or(|end| now < end.unavailable_after)
        })
    }

    fn can_be_ordered(&self, location: &str, now: Timestamp) -> bool {
        self.offer_in(location, now)
            .is_some_and(|offer| offer.available != Some(false))
    }

    fn price_in(&self, location: &str) -> f64 {
        self.prices
            .iter()
            .find(|price| price.location == location)
            .and_then(|price| price.price_hourly.net.parse().ok())
            .unwrap_or(f64::INFINITY)
    }
}

/// Says what can be ordered instead of a type that a location cannot deliver.
pub(super) fn describe_stock(
    config: &HetznerConfig,
    types: &[ServerType],
    location: &str,
    wanted: Option<&str>,
    now: Timestamp,
) -> OutOfStock {
    let is_wanted = |candidate: &ServerType| wanted.is_some_and(|name| candidate.is_named(name));
    let mut others: Vec<_> = types
        .iter()
        .filter(|other| !is_wanted(other) && other.can_be_ordered(location, now))
        .collect();
    others.sort_by(|a, b| a.price_in(location).total_cmp(&b.price_in(location)));
    others.truncate(OutOfStock::SUGGESTIONS);
    let has_wanted = |other: &str| {
        types
            .iter()
            .any(|candidate| is_wanted(candidate) && candidate.can_be_ordered(other, now))
    };
    let mut stock = OutOfStock::new(location, wanted);
    stock.other_types = others.iter().map(|other| other.name.clone()).collect();
    stock.other_zones = config
        .locations
        .iter()
        .filter(|other| *other != location && has_wanted(other))
        .cloned()
        .collect();
    stock
}

/// Checks the provider's default type. The message of an error names the cheapest types that can be ordered.
///
/// # Errors
/// - [`ErrorClass::Invalid`]: one of the locations does not offer the type.
/// - [`ErrorClass::Quota`]: the type is out of stock in one of them.
pub(super) fn check(
    config: &HetznerConfig,
    types: &[ServerType],
    now: Timestamp,
) -> Result<(), Error> {
    let wanted = &config.server_type;
    let found = types.iter().find(|candidate| candidate.is_named(wanted));
    let stock_in = |location: &str| describe_stock(config, types, location, Some(wanted), now);
    let is_offered = |location: &str| {
        found.is_some_and(|server_type| server_type.offer_in(location, now).is_some())
    };
    if let Some(location) = config
        .locations
        .iter()
        .find(|location| !is_offered(location))
    {
        let names = stock_in(location).other_types.join(", ");
        let remedy = if names.is_empty() {
            "nor can any other, so check hetzner.locations with `hcloud location list`".into()
        } else {
            format!("set hetzner.serverType to another one; the cheapest there are {names}")
        };
        let message = format!("the server type {wanted} cannot be ordered in {location}: {remedy}");
        return Err(Error::new(ErrorClass::Invalid, message));
    }
    let is_in_stock =
        |location: &str| found.is_some_and(|server_type| server_type.can_be_ordered(location, now));
    match config
        .locations
        .iter()
        .find(|location| !is_in_stock(location))
    {
        Some(location) => Err(stock_in(location).into()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A server type that is offered only in `fsn1`. The fields of `offer` replace those of that
    /// offer.
    fn server_type(id: u64, name: &str, price: &str, offer: &Value) -> Value {
        let mut location = json!({"id": 1, "name": "fsn1", "deprecation": null});
        let fields = offer.as_object().unwrap().clone();
        location.as_object_mut().unwrap().extend(fields);
        let price = json!({"location": "fsn1", "price_hourly": {"net": price}});
        json!({"id": id, "name": name, "locations": [location], "prices": [price]})
    }

    /// Checks a configuration with these keys, while `cx23` has this offer in `fsn1`. Returns the
    /// error.
    fn problem(keys: &str, offer: &Value) -> Option<String> {
        let types = json!([
            server_type(1, "ccx63", "10.0000", &json!({})),
            server_type(2, "cx23", "0.0060", offer),
            server_type(3, "cx33", "0.0100", &json!({"available": false})),
            server_type(4, "cpx22", "0.0300", &json!({"available": true})),
            server_type(5, "ccx13", "2.0000", &json!({})),
            server_type(6, "cpx12", "0.0200", &json!({})),
        ]);
        let types: Vec<ServerType> = serde_json::from_value(types).unwrap();
        let config = serde_saphyr::from_str(&format!("{{tokenFile: t, {keys}}}")).unwrap();
        let now = "2026-09-03T00:00:00Z".parse().unwrap();
        let checked = check(&config, &types, now);
        checked.err().map(|error| error.to_string())
    }

    /// An offer that Hetzner Cloud withdraws at this time.
    fn ends(at: &str) -> Value {
        json!({"deprecation": {"announced": "2026-01-01T00:00:00Z", "unavailable_after": at}})
    }

    #[test]
    fn a_type_that_is_sold_out_withdrawn_or_not_supported_is_reported_with_the_cheapest_others() {
        let sold_out = problem("locations: [fsn1]", &json!({"available": false})).unwrap();
        assert!(
            sold_out.starts_with("cx23 is out of stock in fsn1"),
            "{sold_out}"
        );
        assert!(sold_out.ends_with("cpx12, cpx22, ccx13"), "{sold_out}");
        for offer in [ends("2026-09-01T00:00:00Z"), json!({"name": "ash"})] {
            let problem = problem("locations: [fsn1]", &offer).unwrap();
            assert!(
                problem.contains("cx23 cannot be ordered in fsn1"),
                "{problem}"
            );
            assert!(problem.ends_with("cpx12, cpx22, ccx13"), "{problem}");
        }
    }

    #[test]
    fn a_type_can_be_ordered_until_its_end_and_be_named_by_its_id() {
        let later = ends("2026-12-01T00:00:00Z");
        assert_eq!(problem("locations: [fsn1]", &later), None);
        assert_eq!(problem("locations: [fsn1], serverType: '2'", &later), None);
    }

    #[test]
    fn unknown_types_and_locations_are_reported() {
        let unknown = problem("locations: [fsn1], serverType: cx11", &json!({})).unwrap();
        assert!(unknown.ends_with("cx23, cpx12, cpx22"), "{unknown}");
        let unknown = problem("locations: [fsn1, fsn2]", &json!({})).unwrap();
        assert!(unknown.contains("in fsn2: nor can any other"), "{unknown}");
    }
}
