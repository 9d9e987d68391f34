//! Finds out which *sizes*, DigitalOcean's machine types, can be ordered.
//!
//! The API lists the regions in which a size can be created now, and does not say why another region lacks it.

use serde::Deserialize;

use super::config::DigitalOceanConfig;
use crate::OutOfStock;

#[derive(Deserialize)]
pub(super) struct Size {
    /// The name of the size, such as `s-1vcpu-1gb`.
    slug: String,
    available: bool,
    regions: Vec<String>,
    price_monthly: f64,
}

impl Size {
    fn can_be_ordered(&self, region: &str) -> bool {
        self.available && self.regions.iter().any(|each| each == region)
    }
}

/// The names of the cheapest sizes that `fits` accepts, the cheapest first.
fn cheapest(sizes: &[Size], fits: impl Fn(&Size) -> bool) -> Vec<String> {
    let mut fitting: Vec<_> = sizes.iter().filter(|size| fits(size)).collect();
    fitting.sort_by(|one, other| one.price_monthly.total_cmp(&other.price_monthly));
    fitting.truncate(OutOfStock::SUGGESTIONS);
    fitting.iter().map(|size| size.slug.clone()).collect()
}

/// Whether the size with this name can be ordered in this region.
fn is_in_stock(sizes: &[Size], slug: &str, region: &str) -> bool {
    sizes
        .iter()
        .any(|size| size.slug == slug && size.can_be_ordered(region))
}

/// Says what can be ordered instead of a size that a region cannot deliver.
pub(super) fn describe_stock(
    config: &DigitalOceanConfig,
    sizes: &[Size],
    region: &str,
    wanted: &str,
) -> OutOfStock {
    let mut stock = OutOfStock::new(region, Some(wanted));
    stock.other_types = cheapest(sizes, |size| {
        size.slug != wanted && size.can_be_ordered(region)
    });
    stock.other_zones = config
        .regions
        .iter()
        .filter(|other| *other != region && is_in_stock(sizes, wanted, other))
        .cloned()
        .collect();
    stock
}

/// Describes the first region that lacks the provider's default size.
pub(super) fn find_lack_of_stock(
    config: &DigitalOceanConfig,
    sizes: &[Size],
) -> Option<OutOfStock> {
    let region = config
        .regions
        .iter()
        .find(|region| !is_in_stock(sizes, &config.size, region))?;
    Some(describe_stock(config, sizes, region, &config.size))
}

/// Finds a size or a region in the configuration that the API does not know.
pub(super) fn find_mistake(config: &DigitalOceanConfig, sizes: &[Size]) -> Option<String> {
    let has_sizes = |region: &str| sizes.iter().any(|size| size.can_be_ordered(region));
    if let Some(region) = config.regions.iter().find(|region| !has_sizes(region)) {
        return Some(format!(
            "no size is available in {region}: choose digitalocean.regions from `doctl compute region list`"
        ));
    }
    if sizes.iter().any(|size| size.slug == config.size) {
        return None;
    }
    let default_region = config.regions.first()?;
    let others = cheapest(sizes, |size| size.can_be_ordered(default_region));
    Some(format!(
        "size {} is not available: set digitalocean.size to {}",
        config.size,
        others.join(" or ")
    ))
}
