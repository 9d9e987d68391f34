//! Sends a TokenReview or SubjectAccessReview to the cluster's API server, with timeouts and retries.

use std::{sync::Arc, time::Duration};

use kube::{Api, Client, Resource, api::PostParams};
use runtime_kit::chain;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};

use super::AuthError;

/// Timeout of all attempts together.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one attempt. Shorter than [`TOTAL_TIMEOUT`], so that a hanging connection leaves time for another attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_ATTEMPTS: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// Factor by which the pause between attempts grows.
const PAUSE_FACTOR: f64 = 1.5;
/// Random share that is added to the pause, so that replicas do not retry at the same time.
const JITTER: f64 = 0.2;

/// Creates the review `request` in the cluster, and returns it with its status. `review` is the name of its kind, for errors.
pub(super) async fn post<R>(
    client: Client,
    review: &'static str,
    request: &R,
) -> Result<R, AuthError>
where
    R: Resource + Serialize + DeserializeOwned + Clone + std::fmt::Debug,
    R: Resource<Scope = k8s_openapi::ClusterResourceScope>,
    R::DynamicType: Default,
{
    let api: Api<R> = Api::all(client);
    let params = PostParams::default();
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let mut pause = FIRST_PAUSE;
    let mut attempt = 1;
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let cause: Arc<str> =
            match timeout(ATTEMPT_TIMEOUT.min(time_left), api.create(&params, request)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(err)) if is_transient(&err) => describe(&err),
                Ok(Err(err)) => {
                    return Err(AuthError::Unavailable {
                        review,
                        cause: describe(&err),
                    });
                },
                Err(_) => "the API server did not respond in time".into(),
            };
        let wait = pause.mul_f64(1.0 + JITTER * rand::random::<f64>());
        if attempt == MAX_ATTEMPTS || Instant::now() + wait >= deadline {
            return Err(AuthError::Unavailable { review, cause });
        }
        tracing::debug!(review, attempt, %cause, "review failed, trying again");
        sleep(wait).await;
        pause = pause.mul_f64(PAUSE_FACTOR);
        attempt += 1;
    }
}

/// Whether to retry: the server is overloaded, failing or unreachable.
fn is_transient(err: &kube::Error) -> bool {
    if let kube::Error::Api(status) = err {
        return status.code == 429 || status.code >= 500;
    }
    matches!(
        err,
        kube::Error::HyperError(_) | kube::Error::Service(_) | kube::Error::ReadEvents(_)
    )
}

fn describe(err: &kube::Error) -> Arc<str> {
    if let kube::Error::Api(status) = err {
        return format!("{} ({} {})", status.message, status.code, status.reason).into();
    }
    chain(err).to_string().into()
}
