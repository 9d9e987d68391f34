//! Tests how a response is read, with the cases in testing/response-cases.json, which describes
//! their format.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, header};
use http_body_util::BodyExt;
use jiff::Timestamp;
use serde_json::Value;

use super::proxy_answer::names_proxy_as_author;
use super::read_ahead::look_for_block;
use super::read_ahead::tests::receive_unread;
use crate::fleet::read_retry_after;
use crate::turn_request::{Response, result_of};

fn cases(list: &str) -> (Vec<Value>, Timestamp) {
    let text = include_str!("../../../../testing/response-cases.json");
    let table: Value = serde_json::from_str(text).unwrap();
    let now = table["now"].as_str().unwrap().parse().unwrap();
    (table[list].as_array().unwrap().clone(), now)
}

#[test]
fn retry_after_is_read_as_the_table_says() {
    let (cases, now) = cases("retryAfter");
    for case in cases {
        let value_of = |field: &str| Some(case[field].as_str()?.parse().unwrap());
        let mut fields = HeaderMap::new();
        fields.insert(header::RETRY_AFTER, value_of("value").unwrap());
        fields.extend(value_of("date").map(|date| (header::DATE, date)));
        let seconds = read_retry_after(&fields, now);
        assert_eq!(seconds.map(u64::from), case["seconds"].as_u64(), "{case}");
    }
}

/// The forwarder sees no response inside TLS, but classifies what its client reports. It decides
/// about an unnamed proxy with further requests, which the tests of the whole system cover.
#[tokio::test]
async fn a_response_is_read_as_the_table_says() {
    let (cases, now) = cases("responses");
    for case in cases {
        let body = case["body"].as_str().unwrap_or_default();
        let body = BASE64_STANDARD.decode(body).unwrap();
        let mut head = format!(
            "{} Reason\r\nContent-Length: {}",
            case["status"],
            body.len()
        );
        for (name, value) in case["headers"].as_object().unwrap() {
            head = format!("{head}\r\n{name}: {}", value.as_str().unwrap());
        }
        let (response, _site) = receive_unread(&head, &body).await;
        let status = response.status();

        let is_of_proxy = case["tls"] != true && names_proxy_as_author(status, response.headers());
        assert_eq!(is_of_proxy, case["author"] == "proxy", "{case}");
        if case["author"].is_string() {
            continue;
        }

        let response = look_for_block(response).await;
        let mut report = Response {
            result: Some(result_of(status.as_u16())),
            status: Some(status.as_u16()),
            retry_after: read_retry_after(response.headers(), now),
            ..Default::default()
        };
        if let Some(block) = response.body().block {
            report.set_block(block, false);
        }
        let block = report.block.map(|name| name.to_string());
        assert_eq!(block.as_deref(), case["block"].as_str(), "{case}");
        assert_eq!(case["kind"], format!("{:?}", report.kind()), "{case}");
        let seconds = report.retry_after.map(u64::from);
        assert_eq!(seconds, case["retryAfter"].as_u64(), "{case}");
        let passed_on = response.into_body().collect().await.unwrap().to_bytes();
        assert_eq!(passed_on, body, "{case}");
    }
}
