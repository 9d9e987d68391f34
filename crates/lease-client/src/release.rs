//! Deletes leases, and repeats a delete that has failed when the API returns.
//!
//! A lease does not simply expire during an outage: a server that starts gives each stored lease its full time again. Without
//! the repeated delete, a client would be locked out by leases that it has given up.

use std::sync::Arc;
use std::time::Duration;

use kube::api::{DeleteParams, Preconditions};
use parking_lot::Mutex;

use crate::client::RETRY;
use crate::{Error, LeaseClient, Notice, is_object_missing};

/// How long a caller waits for a release. After that, it continues in the background.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a delete is repeated although the server refuses it. A kube-apiserver that has just started may not know its
/// roles and aggregated APIs yet.
const REPEAT_REFUSED_FOR: Duration = Duration::from_mins(5);

/// The leases that a client and its clones still have to delete.
#[derive(Default)]
pub(crate) struct ReleaseQueue {
    releases: Vec<Arc<Release>>,
    has_task: bool,
}

/// A lease whose delete has to be repeated.
struct Release {
    name: String,
    uid: Option<String>,
    /// Whether the delete needs no further attempt. It is locked while a delete is on its way, so that a create with the same
    /// name cannot overtake the delete.
    is_done: tokio::sync::Mutex<bool>,
    first_refused_at: Mutex<Option<Duration>>,
}

impl LeaseClient {
    /// Deletes a lease. Succeeds if it no longer exists, or if its name now belongs to a lease with
    /// another uid.
    pub async fn release(&self, name: &str, uid: Option<&str>) -> Result<(), Error> {
        let params = delete_params(uid);
        let deleted = self.retry("delete", || self.api.delete(name, &params));
        accept_gone(deleted.await)
    }

    /// Like [`Self::release`], but waits for ten seconds at most. If the lease is not deleted by then, there is a
    /// [`Notice::NotReleased`], and a task repeats the delete until the API answers or the client is closed.
    pub async fn try_release(&self, name: &str, uid: Option<&str>) {
        self.try_release_within(RELEASE_TIMEOUT, name, uid).await;
    }

    pub(crate) async fn try_release_within(&self, limit: Duration, name: &str, uid: Option<&str>) {
        if let Err(error) = self.within(limit, self.release(name, uid)).await {
            self.release_in_background(name, uid);
            self.tell(Notice::NotReleased {
                lease: name.to_owned(),
                problem: error.to_string(),
            });
        }
    }

    /// Hands a lease to the task that repeats deletes, and starts that task if it does not run.
    pub(crate) fn release_in_background(&self, name: &str, uid: Option<&str>) {
        let mut queue = self.release_queue.lock();
        let is_same = |other: &Arc<Release>| other.name == name && other.uid.as_deref() == uid;
        if self.closing.is_cancelled() || queue.releases.iter().any(is_same) {
            return;
        }
        queue.releases.push(Arc::new(Release {
            name: name.to_owned(),
            uid: uid.map(str::to_owned),
            is_done: tokio::sync::Mutex::new(false),
            first_refused_at: Mutex::new(None),
        }));
        if !queue.has_task {
            queue.has_task = true;
            self.tasks.spawn(self.clone().repeat_releases());
        }
    }

    /// Carries out the queued releases of this name. Otherwise they could later delete a new lease that has the name.
    pub(crate) async fn finish_releases_of(&self, name: &str) -> Result<(), Error> {
        let mut releases = self.release_queue.lock().releases.clone();
        releases.retain(|release| release.name == name);
        for release in releases {
            let mut is_done = release.is_done.lock().await;
            if !*is_done
                && let Err(error) = self.release(name, release.uid.as_deref()).await
                && error.is_outage()
            {
                return Err(error);
            }
            *is_done = true;
            self.remove_from_queue(&release);
        }
        Ok(())
    }

    /// Runs until the queue is empty. When the client is closed, it makes one last attempt.
    async fn repeat_releases(self) {
        let rounds = async {
            for round in 1..u32::MAX {
                self.clock.sleep(RETRY.delay(round)).await;
                self.send_queued_releases().await;
                let mut queue = self.release_queue.lock();
                if queue.releases.is_empty() {
                    queue.has_task = false;
                    break;
                }
            }
        };
        let rounds = self.closing.run_until_cancelled(Box::pin(rounds));
        let was_closed = rounds.await.is_none();
        if was_closed {
            tokio::select! {
                () = Box::pin(self.send_queued_releases()) => {},
                () = self.clock.sleep(RELEASE_TIMEOUT) => {},
            }
        }
    }

    /// Sends each delete once. It stops at the first sign of an outage, so that many leases cause only one request then.
    async fn send_queued_releases(&self) {
        let releases = self.release_queue.lock().releases.clone();
        for release in releases {
            let mut is_done = release.is_done.lock().await;
            // The lease's last counts of its traffic go first, so that the server's log has them.
            let awaits_totals =
                || self.outbox.owes_last_totals(&release.name) && !self.closing.is_cancelled();
            if *is_done || awaits_totals() {
                continue;
            }
            let params = delete_params(release.uid.as_deref());
            let deleted = self.once("delete", self.api.delete(&release.name, &params));
            *is_done = match accept_gone(deleted.await) {
                Ok(()) => true,
                Err(error) if error.is_outage() => return,
                Err(_) => {
                    let now = self.clock.elapsed();
                    let first_refused_at = *release.first_refused_at.lock().get_or_insert(now);
                    now > first_refused_at + REPEAT_REFUSED_FOR
                },
            };
            if *is_done {
                self.remove_from_queue(&release);
            }
        }
    }

    fn remove_from_queue(&self, release: &Arc<Release>) {
        let mut queue = self.release_queue.lock();
        queue.releases.retain(|other| !Arc::ptr_eq(other, release));
    }
}

pub(crate) fn delete_params(uid: Option<&str>) -> DeleteParams {
    let preconditions = uid.map(|uid| Preconditions {
        uid: Some(uid.to_owned()),
        resource_version: None,
    });
    DeleteParams {
        preconditions,
        ..DeleteParams::default()
    }
}

/// Turns the answer to a delete into a success if the lease is gone. A 409 means that its name has another uid by now.
/// A 404 for the whole API does not show that the lease is gone.
pub(crate) fn accept_gone<T>(deleted: Result<T, Error>) -> Result<(), Error> {
    let is_gone = |error: &Error| {
        error
            .status()
            .is_some_and(|status| status.code == 409 || is_object_missing(status))
    };
    match deleted {
        Err(error) if !is_gone(&error) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}
