//! Reads `POST http://px.invalid/report` and `/rotate`. Their fields are in the query, in a form or in a JSON object.

use std::time::Duration;

use http::{Method, Request, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use lease_client::{AfterReport, ReportResult};
use serde_json::{Map, Value};

use crate::destination::CONTROL_HOST;
use crate::fleet::Report;
use crate::refusal::{Kind, Refusal};
use crate::user::parse_site;

const MAX_BODY_BYTES: usize = 8 * 1024;

pub(super) async fn read(request: Request<Incoming>, limit: Duration) -> Result<Report, Refusal> {
    let invalid = |text: &str| Kind::InvalidRequest.because(text);
    let (head, body) = request.into_parts();
    let is_rotation = match (&head.method, head.uri.path()) {
        (&Method::POST, "/report") => false,
        (&Method::POST, "/rotate") => true,
        _ => {
            return Err(invalid(&format!(
                "{CONTROL_HOST} has only POST /report and POST /rotate"
            )));
        },
    };
    // Browsers add it to each POST of a page. A site that is crawled must not be able to report bans.
    if head.headers.contains_key(header::ORIGIN) {
        return Err(invalid(
            "web pages may not report: send the request without the header Origin",
        ));
    }
    let body = tokio::time::timeout(limit, Limited::new(body, MAX_BODY_BYTES).collect()).await;
    let body =
        body.map_err(|_| Kind::HandshakeTimeout.because("the body was not complete in time"))?;
    let body = body
        .map_err(|_| invalid("the body is incomplete or larger than 8 KiB"))?
        .to_bytes();
    parse(is_rotation, head.uri.query().unwrap_or_default(), &body)
        .map_err(|problem| invalid(&problem))
}

fn fields(query: &str, body: &[u8]) -> Result<Vec<(String, String)>, String> {
    let form = |bytes| url::form_urlencoded::parse(bytes).into_owned();
    let mut fields: Vec<_> = form(query.as_bytes()).collect();
    let body = body.trim_ascii();
    if body.starts_with(b"{") {
        let object: Map<String, Value> =
            serde_json::from_slice(body).map_err(|_| "the body is invalid JSON")?;
        let given = object.into_iter().filter(|(_, value)| !value.is_null());
        fields.extend(given.map(|(name, value)| {
            (
                name,
                value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned),
            )
        }));
    } else {
        fields.extend(form(body));
    }
    Ok(fields)
}

fn parse(is_rotation: bool, query: &str, body: &[u8]) -> Result<Report, String> {
    let mut report = Report {
        is_rotation,
        ..Report::default()
    };
    let (spec, mut result) = (&mut report.spec, None);
    for (name, value) in fields(query, body)? {
        let is_repeated = match (name.as_str(), is_rotation) {
            ("target" | "site", _) => {
                let host = parse_site(&value).map_err(|error| format!("{name} {error}"))?;
                spec.target.replace(host).is_some()
            },
            ("exit", _) => report.exit.replace(value).is_some(),
            ("port", _) => {
                let port = value.parse().ok().filter(|port| *port > 0);
                let port = port.ok_or("port must be the local port of a connection, 1 to 65535")?;
                report.port.replace(port).is_some()
            },
            ("result", false) => result.replace(parse_result(&value)?).is_some(),
            ("httpStatus", false) => {
                let status = value
                    .parse()
                    .ok()
                    .filter(|status| (100..=599).contains(status));
                spec.http_status
                    .replace(status.ok_or("httpStatus must be 100 to 599")?)
                    .is_some()
            },
            ("retryAfterSeconds", false) => {
                let seconds: u32 = value
                    .parse()
                    .map_err(|_| "retryAfterSeconds must be a number of seconds")?;
                // The site has chosen it, and no exit rests for longer.
                spec.retry_after_seconds
                    .replace(seconds.min(86_400))
                    .is_some()
            },
            (_, false) => return Err(
                "unknown field: /report has result, target, exit, port, httpStatus and retryAfterSeconds"
                    .into(),
            ),
            (_, true) => return Err("unknown field: /rotate has target, exit and port".into()),
        };
        if is_repeated {
            return Err(format!("{name} is given twice"));
        }
    }
    spec.result = result.unwrap_or(if is_rotation {
        ReportResult::Ok
    } else {
        ReportResult::Banned
    });
    let replaces = is_rotation
        || matches!(
            spec.result,
            ReportResult::Banned | ReportResult::RateLimited
        );
    spec.then = replaces.then_some(AfterReport::Replace);
    Ok(report)
}

fn parse_result(text: &str) -> Result<ReportResult, String> {
    match text.to_ascii_lowercase().as_str() {
        "banned" => Ok(ReportResult::Banned),
        "ratelimited" => Ok(ReportResult::RateLimited),
        "ok" => Ok(ReportResult::Ok),
        "error" => Ok(ReportResult::Error),
        _ => Err("result must be Banned, RateLimited, OK or Error".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wrong_field_is_refused_with_the_remedy() {
        for (is_rotation, query, body, problem) in [
            (false, "reslt=OK", "", "unknown field"),
            (
                true,
                "result=Banned",
                "",
                "/rotate has target, exit and port",
            ),
            (false, "result=Blocked", "", "result must be"),
            (false, "port=65536", "", "port must be"),
            (false, "httpStatus=600", "", "100 to 599"),
            (false, "retryAfterSeconds=-1", "", "number of seconds"),
            (false, "target=a.example", "site=b.example", "twice"),
            (false, "target=", "", "target must be a host"),
            (false, "", "{\"target\":", "invalid JSON"),
        ] {
            let error = parse(is_rotation, query, body.as_bytes()).unwrap_err();
            assert!(error.contains(problem), "{query} {body}: {error}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn query_form_and_json_mean_the_same(exit in "\\PC{0,20}", status in 100..600_u16, seconds: u32) {
            let form = url::form_urlencoded::Serializer::new(String::new())
                .extend_pairs([("exit", exit.as_str()), ("target", "https://a.example/?b&c"), ("result", "RateLimited")])
                .extend_pairs([("httpStatus", status.to_string()), ("retryAfterSeconds", seconds.to_string())])
                .finish();
            let object = json!({"exit": exit, "target": "a.example", "result": "RateLimited", "httpStatus": status,
                "retryAfterSeconds": seconds});
            let report = parse(false, "", object.to_string().as_bytes()).unwrap();
            prop_assert_eq!((&report.exit, report.spec.http_status), (&Some(exit), Some(status)));
            prop_assert_eq!(&parse(false, &form, b"").unwrap(), &report);
            prop_assert_eq!(&parse(false, "", form.as_bytes()).unwrap(), &report);
        }
    }
}
