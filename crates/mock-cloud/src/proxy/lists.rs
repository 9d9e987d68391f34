//! Receives the signed list with which the operator tells a proxy whose logins have ended and which
//! hosts are forbidden. The operator sends it through the proxy, with the login of a probe, as
//! `PUT http://logins.invalid/list`.

use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use super::{Gate, serve::HEAD_TIMEOUT};
use crate::logins::{Caller, ListError};

/// The host whose requests the proxy answers itself.
pub(super) const HOST: &str = "logins.invalid";
/// The limit of a request's body, in bytes.
const MAX_BODY: usize = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("only the operator may send a list")]
    NotFromOperator,
    #[error("send the list with PUT http://{HOST}/list")]
    WrongMethodOrPath,
    #[error("the list has more than {MAX_BODY} bytes")]
    TooLarge,
    #[error("the list has not arrived completely")]
    Incomplete,
    #[error(transparent)]
    List(#[from] ListError),
    #[error("the list was not stored: {0}")]
    NotStored(String),
}

impl Error {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::NotFromOperator | Self::List(ListError::Signature) => StatusCode::FORBIDDEN,
            Self::WrongMethodOrPath | Self::Incomplete | Self::List(ListError::Format(_)) => {
                StatusCode::BAD_REQUEST
            },
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NotStored(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// Checks the list in a request, and stores it. Returns the body of the answer, which is a signed
/// receipt.
pub(super) async fn receive(
    request: Request<Incoming>,
    gate: &Gate,
    caller: Option<Caller>,
) -> Result<String, Error> {
    if caller != Some(Caller::Probe) {
        return Err(Error::NotFromOperator);
    }
    if request.method() != Method::PUT || request.uri().path() != "/list" {
        return Err(Error::WrongMethodOrPath);
    }
    let limited = Limited::new(request.into_body(), MAX_BODY);
    let body = match timeout(HEAD_TIMEOUT, limited.collect()).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => return Err(Error::TooLarge),
        Ok(Err(_)) | Err(_) => return Err(Error::Incomplete),
    };
    let list = gate.key.read_list(&body)?;
    let serial = gate
        .receive(list)
        .await
        .map_err(|error| Error::NotStored(error.message))?;
    Ok(gate.key.receipt(serial))
}
