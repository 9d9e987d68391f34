//! Distinguishes a cloud that has run out of a machine type from an account that has reached its quota. In the conditions of
//! a Proxy, both have the reason `QuotaExceeded`, so the difference is in the message.
//! This module writes that part of the message, and finds it again.

use std::fmt;

use crate::conditions;
use crate::proxy::Proxy;

/// The words that only the message about a lack of stock has.
const OUT_OF_STOCK: &str = "is out of stock in";
/// Separates an error from its cause in a message.
const SEPARATOR: &str = ": ";

/// A zone cannot deliver a machine type at present. It is displayed with its remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutOfStock {
    /// The zone that has refused the machine.
    pub zone: String,
    /// The machine type, if it is known.
    pub machine_type: Option<String>,
    /// The cheapest types that the zone has, if the cloud tells.
    pub other_types: Vec<String>,
    /// Other zones that have the type, if the cloud tells.
    pub other_zones: Vec<String>,
}

impl OutOfStock {
    /// How many other types a remedy names.
    pub const SUGGESTIONS: usize = 3;

    /// A lack of stock without known alternatives.
    pub fn new(zone: &str, machine_type: Option<&str>) -> Self {
        Self {
            zone: zone.to_owned(),
            machine_type: machine_type.map(str::to_owned),
            ..Self::default()
        }
    }
}

impl fmt::Display for OutOfStock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let zone = &self.zone;
        let machine_type = self.machine_type.as_deref().unwrap_or("the machine type");
        write!(
            f,
            "{machine_type} {OUT_OF_STOCK} {zone}, so name another zone or machineType in a placement"
        )?;
        if !self.other_types.is_empty() {
            write!(
                f,
                ". In {zone}, you can order {}",
                self.other_types.join(", ")
            )?;
        }
        if !self.other_zones.is_empty() {
            let zones = self.other_zones.join(", ");
            write!(f, ". You can order {machine_type} in {zones}")?;
        }
        Ok(())
    }
}

/// Finds the text of an [`OutOfStock`] in the message of an error or a condition.
pub fn find_remedy(message: &str) -> Option<&str> {
    message
        .split(SEPARATOR)
        .find(|part| part.contains(OUT_OF_STOCK))
}

/// The text of the [`OutOfStock`] that keeps this proxy from getting a machine.
pub fn remedy_for(proxy: &Proxy) -> Option<&str> {
    find_remedy(&proxy.condition(conditions::PROVISIONED)?.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_is_found_between_an_error_and_its_cause() {
        let mut stock = OutOfStock::new("fsn1", Some("cx23"));
        stock.other_types = vec!["cpx12".into(), "cpx22".into()];
        stock.other_zones = vec!["nbg1".into()];
        let message = format!("cannot create server a: {stock}: the cloud answers: no (id 17)");
        assert_eq!(
            find_remedy(&message),
            Some(
                "cx23 is out of stock in fsn1, so name another zone or machineType in a placement. In fsn1, you can \
                 order cpx12, cpx22. You can order cx23 in nbg1"
            )
        );
        assert_eq!(find_remedy("cannot create server a: limit reached"), None);
    }
}
