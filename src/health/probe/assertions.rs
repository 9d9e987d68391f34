//! Checks whether a response is what the target sends, and whether the proxy's exit is the expected one.
//!
//! The *target* is the server that a probe requests. An *echo target* is one of ours: it answers with the address that it has
//! seen, and signs that together with the request's random nonce. So only echo targets reveal the exit.
//!
//! An assertion that cannot be evaluated fails the check, because skipping it would hide that the proxy is not being
//! checked.

use std::net::IpAddr;
use std::sync::Arc;

use aws_lc_rs::digest;
use crawl_api::conditions::{REASON_EXIT_IP_UNKNOWN, REASON_PROBE_SUCCEEDED};
use crawl_api::proxy::{Expectations, HealthCheck};
use data_encoding::HEXLOWER;
use http::StatusCode;
use regex::bytes::RegexBuilder;
use url::Url;

use super::http_client::TargetResponse;
use crate::echo::EchoResponse;
use crate::health::args::EchoTargets;
use crate::health::geo::{ExitLocation, GeoIp};
use crate::health::probe_outcome::{ProbeFailure, ProbeSuccess};

/// The most memory that a compiled regular expression may use. It is a tenth of the library's default, because every
/// probe compiles it.
const MAX_REGEX_BYTES: usize = 1024 * 1024;

/// What responses are checked against, besides the health check.
pub(super) struct Assertions {
    pub(super) echo: Option<EchoTargets>,
    pub(super) geoip: Option<Arc<GeoIp>>,
}

impl Assertions {
    /// Checks the response to a probe of `url`. `nonce` is set if it comes from an echo target.
    pub(super) fn verify(
        &self,
        nonce: Option<&str>,
        check: &HealthCheck,
        url: &Url,
        response: &TargetResponse,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        if response.head.status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            return Err(ProbeFailure::ProxyAuth(Some(response.head.clone())));
        }
        let expect = check.expect.as_ref();
        // Skipping the assertion would report a proxy as healthy that may be in the wrong country.
        if self.geoip.is_none() && expect.is_some_and(|expect| expect.country.is_some()) {
            return Err(ProbeFailure::InvalidCheck(
                "expect.country needs a GeoIP database, and the operator's flag --geoip-db is not set. Set that \
                 and --echo-url, or remove expect.country and create one pool for each country"
                    .into(),
            ));
        }
        match (nonce, &self.echo) {
            (Some(nonce), Some(echo)) => self.verify_echo(nonce, echo, expect, url, response),
            (_, echo) => {
                verify_plain(check, url, response)?;
                let mut success = ProbeSuccess {
                    exit_ip: None,
                    location: ExitLocation::default(),
                    reason: REASON_PROBE_SUCCEEDED,
                    message: format!("a probe of {url} succeeded"),
                };
                if echo.is_none() {
                    success.reason = REASON_EXIT_IP_UNKNOWN;
                    success.message += "; the exit IP is unknown and not checked, because the \
                                        operator's flag --echo-url is not set";
                }
                Ok(success)
            },
        }
    }

    fn verify_echo(
        &self,
        nonce: &str,
        echo: &EchoTargets,
        expect: Option<&Expectations>,
        url: &Url,
        response: &TargetResponse,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        let exit_ip = read_exit_ip(nonce, echo, response)?;
        let location = self
            .geoip
            .as_ref()
            .map(|geoip| geoip.locate(exit_ip))
            .unwrap_or_default();
        if let Some(expect) = expect {
            verify_exit(expect, exit_ip, &location)?;
        }
        Ok(ProbeSuccess {
            exit_ip: Some(exit_ip),
            location,
            reason: REASON_PROBE_SUCCEEDED,
            message: format!("a probe of {url} succeeded; the exit IP is {exit_ip}"),
        })
    }
}

fn read_exit_ip(
    nonce: &str,
    echo: &EchoTargets,
    response: &TargetResponse,
) -> Result<IpAddr, ProbeFailure> {
    if response.head.status != StatusCode::OK {
        return Err(ProbeFailure::UnexpectedStatus(response.head.clone()));
    }
    let parsed: EchoResponse = serde_json::from_slice(&response.body).map_err(|_| {
        ProbeFailure::UnexpectedContent("it does not have the format of an echo target".into())
    })?;
    parsed
        .verify(&echo.key, nonce)
        .map_err(|forged| ProbeFailure::UnexpectedContent(forged.to_string()))
}

fn verify_exit(
    expect: &Expectations,
    seen: IpAddr,
    location: &ExitLocation,
) -> Result<(), ProbeFailure> {
    if let Some(expected) = &expect.country
        && location.country.as_ref() != Some(expected)
    {
        return Err(ProbeFailure::GeoMismatch {
            exit: seen,
            seen: location.country.clone(),
            expected: expected.clone(),
        });
    }
    let Some(expected) = &expect.exit_ip else {
        return Ok(());
    };
    let expected_ip: IpAddr = expected.parse().map_err(|_| {
        ProbeFailure::InvalidCheck(format!("expect.exitIP {expected:?} is not an IP address"))
    })?;
    if expected_ip.to_canonical() == seen.to_canonical() {
        Ok(())
    } else {
        Err(ProbeFailure::WrongExitIp {
            seen,
            expected: expected.clone(),
        })
    }
}

/// Checks the status and the body from a target that is no echo target.
fn verify_plain(
    check: &HealthCheck,
    url: &Url,
    response: &TargetResponse,
) -> Result<(), ProbeFailure> {
    let status = response.head.status.as_u16();
    if !check.expected_status_codes.contains(&status) {
        return Err(ProbeFailure::UnexpectedStatus(response.head.clone()));
    }
    if url.path().ends_with("/generate_204") && !response.body.is_empty() {
        return Err(ProbeFailure::UnexpectedContent(
            "its body should be empty; a captive portal, for example, sends a page".into(),
        ));
    }
    match &check.expect {
        Some(expect) => verify_body(expect, response),
        None => Ok(()),
    }
}

fn verify_body(expect: &Expectations, response: &TargetResponse) -> Result<(), ProbeFailure> {
    if let Some(expected) = &expect.body_sha256 {
        let digest = digest::digest(&digest::SHA256, &response.body);
        if response.body_is_truncated || HEXLOWER.encode(digest.as_ref()) != *expected {
            return Err(ProbeFailure::UnexpectedContent(
                "the SHA-256 of its body is not expect.bodySHA256".into(),
            ));
        }
    }
    let Some(pattern) = &expect.body_regex else {
        return Ok(());
    };
    let regex = RegexBuilder::new(pattern)
        .size_limit(MAX_REGEX_BYTES)
        .build()
        .map_err(|error| invalid_regex(pattern, &error))?;
    if regex.is_match(&response.body) {
        Ok(())
    } else {
        Err(ProbeFailure::UnexpectedContent(
            "its body does not match expect.bodyRegex".into(),
        ))
    }
}

fn invalid_regex(pattern: &str, error: &regex::Error) -> ProbeFailure {
    let message = if matches!(error, regex::Error::CompiledTooBig(_)) {
        format!(
            "expect.bodyRegex {pattern:?} is too large when compiled: use fewer repetitions or \
             smaller character classes"
        )
    } else {
        format!("expect.bodyRegex {pattern:?} is not a valid regular expression")
    };
    ProbeFailure::InvalidCheck(message)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::echo::EchoKey;

    const NONCE: &str = "0123456789abcdef";

    fn echo() -> EchoTargets {
        EchoTargets {
            urls: vec![Url::parse("https://echo.test/").unwrap()],
            key: EchoKey::new(b"a key of enough bytes").unwrap(),
        }
    }

    fn response(status: u16, body: &str) -> TargetResponse {
        TargetResponse {
            head: StatusCode::from_u16(status).unwrap().into(),
            body: body.to_owned().into(),
            body_is_truncated: false,
        }
    }

    fn assertions(echo: Option<EchoTargets>) -> Assertions {
        Assertions { echo, geoip: None }
    }

    /// Everybody who may create a Proxy chooses an expression that the operator compiles.
    #[test]
    fn large_regular_expressions_are_refused() {
        let verify = |pattern: &str| {
            let expect = Expectations {
                body_regex: Some(pattern.into()),
                ..Expectations::default()
            };
            verify_body(&expect, &response(200, "a price of 12.50 EUR"))
        };
        let refused = verify(r"\pL{200}").unwrap_err();
        assert_eq!(refused.reason(), "InvalidHealthCheck");
        assert!(refused.to_string().contains("too large"), "{refused}");
        assert_eq!(verify(r"(?i)PRICE of \d{1,4}\.\d{2} (EUR|USD)"), Ok(()));
        assert_eq!(verify(r"\b\w{3,12} of\b"), Ok(()));
    }

    #[test]
    fn plain_targets_are_checked_by_status_and_body() {
        let default = HealthCheck::default();
        let matching = HealthCheck {
            expect: Some(Expectations {
                body_regex: Some("(?i)price: [0-9]+".into()),
                ..Expectations::default()
            }),
            ..HealthCheck::default()
        };
        let broken = HealthCheck {
            expect: Some(Expectations {
                body_regex: Some("(".into()),
                ..Expectations::default()
            }),
            ..HealthCheck::default()
        };
        let hashed = HealthCheck {
            expect: Some(Expectations {
                // What `printf hello | sha256sum` says.
                body_sha256: Some(
                    "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824".into(),
                ),
                ..Expectations::default()
            }),
            ..HealthCheck::default()
        };
        let long = TargetResponse {
            body_is_truncated: true,
            ..response(200, "hello")
        };
        let with_country = HealthCheck {
            expect: Some(Expectations {
                country: Some("DE".into()),
                ..Expectations::default()
            }),
            ..HealthCheck::default()
        };
        for (check, path, response, expected) in [
            (&default, "/", response(200, "hello"), Ok(())),
            (&default, "/generate_204", response(204, ""), Ok(())),
            (&default, "/generate_204", response(200, ""), Ok(())),
            (
                &default,
                "/generate_204",
                response(200, "<html>"),
                Err("UnexpectedContent"),
            ),
            (&default, "/", response(302, ""), Err("UnexpectedStatus")),
            (&default, "/", response(503, ""), Err("UnexpectedStatus")),
            (&default, "/", response(407, ""), Err("ProxyAuthFailed")),
            (&matching, "/", response(200, "Price: 12"), Ok(())),
            (
                &matching,
                "/",
                response(200, "account unpaid"),
                Err("UnexpectedContent"),
            ),
            (&hashed, "/", response(200, "hello"), Ok(())),
            (
                &hashed,
                "/",
                response(200, "hello<script>"),
                Err("UnexpectedContent"),
            ),
            (&hashed, "/", long, Err("UnexpectedContent")),
            (&broken, "/", response(200, ""), Err("InvalidHealthCheck")),
            (
                &with_country,
                "/",
                response(200, ""),
                Err("InvalidHealthCheck"),
            ),
        ] {
            let url = Url::parse(&format!("http://target.test{path}")).unwrap();
            let result = assertions(None)
                .verify(None, check, &url, &response)
                .map(drop)
                .map_err(|failure| failure.reason());
            assert_eq!(result, expected, "{path} {response:?}");
        }
    }

    #[test]
    fn an_echo_response_must_be_signed_for_this_request() {
        let echo = echo();
        let assertions = assertions(Some(echo.clone()));
        let exit_ip: IpAddr = "192.0.2.7".parse().unwrap();
        let sign = |key: &EchoKey, nonce: &str| {
            let signed = EchoResponse::sign(key, nonce.into(), exit_ip, Timestamp::UNIX_EPOCH);
            response(200, &serde_json::to_string(&signed).unwrap())
        };
        let verify = |response: &TargetResponse| {
            let check = HealthCheck::default();
            assertions
                .verify(Some(NONCE), &check, &echo.urls[0], response)
                .map(|success| success.exit_ip)
                .map_err(|failure| failure.reason())
        };
        assert_eq!(verify(&sign(&echo.key, NONCE)), Ok(Some(exit_ip)));
        let other_request = sign(&echo.key, "fedcba9876543210");
        assert_eq!(verify(&other_request), Err("UnexpectedContent"));
        let other_key = EchoKey::new(b"another key of enough bytes").unwrap();
        let other_key = sign(&other_key, NONCE);
        assert_eq!(verify(&other_key), Err("UnexpectedContent"));
        assert_eq!(verify(&response(200, "<html>")), Err("UnexpectedContent"));
        assert_eq!(verify(&response(204, "")), Err("UnexpectedStatus"));
    }

    #[test]
    fn an_expected_exit_ip_matches_in_any_notation() {
        let seen: IpAddr = "2001:db8::7".parse().unwrap();
        let expect = |text: &str| Expectations {
            exit_ip: Some(text.into()),
            ..Expectations::default()
        };
        let verify = |expect: &Expectations, location: &ExitLocation| {
            verify_exit(expect, seen, location).map_err(|failure| failure.reason())
        };
        let reason = |text: &str| verify(&expect(text), &ExitLocation::default());
        assert_eq!(reason("2001:0db8:0::0007"), Ok(()));
        assert_eq!(reason("2001:db8::8"), Err("WrongExitIP"));
        assert_eq!(reason("nowhere"), Err("InvalidHealthCheck"));
    }

    #[test]
    fn an_unknown_country_does_not_match_an_expected_one() {
        let seen: IpAddr = "192.0.2.7".parse().unwrap();
        let german = Expectations {
            country: Some("DE".into()),
            ..Expectations::default()
        };
        let reason = |country: Option<&str>| {
            let location = ExitLocation {
                country: country.map(str::to_owned),
                asn: None,
            };
            verify_exit(&german, seen, &location).map_err(|failure| failure.reason())
        };
        assert_eq!(reason(Some("DE")), Ok(()));
        assert_eq!(reason(Some("FR")), Err("GeoMismatch"));
        assert_eq!(reason(None), Err("GeoMismatch"));
    }

    #[test]
    fn without_an_echo_target_the_exit_is_unknown_and_not_checked() {
        let check = HealthCheck {
            expect: Some(Expectations {
                exit_ip: Some("192.0.2.7".into()),
                ..Expectations::default()
            }),
            ..HealthCheck::default()
        };
        let url = Url::parse("http://target.test/").unwrap();
        let reason = |echo| {
            let response = response(200, "");
            let result = assertions(echo).verify(None, &check, &url, &response);
            result.map(|success| success.reason)
        };
        assert_eq!(reason(None), Ok("ExitIPUnknown"));
        assert_eq!(reason(Some(echo())), Ok("ProbeSucceeded"));
    }
}
