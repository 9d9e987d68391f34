//! Gives the requests of a [`LeaseClient`] their time limit, and repeats those that are safe to repeat.
//!
//! A refusal is repeated only if it may come from a kube-apiserver that is still starting. To know that, the client
//! remembers its last *outage*, which is a request that the API has not answered.

use std::time::Duration;

use super::{LeaseClient, RETRY, RETRY_FOR};
use crate::{Error, Notice};

/// The number of failed attempts after which the program gets a [`Notice::Retrying`].
const ATTEMPTS_BEFORE_NOTICE: u32 = 3;
/// The time after an outage in which a request is repeated although it has got a 401, 403 or 404. A
/// kube-apiserver that has just started may not know its accounts, roles and aggregated APIs yet.
const STARTUP_TIME: Duration = Duration::from_mins(2);

impl LeaseClient {
    /// Sends a request, and repeats it for up to [`RETRY_FOR`] while a repeat may help.
    pub(crate) async fn retry<T, F>(
        &self,
        verb: &'static str,
        call: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, kube::Error>>,
    {
        let deadline = self.clock.elapsed() + RETRY_FOR + self.request_timeout.unwrap_or_default();
        let mut attempt = 1;
        // The latest error after which the server may have carried out the request.
        let mut earlier_error = None;
        loop {
            let is_in_time = |error: &Error| self.clock.elapsed() + error.retry_after() < deadline;
            match self.once(verb, call()).await {
                Err(error) if error.is_retryable() && is_in_time(&error) => {
                    if attempt == ATTEMPTS_BEFORE_NOTICE && !self.availability.is_announced() {
                        let problem = error.to_string();
                        self.tell(Notice::Retrying { problem });
                    }
                    earlier_error = Some(error);
                },
                Err(error) if self.may_be_starting(&error) && is_in_time(&error) => {},
                // An earlier error is preferred, because it tells the caller that the server may have carried out that attempt.
                Err(error) if error.status().is_none() => {
                    return Err(earlier_error.unwrap_or(error));
                },
                result => return result,
            }
            let asked = earlier_error.as_ref().map(Error::retry_after);
            let pause = RETRY.delay(attempt).max(asked.unwrap_or_default());
            self.clock.sleep(pause).await;
            attempt += 1;
        }
    }

    /// Sends a request once, with the client's time limit. The future is boxed, because that of kube is large and a held
    /// lease has several.
    pub(crate) fn once<T>(
        &self,
        verb: &'static str,
        call: impl Future<Output = Result<T, kube::Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        let call = Box::pin(call);
        let failure = move |error| self.note_outage(Error::Request { verb, error });
        let call = async move {
            let answer = call.await.map_err(failure)?;
            self.availability.note_success();
            Ok(answer)
        };
        async move {
            match self.request_timeout {
                Some(limit) => self.within(limit, call).await,
                None => call.await,
            }
        }
    }

    /// Runs a call, and fails with a timeout after `limit`.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            answer = call => answer,
            () = self.clock.sleep(limit) => Err(self.note_outage(Error::Timeout(limit))),
        }
    }

    /// Remembers the time if the error shows that the API is away, and returns the error.
    pub(crate) fn note_outage(&self, error: Error) -> Error {
        if let Some(leftovers) = &self.leftovers {
            leftovers.note_error(&error);
        }
        self.availability.note_failure(&error, self.clock.elapsed());
        // A server that answers with 429 is busy, but has not restarted.
        if error.is_outage() && error.code() != Some(429) {
            *self.last_outage.lock() = Some(self.clock.elapsed());
        }
        error
    }

    /// Whether this refusal may come from a kube-apiserver that is still starting.
    pub(crate) fn may_be_starting(&self, error: &Error) -> bool {
        error.may_be_from_start() && self.has_had_recent_outage()
    }

    pub(crate) fn has_had_recent_outage(&self) -> bool {
        let is_recent = |at: Duration| self.clock.elapsed() < at + STARTUP_TIME;
        self.last_outage.lock().is_some_and(is_recent)
    }
}
