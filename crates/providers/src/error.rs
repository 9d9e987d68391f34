//! The error of a failed call to a provider. Its [`ErrorClass`] decides what the controllers do
//! next.

use std::time::Duration;

use crawl_api::conditions;
use crawl_api::proxy_secret::ProxySecret;
use data_encoding::BASE64;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use runtime_kit::{Classify, ErrorClass};

use super::InstanceRequest;
use crate::OutOfStock;

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    class: ErrorClass,
    message: String,
    retry_after: Option<Duration>,
    exhausted_zone: Option<String>,
    is_out_of_stock: bool,
    #[source]
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// Makes an error. `message` says what failed, for example `cannot create instance NAME`.
    pub fn new(class: ErrorClass, message: impl Into<String>) -> Self {
        Self {
            class,
            message: message.into(),
            retry_after: None,
            exhausted_zone: None,
            is_out_of_stock: false,
            source: None,
        }
    }

    pub fn caused_by(self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self {
            source: Some(source.into()),
            ..self
        }
    }

    pub fn with_retry_after(self, retry_after: Option<Duration>) -> Self {
        Self {
            retry_after,
            ..self
        }
    }

    /// Adds the zone to an error of the class [`ErrorClass::Quota`], because another zone may have
    /// capacity. Other errors stay as they are.
    pub fn exhausted_in(self, zone: impl Into<String>) -> Self {
        let exhausted_zone = (self.class == ErrorClass::Quota).then(|| zone.into());
        Self {
            exhausted_zone,
            ..self
        }
    }

    /// Marks an error of the class [`ErrorClass::Quota`] as a lack of stock: the cloud has no such
    /// machine in that zone. Adds the zone, and appends `stock` to the message.
    pub fn out_of_stock(self, stock: &OutOfStock) -> Self {
        Self {
            is_out_of_stock: true,
            ..self.with_remedy(stock).exhausted_in(&stock.zone)
        }
    }

    /// Whether the cloud lacks the machine, so that a higher quota would not help.
    pub fn is_out_of_stock(&self) -> bool {
        self.is_out_of_stock
    }

    pub(super) fn with_remedy(self, remedy: impl std::fmt::Display) -> Self {
        Self {
            message: format!("{}: {remedy}", self.message),
            ..self
        }
    }

    /// Replaces the message if it contains the credentials or the cloud-init of the request. Clouds
    /// quote invalid values, and everybody who may read the Proxy sees the message.
    pub(super) fn without_secrets(self, request: &InstanceRequest) -> Self {
        let text = runtime_kit::chain(&self).to_string();
        if !secrets(request).any(|secret| text.contains(&secret)) {
            return self;
        }
        let message = "the provider refused the request; its message is not shown, because it contains \
            credentials or cloudInit: look at the audit log of the account";
        Self {
            message: message.into(),
            source: None,
            ..self
        }
    }

    /// The zone that has no quota or capacity left.
    pub fn exhausted_zone(&self) -> Option<&str> {
        self.exhausted_zone.as_deref()
    }

    /// How long the provider asks to wait, if it does.
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }
}

impl From<OutOfStock> for Error {
    fn from(stock: OutOfStock) -> Self {
        Self {
            is_out_of_stock: true,
            ..Self::new(ErrorClass::Quota, stock.to_string())
        }
    }
}

impl Classify for Error {
    fn class(&self) -> ErrorClass {
        self.class
    }

    fn reason(&self) -> &'static str {
        match self.class {
            ErrorClass::NotFound | ErrorClass::AlreadyExists | ErrorClass::Transient => {
                conditions::REASON_PROVIDER_ERROR
            },
            ErrorClass::Quota if self.is_out_of_stock => conditions::REASON_OUT_OF_STOCK,
            ErrorClass::Quota => conditions::REASON_QUOTA_EXCEEDED,
            ErrorClass::RateLimited => conditions::REASON_RATE_LIMITED,
            ErrorClass::Unauthenticated => conditions::REASON_CREDENTIALS_REJECTED,
            ErrorClass::Forbidden => conditions::REASON_FORBIDDEN,
            ErrorClass::Invalid => conditions::REASON_INVALID_SPEC,
            ErrorClass::Conflict => conditions::REASON_NAME_TAKEN,
        }
    }
}

/// The length from which a password counts as a secret. Shorter texts appear in many messages by
/// chance.
const MIN_SECRET_LENGTH: usize = 6;

/// The length from which a line of cloud-init counts as a secret. Shorter lines are mostly common
/// words of YAML.
const MIN_SECRET_LINE_LENGTH: usize = 4 * MIN_SECRET_LENGTH;
/// How many bytes from the start of a cloud-init are encoded in base64 and searched for in
/// messages. The number is a multiple of 3, so that their encoding is the start of the whole
/// encoding.
const ENCODED_START_BYTES: usize = 3 * MIN_SECRET_LENGTH;

/// The secret texts of a request, in the encodings in which they are sent.
fn secrets(request: &InstanceRequest) -> impl Iterator<Item = String> {
    let passwords = request
        .auth
        .iter()
        .map(ProxySecret::reveal)
        .flat_map(|secret| [BASE64.encode(secret.as_bytes()), secret.to_owned()])
        .filter(|secret| secret.len() >= MIN_SECRET_LENGTH);
    let cloud_init = request.cloud_init.as_deref().unwrap_or_default();
    // EC2 gets the cloud-init in base64. A message that quotes it may be cut off, so this is only its start.
    let encoded_start = cloud_init
        .as_bytes()
        .get(..ENCODED_START_BYTES)
        .map(|start| BASE64.encode(start));
    let lines = cloud_init
        .lines()
        .map(|line| line.trim().to_owned())
        .filter(|line| line.len() >= MIN_SECRET_LINE_LENGTH);
    passwords.chain(encoded_start).chain(lines)
}

/// The class of a response that does not come from the cloud's API but, for example, from a
/// gateway. A 404 of this kind is not `NotFound`, because that would mean that the instance is
/// gone.
pub(super) fn class_of_gateway_response(status: u16) -> ErrorClass {
    match status {
        401 => ErrorClass::Unauthenticated,
        403 => ErrorClass::Forbidden,
        429 => ErrorClass::RateLimited,
        _ => ErrorClass::Transient,
    }
}

/// The longest pause that a cloud or a gateway can ask for. It guards against an invalid response.
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);

/// Parses the header `Retry-After` (RFC 9110, 10.2.3): seconds, or a date. At most
/// [`MAX_RETRY_AFTER`].
pub(super) fn parse_retry_after(value: &str, now: Timestamp) -> Option<Duration> {
    let value = value.trim();
    let wait = if let Ok(seconds) = value.parse() {
        Duration::from_secs(seconds)
    } else {
        let date = DateTimeParser::new().parse_timestamp(value).ok()?;
        Duration::try_from(date.duration_since(now)).unwrap_or_default()
    };
    Some(wait.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::Placement;
    use crawl_api::proxy_credentials::Credentials;

    use super::*;
    use crate::Tags;

    #[test]
    fn an_error_that_quotes_secrets_of_the_request_is_not_shown() {
        let request = InstanceRequest {
            name: "proxy-x".into(),
            placement: Placement::default(),
            cloud_init: Some("#cloud-config\nruncmd: [sh -c 'echo hunter2-and-more']\n".into()),
            port: 3128,
            auth: Some(ProxySecret::Password(Credentials {
                username: "u".into(),
                password: "correct horse".into(),
            })),
            allowed_cidrs: Vec::new(),
            built_in_template: None,
            tags: Tags::new(),
        };
        let shown = |cause: &str| {
            let error = Error::new(ErrorClass::Invalid, "cannot create proxy-x")
                .caused_by(cause.to_owned())
                .without_secrets(&request);
            assert_eq!(error.class(), ErrorClass::Invalid);
            runtime_kit::chain(&error).to_string()
        };
        // The messages quote the password, the cloud-init in base64, the password in base64, and a
        // line of the cloud-init.
        for leak in [
            "Invalid value for field 'items[0]': 'correct horse'",
            "bad userData: I2Nsb3VkLWNvbmZpZwpydW5jbWQ6IFtzaCAtYyAnZWNobyBodW50",
            "bad user_data: Y29ycmVjdCBob3JzZQ==",
            "bad user_data: runcmd: [sh -c 'echo hunter2-and-more'], line 2",
        ] {
            let text = shown(leak);
            assert!(text.contains("not shown"), "{text}");
            assert!(!text.contains("horse"), "{text}");
            assert!(!text.contains("Y29y"), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
        assert_eq!(
            shown("no such image"),
            "cannot create proxy-x: no such image"
        );
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_and_an_hour_at_most() {
        let now = "2026-11-06T08:49:30Z".parse().unwrap();
        let hour = Duration::from_hours(1);
        for (value, wanted) in [
            (" 7 ", Some(Duration::from_secs(7))),
            (
                "Fri, 06 Nov 2026 08:49:37 GMT",
                Some(Duration::from_secs(7)),
            ),
            ("Fri, 06 Nov 2026 08:49:00 GMT", Some(Duration::ZERO)),
            ("86400", Some(hour)),
            ("18446744073709551615", Some(hour)),
            ("Thu, 31 Dec 2099 23:59:59 GMT", Some(hour)),
            ("-1", None),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(value, now), wanted, "{value}");
        }
    }
}
