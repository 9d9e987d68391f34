//! The client of EC2's Query API. It sends each call as a signed form, and parses the response as
//! XML.

use data_encoding::HEXLOWER;
use http::header::CONTENT_TYPE;
use runtime_kit::{Classify, ErrorClass};
use serde::de::{DeserializeOwned, IgnoredAny};
use sha2::{Digest, Sha256};
use url::{Url, form_urlencoded};

use super::credentials::Credentials;
use super::error;
use crate::Error;
use crate::http::Http;

/// One call of the API: the name of an action, such as `RunInstances`, and its parameters.
#[derive(Clone)]
pub(super) struct Call {
    action: &'static str,
    parameters: Vec<(String, String)>,
    /// How many filters have been added. Their parameters are numbered, as in `Filter.2.Name`.
    filters: usize,
}

impl Call {
    pub(super) fn new(action: &'static str) -> Self {
        let call = Self {
            action,
            parameters: Vec::new(),
            filters: 0,
        };
        call.with("Action", action).with("Version", "2016-11-15")
    }

    pub(super) fn with(self, name: &str, value: impl ToString) -> Self {
        self.with_optional(name, Some(value))
    }

    pub(super) fn with_optional(mut self, name: &str, value: Option<impl ToString>) -> Self {
        let parameter = value.map(|value| (name.to_owned(), value.to_string()));
        self.parameters.extend(parameter);
        self
    }

    /// Adds a list as the parameters `NAME.1`, `NAME.2` and so on.
    pub(super) fn with_list(self, name: &str, values: &[impl AsRef<str>]) -> Self {
        let numbered = (1..).zip(values);
        numbered.fold(self, |call, (number, value)| {
            call.with(&format!("{name}.{number}"), value.as_ref())
        })
    }

    /// Adds a filter, which matches if the property has one of the values.
    pub(super) fn filter(mut self, property: &str, values: &[impl AsRef<str>]) -> Self {
        self.filters += 1;
        let filter = format!("Filter.{}", self.filters);
        self.with(&format!("{filter}.Name"), property)
            .with_list(&format!("{filter}.Value"), values)
    }

    fn body(&self) -> String {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs(&self.parameters).finish()
    }

    /// The SHA-256 of the body, in 64 hexadecimal digits.
    pub(super) fn digest(&self) -> String {
        HEXLOWER.encode(&Sha256::digest(self.body()))
    }
}

pub(super) struct Client {
    pub(super) http: Http,
    pub(super) credentials: Credentials,
    /// The URL of the API, if it is not the public one of each region.
    pub(super) endpoint: Option<Url>,
}

impl Client {
    /// Makes a call. `what` completes "cannot …" in errors, for example `read instance i-42`.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        region: &str,
        what: &str,
        call: &Call,
    ) -> Result<T, Error> {
        let what = format!("{what} in {region}");
        let url = match &self.endpoint {
            Some(endpoint) => endpoint.to_string(),
            None => format!("https://ec2.{region}.amazonaws.com/"),
        };
        let head = http::Request::post(&url)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header("x-amz-content-sha256", call.digest())
            .body(())
            .map_err(|error| {
                Error::new(ErrorClass::Invalid, format!("cannot {what}")).caused_by(error)
            })?;
        let (mut head, ()) = head.into_parts();
        self.credentials.sign(region, &mut head).await?;
        let request = self.http.client().post(url).headers(head.headers);
        let response = self.http.send(&what, request.body(call.body())).await?;
        if !response.status.is_success() {
            return Err(error::api_error(&what, call.action, &response));
        }
        quick_xml::de::from_reader(&*response.body).map_err(|error| {
            let message = format!("cannot {what}: the response cannot be parsed");
            Error::new(ErrorClass::Transient, message).caused_by(error)
        })
    }

    /// Makes a call about one instance, and returns `None` if that does not exist.
    pub(super) async fn find<T: DeserializeOwned>(
        &self,
        region: &str,
        what: &str,
        call: &Call,
    ) -> Result<Option<T>, Error> {
        match self.call(region, what, call).await {
            Err(error) if error.class() == ErrorClass::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Asks whether a call would be allowed. EC2 says yes with the error `DryRunOperation`.
    pub(super) async fn dry_run(&self, region: &str, what: &str, call: Call) -> Result<(), Error> {
        let call = call.with("DryRun", true);
        match self.find::<IgnoredAny>(region, what, &call).await {
            Err(error) if error::code(&error) != Some("DryRunOperation") => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
