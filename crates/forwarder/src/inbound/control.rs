//! Parses the requests that a client sends to the forwarder itself: `POST http://px.invalid/turn`, `/report` and `/rotate`.
//!
//! `/turn` asks for the permission to send one request and reports the last response, `/report` reports a ban or a rate
//! limit, and `/rotate` asks for another exit. Their fields are in the query, in a form or in a JSON object.

use std::time::Duration;

use crawl_api::lease_report::MAX_BLOCK_CHARS;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use lease_client::{AfterReport, BlockName, ReportResult};
use serde_json::{Map, Value};
use url::Url;

use crate::blocks::is_challenge;
use crate::destination::{CONTROL_HOST, Destination};
use crate::fleet::Report;
use crate::plan::CrawlOptions;
use crate::refusal::{ForwarderRefusal, RefusalKind};
use crate::turn_request::{MAX_PATIENCE, MIN_PATIENCE, Response, TurnRequest, result_of};
use crate::user::parse_site;

const MAX_BODY_BYTES: usize = 8 * 1024;
const MAX_CRAWL_CHARS: usize = 64;
const UNKNOWN_REPORT_FIELD: &str = "unknown field: /report has result, block, target, exit, port, httpStatus and retryAfterSeconds";
const UNKNOWN_TURN_FIELD: &str = "unknown field: /turn has target, id, httpStatus, retryAfterSeconds, result, block, challenge, frontPage, retry, idempotent, robotsTxt, badCertificate, impatient, cutOff, browser, redirect, location, hop, wait, stream, running, crawl, rotate, requestsPerProxy, patience, credentials and setsCookie";

/// The two paths whose requests become a [`Report`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportPath {
    Report,
    Rotate,
}

/// A parsed request to the forwarder itself.
pub(super) enum Command {
    Turn(Box<TurnRequest>),
    Report(Box<Report>),
}

/// Reads and parses a request. Its body must arrive within `limit`.
pub(super) async fn read(
    request: Request<Incoming>,
    limit: Duration,
) -> Result<Command, ForwarderRefusal> {
    let invalid = |text: &str| RefusalKind::InvalidRequest.because(text);
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    if head.method != Method::POST || !matches!(path, "/turn" | "/report" | "/rotate") {
        return Err(invalid(&format!(
            "{CONTROL_HOST} has only POST /turn, POST /report and POST /rotate"
        )));
    }
    // Browsers add `Origin` to each POST of a page. A site that is crawled must not be able to report bans.
    if head.headers.contains_key(header::ORIGIN) {
        return Err(invalid(
            "web pages may not report: send the request without the header Origin",
        ));
    }
    let body = tokio::time::timeout(limit, Limited::new(body, MAX_BODY_BYTES).collect())
        .await
        .map_err(|_| RefusalKind::HandshakeTimeout.because("the body was not complete in time"))?
        .map_err(|_| invalid("the body is incomplete or larger than 8 KiB"))?
        .to_bytes();
    let query = head.uri.query().unwrap_or_default();
    let as_command = |report| Command::Report(Box::new(report));
    let command = match path {
        "/turn" => parse_turn(query, &body).map(Box::new).map(Command::Turn),
        "/rotate" => parse_report(ReportPath::Rotate, query, &body).map(as_command),
        _ => parse_report(ReportPath::Report, query, &body).map(as_command),
    };
    command.map_err(|problem| invalid(&problem))
}

/// Returns the names and values of all fields in the query and the body.
fn fields(query: &str, body: &[u8]) -> Result<Vec<(String, String)>, String> {
    let form = |bytes| url::form_urlencoded::parse(bytes).into_owned();
    let mut fields: Vec<_> = form(query.as_bytes()).collect();
    let body = body.trim_ascii();
    if body.starts_with(b"{") {
        let object: Map<String, Value> =
            serde_json::from_slice(body).map_err(|_| "the body is invalid JSON")?;
        let given = object.into_iter().filter(|(_, value)| !value.is_null());
        for (name, value) in given {
            let text = match value.as_str() {
                Some(text) => text.to_owned(),
                None => value.to_string(),
            };
            fields.push((name, text));
        }
    } else {
        fields.extend(form(body));
    }
    Ok(fields)
}

/// Stores the value of a field, unless the request has had that field before.
fn set_once<T>(field: &mut Option<T>, value: T, name: &str) -> Result<(), String> {
    if field.is_some() {
        return Err(format!("{name} is given twice"));
    }
    *field = Some(value);
    Ok(())
}

/// Parses a request to `/report` or `/rotate`.
fn parse_report(path: ReportPath, query: &str, body: &[u8]) -> Result<Report, String> {
    let is_rotation = path == ReportPath::Rotate;
    let mut report = Report {
        is_rotation,
        ..Report::default()
    };
    let spec = &mut report.spec;
    let mut result = None;
    for (name, value) in fields(query, body)? {
        match name.as_str() {
            "target" | "site" => {
                let host = parse_site(&value).map_err(|error| format!("{name} {error}"))?;
                set_once(&mut spec.target, host, &name)?;
            },
            "exit" => set_once(&mut report.exit, value, &name)?,
            "port" => set_once(&mut report.port, parse_port(&value)?, &name)?,
            _ if is_rotation => {
                return Err("unknown field: /rotate has target, exit and port".into());
            },
            "result" => set_once(&mut result, parse_result(&value)?, &name)?,
            "httpStatus" => set_once(&mut spec.http_status, parse_status(&value, 599)?, &name)?,
            "retryAfterSeconds" => {
                set_once(&mut spec.retry_after_seconds, parse_seconds(&value)?, &name)?;
            },
            "block" if value.is_empty() => {},
            "block" => set_once(&mut spec.block, parse_block(&value)?.to_string(), &name)?,
            _ => return Err(UNKNOWN_REPORT_FIELD.into()),
        }
    }
    check_result_of_block(spec.block.is_some(), result)?;
    if is_rotation {
        spec.result = ReportResult::Ok;
        spec.then = Some(AfterReport::Replace);
    } else {
        spec.result = result.unwrap_or(ReportResult::Banned);
        if matches!(
            spec.result,
            ReportResult::Banned | ReportResult::RateLimited
        ) {
            spec.then = Some(AfterReport::Replace);
        }
    }
    Ok(report)
}

/// Parses a request to `/turn`, and checks that its fields fit together.
fn parse_turn(query: &str, body: &[u8]) -> Result<TurnRequest, String> {
    let mut request = TurnRequest::default();
    let response = &mut request.response;
    let mut seen_names = Vec::new();
    let mut challenge = None;
    let mut crawl = CrawlOptions::default();
    for (name, value) in fields(query, body)? {
        let flag = || {
            value
                .to_ascii_lowercase()
                .parse::<bool>()
                .map_err(|_| format!("{name} must be true or false"))
        };
        if seen_names.contains(&name) {
            return Err(format!("{name} is given twice"));
        }
        match name.as_str() {
            "target" => request.next = Some(parse_origin(&value)?),
            "id" => request.id = Some(value),
            "result" => response.result = Some(parse_result(&value)?),
            // This is how curl prints a missing header, and a missing response.
            "retryAfterSeconds" | "block" if value.is_empty() => {},
            "httpStatus" if value == "000" => {
                response.result = response.result.or(Some(ReportResult::Error));
            },
            // Some sites answer with a status such as 999.
            "httpStatus" => response.status = Some(parse_status(&value, 999)?),
            "retryAfterSeconds" => response.retry_after = Some(parse_seconds(&value)?),
            "block" => response.block = Some(parse_block(&value)?),
            "challenge" => challenge = Some(flag()?),
            "frontPage" => response.can_send_control = flag()?,
            // The clients of the last release send these two beside `frontPage`.
            "control" | "anonymousControl" => {},
            "retry" => response.is_last_attempt = !flag()?,
            "idempotent" => response.is_post = !flag()?,
            "robotsTxt" => response.is_robots_txt = flag()?,
            "badCertificate" => response.is_bad_certificate = flag()?,
            "cutOff" => response.is_cut_off = flag()?,
            "impatient" => response.is_impatient = flag()?,
            "redirect" => request.redirect = without_query(&value),
            "location" => request.location = without_query(&value),
            "hop" => response.can_repeat_hop = flag()?,
            "wait" => request.can_wait = flag()?,
            "stream" => request.is_streaming = flag()?,
            "browser" => response.is_of_browser = flag()?,
            "running" => request.is_running = flag()?,
            "crawl" => crawl.name = parse_crawl(&value)?.into(),
            "rotate" => crawl.rotates = flag()?,
            "requestsPerProxy" => crawl.requests_per_proxy = Some(parse_places(&value)?),
            "patience" => request.patience = Some(parse_patience(&value)?),
            "credentials" => response.has_credentials = flag()?,
            "setsCookie" => response.sets_cookie = flag()?,
            _ => return Err(UNKNOWN_TURN_FIELD.into()),
        }
        seen_names.push(name);
    }
    complete_response(response, challenge)?;
    // In a report, the field describes the reported request, and not the next one.
    crawl.has_credentials = response.has_credentials && response.result.is_none();
    if !crawl.name.is_empty() {
        request.crawl = Some(crawl);
    } else if crawl.requests_per_proxy.is_some() {
        return Err("requestsPerProxy needs a name in crawl".to_owned());
    }
    check_turn(&request)?;
    Ok(request)
}

fn without_query(url: &str) -> Option<String> {
    url.split(['?', '#']).next().map(str::to_owned)
}

/// Reads the target of a turn, which is a host or a URL. Without a scheme, it means HTTPS.
fn parse_origin(text: &str) -> Result<Destination, String> {
    let host = parse_site(text).map_err(|error| format!("target {error}"))?;
    let url = if text.contains("://") {
        Url::parse(text)
    } else {
        Url::parse(&format!("https://{text}"))
    };
    // `parse_site` also accepts texts that are no URL and name no port, such as an IPv6 address without brackets.
    let url = url.ok();
    let port = url.as_ref().and_then(Url::port_or_known_default);
    let mut to = Destination::new(&host, port.unwrap_or(443)).map_err(|error| error.to_string())?;
    to.is_plain = url.is_some_and(|url| matches!(url.scheme(), "http" | "ws"));
    Ok(to)
}

/// Derives the result of a response from its status or its block. `challenge` is the client's field of that name.
fn complete_response(response: &mut Response, challenge: Option<bool>) -> Result<(), &'static str> {
    // This checks the result that the client has given, so it comes before the one that follows from the status.
    check_result_of_block(response.block.is_some(), response.result)?;
    if response.result.is_none() {
        response.result = response.status.map(result_of);
    }
    let Some(block) = response.block else {
        if challenge == Some(true) {
            return Err("challenge needs the name of the challenge in block");
        }
        return Ok(());
    };
    if response.status.is_none() {
        return Err("block needs the httpStatus of the block page");
    }
    response.set_block(block, challenge.unwrap_or_else(|| is_challenge(block)));
    Ok(())
}

/// Checks that a request either names a turn or only asks for one, and that a redirect is complete.
fn check_turn(request: &TurnRequest) -> Result<(), &'static str> {
    let has_target = request.next.is_some();
    let only_asks = has_target && request.response.result.is_none();
    if request.id.is_none() && !only_asks {
        return Err(
            "ask for a turn with target=HOST, and report its response with the id= of the answer",
        );
    }
    if request.is_running && (has_target || request.response.result.is_some()) {
        return Err("running keeps a turn open: leave out target, httpStatus and result");
    }
    if request.is_streaming && has_target {
        return Err("stream ends a page: leave out target, and ask for the next turn separately");
    }
    let can_follow = has_target && request.response.result == Some(ReportResult::Ok);
    if request.redirect.is_some() && !can_follow {
        return Err("redirect needs the httpStatus of the redirect, and its host in target");
    }
    Ok(())
}

fn parse_crawl(text: &str) -> Result<&str, String> {
    if !(1..=MAX_CRAWL_CHARS).contains(&text.chars().count()) {
        return Err(format!("crawl must have 1 to {MAX_CRAWL_CHARS} characters"));
    }
    Ok(text)
}

fn parse_places(text: &str) -> Result<usize, &'static str> {
    let places = text.parse().ok().filter(|places| *places > 0);
    places.ok_or("requestsPerProxy must be a whole number above 0")
}

fn parse_patience(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds: &f64| *seconds >= 0.0);
    let seconds = seconds.ok_or("patience must be a number of seconds")?;
    let patience = Duration::try_from_secs_f64(seconds).unwrap_or(MAX_PATIENCE);
    Ok(patience.clamp(MIN_PATIENCE, MAX_PATIENCE))
}

fn parse_block(text: &str) -> Result<BlockName, String> {
    BlockName::new(text).ok_or_else(|| {
        format!("block must be a name such as aws-waf, with up to {MAX_BLOCK_CHARS} lower-case letters, digits and hyphens")
    })
}

fn check_result_of_block(is_block: bool, result: Option<ReportResult>) -> Result<(), &'static str> {
    if is_block && result.is_some_and(|it| it != ReportResult::Banned) {
        return Err("block means the result Banned: leave out either block or result");
    }
    Ok(())
}

fn parse_status(text: &str, highest: u16) -> Result<u16, String> {
    let status = text
        .parse()
        .ok()
        .filter(|status| (100..=highest).contains(status));
    status.ok_or_else(|| format!("httpStatus must be 100 to {highest}"))
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    let port = text.parse().ok().filter(|port| *port > 0);
    port.ok_or("port must be the local port of a connection, 1 to 65535")
}

fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    // A larger number is cut to a day and is no error, because it comes from the site. No cooldown lasts longer.
    let seconds = text.parse().map(|seconds: u32| seconds.min(86_400));
    seconds.map_err(|_| "retryAfterSeconds must be a number of seconds")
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
    use crate::retry;

    #[test]
    fn a_wrong_field_is_refused_with_the_remedy() {
        for (query, body, problem) in [
            ("reslt=OK", "", "unknown field"),
            ("result=Blocked", "", "result must be"),
            ("block=AWS", "", "block must be a name"),
            ("block=aws-waf&result=Error", "", "leave out either"),
            ("port=65536", "", "port must be"),
            ("httpStatus=600", "", "100 to 599"),
            ("retryAfterSeconds=-1", "", "number of seconds"),
            ("target=a.example", "site=b.example", "twice"),
            ("target=", "", "target must be a host"),
            ("", "{\"target\":", "invalid JSON"),
        ] {
            let error = parse_report(ReportPath::Report, query, body.as_bytes()).unwrap_err();
            assert!(error.contains(problem), "{query} {body}: {error}");
        }
        let error = parse_report(ReportPath::Rotate, "result=Banned", b"").unwrap_err();
        assert!(
            error.contains("/rotate has target, exit and port"),
            "{error}"
        );
    }

    #[test]
    fn a_report_of_a_turn_needs_its_id() {
        for (query, problem) in [
            ("", "ask for a turn"),
            ("target=a.example&httpStatus=200", "with the id="),
            ("id=1&id=2", "twice"),
            ("id=1&frontPage=yes", "frontPage must be true or false"),
            (
                "id=1&httpStatus=302&redirect=a.example/b",
                "its host in target",
            ),
            ("id=1&exit=a", "unknown field"),
            ("id=1&running=true&httpStatus=200", "keeps a turn open"),
            ("target=a.example&crawl=", "1 to 64 characters"),
            ("target=a.example&requestsPerProxy=2", "needs a name"),
            ("id=1&crawl=a&requestsPerProxy=0", "above 0"),
            ("target=a.example&patience=NaN", "number of seconds"),
            ("id=1&stream=true&target=a.example", "leave out target"),
            ("target=a.example:0", "a port from 1"),
            ("id=1&httpStatus=200&block=a%0Ab", "block must be a name"),
            ("id=1&httpStatus=200&block=a&result=OK", "leave out either"),
            ("id=1&block=a", "needs the httpStatus"),
            ("id=1&httpStatus=200&challenge=true", "challenge needs"),
        ] {
            let error = parse_turn(query, b"").unwrap_err();
            assert!(error.contains(problem), "{query}: {error}");
        }
        let of_curl = parse_turn("id=1&httpStatus=000&retryAfterSeconds=", b"").unwrap();
        assert_eq!(of_curl.response.result, Some(ReportResult::Error));
        let kind = |query| parse_turn(query, b"").unwrap().response.kind();
        assert_eq!(kind("id=1&httpStatus=503"), retry::Kind::ServerError);
        assert_eq!(
            kind("id=1&httpStatus=503&retryAfterSeconds=30"),
            retry::Kind::Busy
        );
        assert_eq!(kind("id=1&httpStatus=429&block="), retry::Kind::RateLimited);
        assert_eq!(
            kind("id=1&httpStatus=429&block=our-own"),
            retry::Kind::Forbidden
        );
        let body = br#"{"id": "1", "httpStatus": 200, "result": "Banned", "retry": false}"#;
        let captcha = parse_turn("", body).unwrap().response;
        assert_eq!(captcha.result, Some(ReportResult::Banned));
        assert!(captcha.is_last_attempt);
    }

    #[test]
    fn the_target_of_a_turn_is_an_origin() {
        for (target, origin) in [
            ("Shop.example", "https://shop.example"),
            ("shop.example:8443", "https://shop.example:8443"),
            ("http://shop.example/a?b", "http://shop.example"),
            ("http://shop.example:443", "http://shop.example:443"),
            ("https://shop.example:80", "https://shop.example:80"),
            ("2001:db8::7", "https://[2001:db8::7]"),
            ("http://[2001:db8::7]:8080", "http://[2001:db8::7]:8080"),
        ] {
            assert_eq!(parse_origin(target).unwrap().origin(), origin);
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
            let parse = |query: &str, body: &str| parse_report(ReportPath::Report, query, body.as_bytes()).unwrap();
            let report = parse("", &object.to_string());
            prop_assert_eq!(&report.exit, &Some(exit));
            prop_assert_eq!(report.spec.http_status, Some(status));
            prop_assert_eq!(&parse(&form, ""), &report);
            prop_assert_eq!(&parse("", &form), &report);
        }
    }
}
