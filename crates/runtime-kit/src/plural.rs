//! Numbers with their nouns.

use std::fmt::Display;

/// `1 lease`, `2 leases`, `2 proxies`.
pub fn count(number: impl Display, noun: &str) -> String {
    let several = match noun {
        "proxy" => "proxies".to_owned(),
        _ => format!("{noun}s"),
    };
    count_with(number, noun, &several)
}

/// `1 lease has`, `2 leases have`.
pub fn count_with(number: impl Display, one: &str, several: &str) -> String {
    let number = number.to_string();
    format!("{number} {}", if number == "1" { one } else { several })
}
