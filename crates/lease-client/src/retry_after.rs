//! Makes a kube client obey the header `Retry-After` of the API server.
//!
//! kube drops the header, unless it repeats every request by itself. But the 429 of an overloaded kube-apiserver has a body
//! of plain text, so the header is the only place that has the time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, RETRY_AFTER};
use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use kube::core::Status;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Wraps a client. After a 429 or a 503 with `Retry-After`, requests with the same method and path wait for that time, and the
/// error has it in `details.retry_after_seconds`. A [`LeaseClient`](crate::LeaseClient) does this by itself.
///
/// Outside of a tokio runtime, kube cannot build a client, so this one is returned as it is.
pub fn obey_retry_after(client: Client) -> Client {
    if tokio::runtime::Handle::try_current().is_err() {
        return client;
    }
    let namespace = client.default_namespace().to_owned();
    let valid_until = *client.valid_until();
    let pauses = Arc::default();
    let service =
        tower::service_fn(move |request| send(client.clone(), Arc::clone(&pauses), request));
    Client::new(service, namespace).with_valid_until(valid_until)
}

/// Sends a request after any pause for its method and path. If the response asks for a pause, it records that and copies
/// the time into the body, which kube turns into its error.
async fn send(
    client: Client,
    pauses: Arc<Mutex<HashMap<String, Instant>>>,
    request: Request<Body>,
) -> kube::Result<Response<Body>> {
    let key = format!("{} {}", request.method(), request.uri().path());
    let end_of_pause = pauses.lock().get(&key).copied();
    if let Some(end) = end_of_pause {
        tokio::time::sleep_until(end).await;
    }
    let response = client.send(request).await?;
    let Some(seconds) = read_seconds(&response) else {
        return Ok(response);
    };
    {
        let now = Instant::now();
        let mut pauses = pauses.lock();
        pauses.retain(|_, end| *end > now);
        let end = pauses.entry(key).or_insert(now);
        *end = (*end).max(now + Duration::from_secs(seconds.into()));
    }
    let (mut head, body) = response.into_parts();
    let bytes = body.collect_bytes().await?;
    let mut status = serde_json::from_slice(&bytes).unwrap_or_else(|_| {
        // The reason `ServiceUnavailable` would make a load balancer look like lease-apiserver.
        let reason = head
            .status
            .canonical_reason()
            .filter(|_| head.status != 503);
        let text = String::from_utf8_lossy(&bytes);
        Status::failure(text.trim(), &reason.unwrap_or_default().replace(' ', ""))
    });
    status.code = head.status.as_u16();
    let mut status = serde_json::to_value(status).map_err(kube::Error::SerdeError)?;
    status["details"]["retryAfterSeconds"] = seconds.into();
    head.headers.remove(CONTENT_LENGTH);
    let body = Body::from(status.to_string().into_bytes());
    Ok(Response::from_parts(head, body))
}

/// Returns the seconds in the `Retry-After` of a 429 or a 503.
fn read_seconds(response: &Response<Body>) -> Option<u32> {
    if !matches!(response.status().as_u16(), 429 | 503) {
        return None;
    }
    let header = response.headers().get(RETRY_AFTER)?;
    header.to_str().ok()?.trim().parse().ok()
}
