//! Classifies errors of clouds and of the API server. Controllers decide what to do next by the
//! [`ErrorClass`], never by the text or code of an error.

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorClass {
    /// The object does not exist. This is often expected.
    NotFound,
    /// The object to be created exists. This is often expected.
    AlreadyExists,
    /// The account or zone has no capacity. A retry after minutes may succeed.
    Quota,
    /// There were too many calls. The error may have the time of the next attempt.
    RateLimited,
    /// The credentials were not accepted.
    Unauthenticated,
    /// The credentials were accepted, but a permission is missing.
    Forbidden,
    /// The request has to be changed.
    Invalid,
    /// Another object has the name, or the object has changed since it was read.
    Conflict,
    /// A retry may succeed. Unknown errors have this class.
    Transient,
}

/// An error that has a class.
pub trait Classify {
    fn class(&self) -> ErrorClass;

    /// The reason for conditions and events, in PascalCase.
    fn reason(&self) -> &'static str;
}

impl Classify for kube::Error {
    fn class(&self) -> ErrorClass {
        let Self::Api(status) = self else {
            return ErrorClass::Transient;
        };
        match (status.code, status.reason.as_str()) {
            (404, _) => ErrorClass::NotFound,
            (409, "AlreadyExists") => ErrorClass::AlreadyExists,
            (409, _) => ErrorClass::Conflict,
            (401, _) => ErrorClass::Unauthenticated,
            // The API server reports an exceeded ResourceQuota as Forbidden, with these words.
            (403, _) if status.message.contains("exceeded quota") => ErrorClass::Quota,
            (403, _) => ErrorClass::Forbidden,
            (429, _) => ErrorClass::RateLimited,
            (400 | 405 | 406 | 413 | 415 | 422, _) => ErrorClass::Invalid,
            _ => ErrorClass::Transient,
        }
    }

    fn reason(&self) -> &'static str {
        match self.class() {
            ErrorClass::NotFound => "NotFound",
            ErrorClass::AlreadyExists => "AlreadyExists",
            ErrorClass::Quota => "QuotaExceeded",
            ErrorClass::RateLimited => "RateLimited",
            ErrorClass::Unauthenticated => "CredentialsRejected",
            ErrorClass::Forbidden => "Forbidden",
            ErrorClass::Invalid => "InvalidRequest",
            ErrorClass::Conflict => "Conflict",
            ErrorClass::Transient => "ApiServerError",
        }
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    fn api_error(code: u16, reason: &str, message: &str) -> kube::Error {
        kube::Error::Api(Box::new(Status::failure(message, reason).with_code(code)))
    }

    #[test]
    fn responses_of_the_api_server_are_classified_by_code_and_reason() {
        // Each row has the code, the reason and the message of a response, and the expected class.
        let cases = [
            (404, "NotFound", "", ErrorClass::NotFound),
            (409, "AlreadyExists", "", ErrorClass::AlreadyExists),
            (409, "Conflict", "", ErrorClass::Conflict),
            (401, "Unauthorized", "", ErrorClass::Unauthenticated),
            (
                403,
                "Forbidden",
                "exceeded quota: compute",
                ErrorClass::Quota,
            ),
            (403, "Forbidden", "pods is forbidden", ErrorClass::Forbidden),
            (429, "TooManyRequests", "", ErrorClass::RateLimited),
            (422, "Invalid", "", ErrorClass::Invalid),
            (503, "ServiceUnavailable", "", ErrorClass::Transient),
        ];
        for (code, reason, message, class) in cases {
            assert_eq!(
                api_error(code, reason, message).class(),
                class,
                "{code} {reason}"
            );
        }
    }
}
