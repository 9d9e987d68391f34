//! Numbers with their nouns.

use std::fmt::Display;

/// Writes a number with its noun, such as `1 lease`, `2 leases` or `2 proxies`.
pub fn count(number: impl Display, noun: &str) -> String {
    let several = match noun {
        "proxy" => "proxies".to_owned(),
        _ => format!("{noun}s"),
    };
    count_with(number, noun, &several)
}

/// Writes a number with the given singular or plural, such as `1 lease has` or `2 leases have`.
pub fn count_with(number: impl Display, one: &str, several: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { one } else { several })
}
