//! Forwards a client's request to the leader, which is the one replica of the server that can handle it.

use bytes::Bytes;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, HeaderName, USER_AGENT};
use http::request::Parts;
use http::{Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::sync::watch;

use super::certificate::SERVER_NAME;
use super::connection::LeaderConnection;
use super::forwarded_identity::{IDENTITY_HEADERS, add_origin};
use super::{BoxError, Leader, Replica, Replication};
use crate::auth::{Attributes, Origin, User};

/// The headers of the client's request that the leader gets, because its handlers read them. All others are left out.
const FORWARDED_HEADERS: [HeaderName; 5] = [
    ACCEPT,
    ACCEPT_ENCODING,
    CONTENT_TYPE,
    USER_AGENT,
    HeaderName::from_static("audit-id"),
];

/// Knows which replica leads and which requests need it, and keeps the connection to it.
pub(crate) struct Forwarder {
    leader: watch::Receiver<Leader>,
    needs_leader: fn(&Attributes) -> bool,
    connection: LeaderConnection,
}

/// Why a forwarded request has got no response from the leader.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    /// The leader did not get the request.
    #[error("the leader cannot be reached")]
    NotSent(#[source] BoxError),
    /// The leader may have carried out the request.
    #[error("the connection to the leader broke before its response")]
    NoResponse(#[source] hyper::Error),
}

impl Forwarder {
    pub(crate) fn new(replication: &Replication) -> Self {
        Self {
            leader: replication.leader.clone(),
            needs_leader: replication.needs_leader,
            connection: LeaderConnection::new(replication.certificate.clone()),
        }
    }

    pub(crate) fn leader(&self) -> watch::Receiver<Leader> {
        self.leader.clone()
    }

    pub(crate) fn needs_leader(&self, request: &Attributes) -> bool {
        (self.needs_leader)(request)
    }

    /// Sends a request that [`forwarded_request`] has built, and returns the leader's response.
    pub(crate) async fn send(
        &self,
        leader: &Replica,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, ForwardError> {
        let mut sender = self
            .connection
            .to(leader)
            .await
            .map_err(ForwardError::NotSent)?;
        let response = sender.try_send_request(request).await;
        // hyper gives the request back if it has sent nothing of it.
        response.map_err(|mut error| match error.take_message() {
            Some(_) => ForwardError::NotSent(error.into_error().into()),
            None => ForwardError::NoResponse(error.into_error()),
        })
    }
}

/// Builds the leader's copy of a client's request. Additional headers tell the leader the user and the origin.
///
/// # Errors
/// Fails if the identity of the user cannot be sent in headers.
pub(crate) fn forwarded_request(
    parts: &Parts,
    body: Bytes,
    user: &User,
    origin: Origin,
) -> http::Result<Request<Full<Bytes>>> {
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let uri = Uri::builder()
        .scheme("https")
        .authority(SERVER_NAME)
        .path_and_query(path)
        .build()?;
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = parts.method.clone();
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    for name in FORWARDED_HEADERS {
        for value in parts.headers.get_all(&name) {
            headers.append(&name, value.clone());
        }
    }
    IDENTITY_HEADERS.add_user(user, headers)?;
    add_origin(origin, headers);
    Ok(request)
}
