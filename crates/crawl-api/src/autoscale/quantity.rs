//! Parses numbers in Kubernetes' notation, such as `100`, `"2.5"`, `"500m"` or `"2Ki"`.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// The value of a quantity. None if it is not one.
pub fn parse(quantity: &IntOrString) -> Option<f64> {
    let text = match quantity {
        IntOrString::Int(number) => return Some(f64::from(*number)),
        IntOrString::String(text) => text,
    };
    let is_digit = |c: char| c.is_ascii_digit() || c == '.';
    let unsigned = text.trim_start_matches(['+', '-']);
    let suffix = unsigned.trim_start_matches(is_digit);
    let number: f64 = text.strip_suffix(suffix)?.parse().ok()?;
    let exponent = || suffix.strip_prefix(['e', 'E'])?.parse().ok();
    let factor = match suffix {
        "n" => 1e-9,
        "u" => 1e-6,
        "m" => 1e-3,
        "" => 1.0,
        "k" => 1e3,
        "M" => 1e6,
        "G" => 1e9,
        "T" => 1e12,
        "P" => 1e15,
        "E" => 1e18,
        "Ki" => 1024_f64,
        "Mi" => 1024_f64.powi(2),
        "Gi" => 1024_f64.powi(3),
        "Ti" => 1024_f64.powi(4),
        "Pi" => 1024_f64.powi(5),
        "Ei" => 1024_f64.powi(6),
        _ => 10_f64.powi(exponent()?),
    };
    Some(number * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_the_values_that_kubernetes_gives_them() {
        for (text, value) in [
            ("100", Some(100.0)),
            ("2.5", Some(2.5)),
            ("500m", Some(0.5)),
            ("2k", Some(2000.0)),
            ("2Ki", Some(2048.0)),
            ("3E", Some(3e18)),
            ("3e2", Some(300.0)),
            ("3E-2", Some(0.03)),
            ("-1", Some(-1.0)),
            ("", None),
            ("m", None),
            ("1.2.3", None),
            ("1 k", None),
            ("NaN", None),
            ("inf", None),
        ] {
            let parsed = parse(&IntOrString::String(text.into()));
            let is_equal = match (parsed, value) {
                (Some(parsed), Some(value)) => (parsed - value).abs() <= value.abs() * 1e-12,
                (parsed, value) => parsed == value,
            };
            assert!(is_equal, "{text}: {parsed:?}");
        }
        assert_eq!(parse(&IntOrString::Int(7)), Some(7.0));
    }
}
