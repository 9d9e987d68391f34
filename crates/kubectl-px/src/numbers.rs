//! Formats and rounds bytes, money and rates for people.

use crawl_api::usage::Money;

/// Formats bytes with two decimal places and a unit. The units are powers of 1,000, as for
/// `pricePerGB`.
pub(crate) fn decimal_bytes(bytes: u64) -> String {
    let units = [("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1_000)];
    match units.into_iter().find(|(_, size)| bytes >= *size) {
        Some((unit, size)) => format!("{}.{:02}{unit}", bytes / size, bytes % size * 100 / size),
        None => format!("{bytes}B"),
    }
}

pub(crate) fn decimal_money(amount: Money) -> String {
    decimal_number(amount.to_f64())
}

/// Formats a number with two decimal places. Each zero after the point adds a place, so that a
/// small amount does not look like nothing.
pub(crate) fn decimal_number(number: f64) -> String {
    // A positive number has a zero after the point for each of 0.1, 0.01 and so on that it is below.
    let limits = (1..15).map(|places| 0.1_f64.powi(places));
    let zeros = limits
        .filter(|limit| number > 0.0 && number < *limit)
        .count();
    let places = 2 + zeros;
    format!("{number:.places$}")
}

/// Keeps three significant digits, and all digits before the point.
pub(crate) fn rounded(number: f64) -> f64 {
    with_digits(number, 3.0)
}

/// Keeps two significant digits and all digits before the point, which reads better in a sentence.
pub(crate) fn short(number: f64) -> f64 {
    with_digits(number, 2.0)
}

/// Rounds to this number of significant `digits`, but never before the point, and to at most six
/// decimal places.
fn with_digits(number: f64, digits: f64) -> f64 {
    let exponent = number.log10().floor();
    let decimals = (digits - 1.0 - exponent).clamp(0.0, 6.0);
    let scale = 10_f64.powf(decimals).round();
    (number * scale).round() / scale
}
