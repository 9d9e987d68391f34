//! Reads the response to a query of Prometheus, or of a server with the same API.

use http::StatusCode;
use scaling::MetricFailure;
use serde::Deserialize;

/// The length to which texts of the server are shortened.
const MAX_TEXT_BYTES: usize = 500;

/// The prefix of hints about the query, which Thanos puts among the warnings. They say nothing about the data.
const HINT: &str = "PromQL info:";

/// The value of a query.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Value {
    pub(super) number: f64,
    /// The time of the evaluation, in seconds since the Unix epoch by the clock of the server.
    pub(super) evaluated: f64,
    /// Why data may be missing in it.
    pub(super) warning: Option<String>,
}

/// Why a query has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(super) struct QueryError {
    pub(super) failure: MetricFailure,
    pub(super) message: String,
}

impl QueryError {
    pub(super) fn new(failure: MetricFailure, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { failure, message }
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(MetricFailure::Unavailable, message)
    }
}

/// Returns the single number in a response, or an error that tells the user why it has none.
pub(super) fn read(status: StatusCode, body: &[u8]) -> Result<Value, QueryError> {
    if status.is_redirection() {
        let message = "the server redirects: correct the url of the metric source";
        return Err(QueryError::unavailable(message));
    }
    let problem = match serde_json::from_slice(body) {
        Ok(QueryResponse::Success {
            data,
            warnings,
            is_partial,
        }) if status == StatusCode::OK => {
            let warning = find_warning(warnings.unwrap_or_default(), is_partial);
            return read_data(data, warning);
        },
        Ok(QueryResponse::Success { .. }) => format!("HTTP {status}"),
        Ok(QueryResponse::Error { error }) => runtime_kit::shortened(&error, MAX_TEXT_BYTES),
        Err(_) => describe_other_body(status, body),
    };
    Err(QueryError::unavailable(problem))
}

/// Describes a body that is no response of Prometheus. Plain text is quoted, because a gateway may say there what the request
/// lacks, such as the header of a tenant.
fn describe_other_body(status: StatusCode, body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if status.is_success() || text.is_empty() || text.starts_with('<') {
        format!("HTTP {status}, and the answer is not from Prometheus")
    } else {
        format!(
            "HTTP {status}: {}",
            runtime_kit::shortened(&text, MAX_TEXT_BYTES)
        )
    }
}

fn find_warning(mut warnings: Vec<String>, is_partial: bool) -> Option<String> {
    warnings.retain(|warning| !warning.starts_with(HINT));
    if warnings.is_empty() {
        return is_partial.then(|| "the response is partial".to_owned());
    }
    let text = runtime_kit::shortened(&warnings.join("; "), MAX_TEXT_BYTES);
    Some(format!("Prometheus warns that data may be missing: {text}"))
}

#[derive(Deserialize)]
#[serde(tag = "status", rename_all = "lowercase")]
enum QueryResponse {
    Success {
        data: Data,
        #[serde(default)]
        warnings: Option<Vec<String>>,
        /// VictoriaMetrics sets it instead of `warnings`.
        #[serde(default, rename = "isPartial")]
        is_partial: bool,
    },
    Error {
        error: String,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Data {
    result_type: String,
    result: serde_json::Value,
}

/// The time of the evaluation, and the number as text.
type Point = (f64, String);

#[derive(Deserialize)]
struct Series {
    /// Absent for native histograms.
    value: Option<Point>,
}

/// Takes the single number from a successful response.
fn read_data(data: Data, warning: Option<String>) -> Result<Value, QueryError> {
    let (evaluated, text): Point = match data.result_type.as_str() {
        "scalar" => serde_json::from_value(data.result).map_err(|_| not_from_prometheus())?,
        "vector" => read_vector(data.result, warning.as_deref())?,
        _ => return Err(not_a_number()),
    };
    Ok(Value {
        number: text.parse().map_err(|_| not_from_prometheus())?,
        evaluated,
        warning,
    })
}

/// Takes the point of a vector's only series.
fn read_vector(result: serde_json::Value, warning: Option<&str>) -> Result<Point, QueryError> {
    let mut all_series: Vec<Series> =
        serde_json::from_value(result).map_err(|_| not_from_prometheus())?;
    let count = all_series.len();
    if count > 1 {
        let message =
            format!("the answer has {count} values: aggregate them, for example with sum()");
        return Err(QueryError::new(MetricFailure::SeveralValues, message));
    }
    match all_series.pop() {
        Some(series) => series.value.ok_or_else(not_a_number),
        None => Err(no_value(warning)),
    }
}

/// The error for an empty answer. A MetricProfile may take `Empty` for 0. With a warning, data may be missing, so the failure is
/// `Unavailable`.
fn no_value(warning: Option<&str>) -> QueryError {
    match warning {
        Some(warning) => QueryError::unavailable(format!("the answer has no value, and {warning}")),
        None => QueryError::new(MetricFailure::Empty, "the query has returned no series"),
    }
}

fn not_a_number() -> QueryError {
    QueryError::unavailable("the query must have a number, not a range, a string or a histogram")
}

fn not_from_prometheus() -> QueryError {
    QueryError::unavailable("the answer is not from Prometheus")
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use super::*;

    /// Returns the number in a response, and whether it has a warning.
    fn parse(body: &str) -> Result<(f64, bool), MetricFailure> {
        match read(StatusCode::OK, body.as_bytes()) {
            Ok(value) => Ok((value.number, value.warning.is_some())),
            Err(error) => Err(error.failure),
        }
    }

    #[test]
    fn an_answer_has_exactly_one_value() {
        let vector = |series: &str| {
            format!(
                r#"{{"status":"success","data":{{"resultType":"vector","result":[{series}]}}}}"#
            )
        };
        let one = r#"{"metric":{},"value":[1.5,"90"]}"#;
        for (body, answer) in [
            (vector(one), Ok((90.0, false))),
            (vector(""), Err(MetricFailure::Empty)),
            (vector(&format!("{one},{one}")), Err(MetricFailure::SeveralValues)),
            (
                vector(r#"{"metric":{},"histogram":[1.5,{}]}"#),
                Err(MetricFailure::Unavailable),
            ),
            (
                r#"{"status":"success","data":{"resultType":"scalar","result":[1.5,"7"]},"warnings":["x"]}"#.into(),
                Ok((7.0, true)),
            ),
            (
                r#"{"status":"success","isPartial":true,"data":{"resultType":"scalar","result":[1.5,"7"]}}"#.into(),
                Ok((7.0, true)),
            ),
            (
                r#"{"status":"success","data":{"resultType":"matrix","result":[]}}"#.into(),
                Err(MetricFailure::Unavailable),
            ),
            (
                r#"{"status":"error","errorType":"bad_data","error":"parse error"}"#.into(),
                Err(MetricFailure::Unavailable),
            ),
            ("<html>".into(), Err(MetricFailure::Unavailable)),
        ] {
            assert_eq!(parse(&body), answer, "{body}");
        }
    }

    #[test]
    fn values_that_are_not_finite_are_parsed_and_refused_later() {
        for (text, expected) in [
            ("NaN", f64::NAN),
            ("+Inf", f64::INFINITY),
            ("-Inf", f64::NEG_INFINITY),
        ] {
            let body = format!(
                r#"{{"status":"success","data":{{"resultType":"scalar","result":[1,"{text}"]}}}}"#
            );
            let value = read(StatusCode::OK, body.as_bytes()).unwrap().number;
            assert_eq!(
                value.total_cmp(&expected),
                Ordering::Equal,
                "{text}: {value}"
            );
        }
    }
}
