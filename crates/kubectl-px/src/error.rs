//! The errors of the plugins' commands, in the words that kubectl uses.

use crawl_api::text::single_line;
use kube::core::Status;
use kube::core::response::StatusDetails;
use lease_client::{is_connection_refused, is_object_missing};
use runtime_kit::chain;

use crate::session::ConfigError;

/// Why a command has failed. Every error makes it exit with status 1.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// Any failure that needs only a message, such as a wrong flag or a timeout of `--wait`.
    #[error("error: {0}")]
    Usage(String),
    #[error("error: {0}")]
    Config(#[from] ConfigError),
    #[error("{}", describe_request_error(.0))]
    Request(#[source] kube::Error),
    #[error(
        "The connection to the server {0} was refused - did you specify the right host or port?"
    )]
    ConnectionRefused(String),
    #[error("error: the request to Prometheus failed: {}", chain(.0))]
    Prometheus(#[source] kube::Error),
    /// A request has exceeded `--request-timeout`, which is this number of seconds.
    #[error("error: the server did not answer within {0}s (--request-timeout)")]
    RequestTimeout(u64),
    /// An error of the lease client that is not a failed request. See
    /// [`Session::lease_error`](crate::session::Session::lease_error).
    #[error("error: {}", single_line(&.0.to_string()))]
    Lease(#[source] lease_client::Error),
    #[error("error: {0}")]
    Forwarder(#[from] forwarder::Error),
    #[error("error: cannot write the output: {0}")]
    Output(#[source] std::io::Error),
    #[error("error: {action}: {source}")]
    System {
        action: &'static str,
        source: std::io::Error,
    },
}

impl Error {
    pub(crate) fn is_object_missing(&self) -> bool {
        matches!(self, Self::Request(kube::Error::Api(status)) if is_object_missing(status))
    }

    /// Whether the server does not have the kind at all, because that part is not installed.
    pub(crate) fn is_resource_missing(&self) -> bool {
        self.has_code(404) && !self.is_object_missing()
    }

    pub(crate) fn is_forbidden(&self) -> bool {
        self.has_code(403)
    }

    /// Whether a lease or a review was refused because its pool does not exist. The server then
    /// calls `spec.poolRef.name` invalid. That can have no other cause, because
    /// [`PoolFlags`](crate::pool_flags::PoolFlags) has checked the syntax of the name.
    pub(crate) fn is_pool_missing(&self) -> bool {
        let mut causes = self.details(422).into_iter().flat_map(|all| &all.causes);
        causes.any(|cause| cause.field == "spec.poolRef.name")
    }

    /// Whether a `LeaseReview` was refused because the user may not have the lease that it
    /// describes. It is false if the user merely may not create reviews.
    pub(crate) fn is_lease_forbidden(&self) -> bool {
        self.details(403)
            .is_some_and(|details| details.kind == "proxyleases")
    }

    /// The name of the object that has made a create fail by existing already.
    pub(crate) fn existing_name(&self) -> Option<&str> {
        self.details(409).map(|details| details.name.as_str())
    }

    /// The details of the server's error, if it has this status code.
    fn details(&self, code: u16) -> Option<&StatusDetails> {
        let Self::Request(kube::Error::Api(status)) = self else {
            return None;
        };
        status.details.as_ref().filter(|_| status.code == code)
    }

    /// Adds a sentence to the message of the server.
    pub(crate) fn with_hint(mut self, hint: Option<String>) -> Self {
        if let (Self::Request(kube::Error::Api(status)), Some(hint)) = (&mut self, hint) {
            status.message = format!("{}. {hint}", status.message.trim_end_matches('.'));
        }
        self
    }

    /// Whether kube-apiserver cannot reach lease-apiserver.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Request(kube::Error::Api(status)) if is_apiservice_down(status))
    }

    /// Adds advice to the error if lease-apiserver is down.
    pub(crate) fn explain_outage(self) -> Self {
        let hint = "lease-apiserver does not answer, so try again in a minute, or run kubectl px doctor to find out why.";
        let hint = self.is_outage().then(|| hint.to_owned());
        self.with_hint(hint)
    }

    /// Points to `-n` if RBAC has refused a request in the namespace `implied`, which the user has not named.
    pub(crate) fn explain_namespace(self, implied: Option<&str>) -> Self {
        let (Self::Request(kube::Error::Api(status)), Some(namespace)) = (&self, implied) else {
            return self;
        };
        let place = format!("in the namespace {namespace:?}");
        let hint = (self.is_forbidden() && status.message.contains(&place)).then(|| {
            format!("Namespace {namespace} is that of your kubeconfig, and -n names another.")
        });
        self.with_hint(hint)
    }

    fn has_code(&self, code: u16) -> bool {
        matches!(self, Self::Request(kube::Error::Api(status)) if status.code == code)
    }

    /// Adds to a failed request what kubectl's messages contain: `server` as host and port, the
    /// verb, and the resource.
    pub(crate) fn in_request(self, server: &str, verb: &str, resource: &str) -> Self {
        let Self::Request(error) = self else {
            return self;
        };
        if is_connection_refused(&error) {
            return Self::ConnectionRefused(server.to_owned());
        }
        let kube::Error::Api(mut status) = error else {
            return Self::Request(error);
        };
        if is_apiservice_down(&status) {
            let details = match status.message.trim() {
                "" | "service unavailable" => String::new(),
                message => format!(": {message}"),
            };
            status.message = format!(
                "the server is currently unable to handle the request ({verb} {resource}){details}"
            );
        }
        Self::Request(kube::Error::Api(status))
    }
}

fn describe_request_error(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error {
        return describe_status(status);
    }
    if let kube::Error::SerdeError(error) = error {
        return format!(
            "error: the server has carried out the request, but its response cannot be read: {error}. Correct the object \
             with kubectl edit"
        );
    }
    format!("Unable to connect to the server: {}", chain(error))
}

/// The reason that kube sets if the answer is not a `Status`, for example one of the aggregator.
const NOT_A_STATUS: &str = "Failed to parse error data";

/// Whether kube-apiserver cannot reach an aggregated API server. It then answers 503 in plain text.
fn is_apiservice_down(status: &Status) -> bool {
    status.code == 503 && status.reason == NOT_A_STATUS
}

fn describe_status(status: &Status) -> String {
    if status.code == 404 && !is_object_missing(status) {
        // Such an answer does not say which resource type was asked for.
        return "error: the server doesn't have a resource type \"proxyleases\" \
                (is lease-apiserver installed?), or it lacks one of the operator's CRDs"
            .to_owned();
    }
    let reason = match (status.reason.as_str(), status.code) {
        (NOT_A_STATUS, 502..=504) => "ServiceUnavailable",
        (NOT_A_STATUS, _) => "",
        (reason, _) => reason,
    };
    let details = status.details.as_ref();
    match (reason, details) {
        ("Unauthorized", _) => {
            "error: You must be logged in to the server (Unauthorized)".to_owned()
        },
        ("Invalid", Some(details)) if !details.causes.is_empty() => {
            let causes: Vec<_> = details
                .causes
                .iter()
                .map(|cause| match cause.field.as_str() {
                    "" => single_line(&cause.message),
                    field => single_line(&format!("{field}: {}", cause.message)),
                })
                .collect();
            let head = match details.name.as_str() {
                "" => format!("The {} is invalid:", details.kind),
                name => format!("The {} {name:?} is invalid:", details.kind),
            };
            match causes.as_slice() {
                [cause] => format!("{head} {cause}"),
                causes => format!("{head} \n* {}", causes.join("\n* ")),
            }
        },
        ("", _) => format!("Error from server: {}", single_line(&status.message)),
        (reason, _) => format!(
            "Error from server ({reason}): {}",
            single_line(&status.message)
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(status: serde_json::Value) -> String {
        let status: Status = serde_json::from_value(status).expect("a status");
        Error::Request(kube::Error::Api(status.boxed())).to_string()
    }

    #[test]
    fn a_refused_lease_shows_the_reason_and_the_message() {
        let text = render(json!({"code": 409, "reason": "NoProxyAvailable",
            "message": "no proxy available in pool crawlers/eu: 2 of 3 AtCapacity, 1 Unhealthy"}));
        assert_eq!(
            text,
            "Error from server (NoProxyAvailable): \
             no proxy available in pool crawlers/eu: 2 of 3 AtCapacity, 1 Unhealthy"
        );
    }

    #[test]
    fn invalid_fields_are_listed_as_kubectl_does() {
        let cause = |field: &str, message: &str| json!({"field": field, "message": message});
        let one = cause("spec.target", "Invalid value: \"a b\"");
        let two = cause("spec.ttlSeconds", "must be at least 10");
        let status = |causes: &[&serde_json::Value]| {
            json!({"code": 422, "reason": "Invalid", "message": "m",
                "details": {"kind": "ProxyLease", "name": "a", "causes": causes}})
        };
        assert_eq!(
            render(status(&[&one])),
            "The ProxyLease \"a\" is invalid: spec.target: Invalid value: \"a b\""
        );
        assert_eq!(
            render(status(&[&one, &two])),
            "The ProxyLease \"a\" is invalid: \n* spec.target: Invalid value: \"a b\"\n\
             * spec.ttlSeconds: must be at least 10"
        );
    }

    #[test]
    fn a_missing_api_and_a_missing_object_have_different_messages() {
        let text =
            render(json!({"code": 404, "reason": NOT_A_STATUS, "message": "404 page not found"}));
        assert!(text.contains("is lease-apiserver installed?"), "{text}");
        let message = "namespaces \"a\" not found";
        let text = render(
            json!({"code": 404, "reason": "NotFound", "message": message,
            "details": {"kind": "namespaces", "name": "a"}}),
        );
        assert_eq!(
            text,
            "Error from server (NotFound): namespaces \"a\" not found"
        );
    }

    #[test]
    fn a_plain_text_503_of_the_aggregator_is_shown_as_service_unavailable() {
        let text = render(json!({"code": 503, "reason": NOT_A_STATUS, "message": "no endpoints"}));
        assert_eq!(text, "Error from server (ServiceUnavailable): no endpoints");
    }

    #[test]
    fn only_an_outage_gets_the_advice_to_run_the_doctor() {
        for (code, reason) in [(503, NOT_A_STATUS), (403, "Forbidden")] {
            let status = json!({"code": code, "reason": reason, "message": "no"});
            let status: Status = serde_json::from_value(status).expect("a status");
            let error = Error::Request(kube::Error::Api(status.boxed())).explain_outage();
            assert_eq!(error.to_string().contains("px doctor"), code == 503);
        }
    }

    #[test]
    fn an_unavailable_api_is_reported_with_verb_and_resource_as_kubectl_does() {
        for (body, more) in [
            ("service unavailable\n", ""),
            ("no endpoints", ": no endpoints"),
        ] {
            let status = json!({"code": 503, "reason": NOT_A_STATUS, "message": body});
            let status: Status = serde_json::from_value(status).expect("a status");
            let error = Error::Request(kube::Error::Api(status.boxed()));
            assert_eq!(
                error
                    .in_request("h:1", "post", "proxyleases.example.com")
                    .to_string(),
                format!(
                    "Error from server (ServiceUnavailable): the server is currently unable to \
                     handle the request (post proxyleases.example.com){more}"
                )
            );
        }
    }

    #[test]
    fn only_a_refusal_in_the_namespace_of_the_kubeconfig_points_to_the_flag() {
        let message = "User \"jane\" cannot list resource \"proxies\" in the namespace \"a\"";
        for (implied, has_hint) in [(Some("a"), true), (Some("b"), false), (None, false)] {
            let status = Status::failure(message, "Forbidden").with_code(403);
            let error = Error::Request(kube::Error::Api(status.boxed())).explain_namespace(implied);
            assert!(error.is_forbidden());
            assert_eq!(error.to_string().contains("-n names another"), has_hint);
        }
    }

    #[test]
    fn a_refused_connection_names_the_server() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = Error::Request(kube::Error::Service(refused.into()));
        assert_eq!(
            error.in_request("127.0.0.1:6443", "post", "r").to_string(),
            "The connection to the server 127.0.0.1:6443 was refused - \
             did you specify the right host or port?"
        );
    }

    #[test]
    fn rejected_credentials_are_reported_as_kubectl_does() {
        let text =
            render(json!({"code": 401, "reason": "Unauthorized", "message": "Unauthorized"}));
        assert_eq!(
            text,
            "error: You must be logged in to the server (Unauthorized)"
        );
    }
}
