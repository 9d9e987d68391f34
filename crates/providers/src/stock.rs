//! Describes a machine type that a cloud has run out of, with what can be ordered instead.

use std::fmt;

/// A zone cannot deliver a machine type at present. It is displayed with its remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
            "{machine_type} is out of stock in {zone}, so name another zone or machineType in a placement"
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
