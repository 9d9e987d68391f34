//! Deletes *leftovers*, which are leases that certainly have no holder any more. A leftover belongs
//! to a dead process of our own pod, or this client has already given it up, and the restore of a
//! backup has brought it back. In any doubt, a lease stays until it expires.
//!
//! A *sweep* lists the leases of our network namespace, and deletes the leftovers. Its failures
//! reach no caller. [`process`] tells whether another process is alive.

mod process;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::names::{LABEL_CLIENT, LABEL_NETWORK};
use futures::future::try_join_all;
use kube::ResourceExt;
use kube::api::{DynamicObject, ListParams};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

use self::process::Process;
use crate::release::{accept_gone, delete_params};
use crate::{Error, LeaseClient};

/// The shortest time between two sweeps, unless a create waits for the second one.
const MIN_PAUSE: Duration = Duration::from_secs(3);
/// While leases are denied or wait, the time between two sweeps doubles up to this.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// The time between two sweeps if the role does not allow them.
const FORBIDDEN_PAUSE: Duration = Duration::from_mins(5);
/// How long creates wait for a sweep.
const PATIENCE: Duration = Duration::from_secs(5);
/// The time limit of a sweep. The next one continues its work.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The most deletes that are on their way at a time.
const MAX_DELETES: usize = 8;

/// What a client and its clones know about leftovers.
pub(crate) struct Leftovers {
    process: Process,
    state: Mutex<State>,
    /// Wakes the task that sweeps.
    wake: Notify,
    /// Until when creates wait for the present sweep, if they do.
    creates_wait_until: watch::Sender<Option<Duration>>,
}

#[derive(Default)]
struct State {
    /// The number of [`Claim`]s on each name.
    claims: HashMap<String, usize>,
    has_task: bool,
    /// Whether a restart or a restore may have happened since the last sweep began.
    is_suspicious: bool,
    /// Whether a lease was denied since then, or that sweep has failed.
    is_wanted: bool,
    /// The number of leases that wait for a proxy.
    waiting: usize,
    /// The time between the start of the last sweep and that of the next one.
    pause: Duration,
}

/// While this exists, the lease of this name is wanted or is being released, so it is no leftover.
pub(crate) struct Claim {
    leftovers: Arc<Leftovers>,
    name: String,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let claims = &mut self.leftovers.state.lock().claims;
        match claims.get_mut(&self.name) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => drop(claims.remove(&self.name)),
        }
    }
}

/// While this exists, a lease waits for a proxy. Sweeps go on, because a process may die meanwhile.
pub(crate) struct Waiting(Arc<Leftovers>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.state.lock().waiting -= 1;
    }
}

impl Leftovers {
    /// Gives the lease the label that lets it end with this process.
    pub(crate) fn mark(&self, lease: &mut DynamicObject) {
        let network = self.process.network.clone();
        lease.labels_mut().insert(LABEL_NETWORK.to_owned(), network);
    }

    /// Call it before a create leaves.
    pub(crate) fn claim(self: &Arc<Self>, name: &str) -> Claim {
        let name = name.to_owned();
        *self.state.lock().claims.entry(name.clone()).or_default() += 1;
        let leftovers = Arc::clone(self);
        Claim { leftovers, name }
    }

    pub(crate) fn note_waiting(self: &Arc<Self>) -> Waiting {
        self.state.lock().waiting += 1;
        self.wake.notify_one();
        Waiting(Arc::clone(self))
    }

    /// Draws conclusions from a failed request.
    pub(crate) fn note_error(&self, error: &Error) {
        // A server that answers with 429 is busy, but has not restarted.
        let may_restart = error.is_outage() && error.code() != Some(429);
        if may_restart || error.status().is_some_and(crate::is_object_missing) {
            self.suspect();
        } else if error.denial().is_some() {
            self.state.lock().is_wanted = true;
            self.wake.notify_one();
        }
    }

    fn suspect(&self) {
        let mut state = self.state.lock();
        state.is_suspicious = true;
        state.pause = MIN_PAUSE;
        self.wake.notify_one();
    }

    /// Returns when the next sweep is due, if one is needed.
    fn next_sweep(&self, last_start: Duration) -> Option<Duration> {
        let state = self.state.lock();
        if self.creates_wait_until.borrow().is_some() {
            return Some(Duration::ZERO);
        }
        let is_needed = state.is_suspicious || state.is_wanted || state.waiting > 0;
        is_needed.then(|| last_start + state.pause)
    }

    fn begin_sweep(&self, now: Duration) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_suspicious) {
            self.creates_wait_until.send_replace(Some(now + PATIENCE));
        }
        state.is_wanted = false;
        state.pause = (2 * state.pause).clamp(MIN_PAUSE, MAX_PAUSE);
    }

    fn end_sweep(&self, failure: Option<&Error>) {
        let mut state = self.state.lock();
        match failure {
            Some(error) if error.code() == Some(403) => state.pause = FORBIDDEN_PAUSE,
            Some(error) => {
                state.is_wanted = true;
                // Nothing else may be asking the API, so the sweeps have to notice its return.
                if error.is_outage() {
                    state.pause = MIN_PAUSE.max(error.retry_after());
                }
            },
            None => {},
        }
        self.creates_wait_until.send_replace(None);
    }
}

impl LeaseClient {
    /// Lets the leases of [`Self::hold`] end when this process dies and another one runs in its
    /// pod, and releases them again if a restored backup brings them back. Call it after
    /// [`Self::with_clock`], and before the client is cloned.
    pub fn with_cleanup(mut self) -> Self {
        let state = State {
            is_suspicious: true,
            ..State::default()
        };
        self.leftovers = Some(Arc::new(Leftovers {
            process: Process::new(&self.shared_watch.label),
            state: Mutex::new(state),
            wake: Notify::new(),
            creates_wait_until: watch::Sender::new(None),
        }));
        self
    }

    /// Tells a client [`Self::with_cleanup`] that another request has found the lease API away, so
    /// that a backup may have been restored.
    pub fn suspect_restore(&self) {
        if let Some(leftovers) = &self.leftovers {
            leftovers.suspect();
        }
    }

    /// Frees the exits of leftovers first, because a session would otherwise move to another exit.
    pub(crate) async fn sweep_before_create(&self) {
        let Some(leftovers) = &self.leftovers else {
            return;
        };
        let now = self.clock.elapsed();
        let mut changes = leftovers.creates_wait_until.subscribe();
        {
            let mut state = leftovers.state.lock();
            if !std::mem::replace(&mut state.has_task, true) {
                tokio::spawn(self.clone().sweep_until_closed(Arc::clone(leftovers)));
            }
            if state.is_suspicious && changes.borrow().is_none() {
                let end = Some(now + PATIENCE);
                leftovers.creates_wait_until.send_replace(end);
                leftovers.wake.notify_one();
            }
        }
        let end = changes.borrow().unwrap_or_default();
        tokio::select! {
            biased;
            _ = changes.wait_for(Option::is_none) => {},
            () = self.clock.sleep(end.saturating_sub(now)) => {},
        }
    }

    async fn sweep_until_closed(self, leftovers: Arc<Leftovers>) {
        let sweeps = Box::pin(self.sweep_when_due(&leftovers));
        self.closing.run_until_cancelled(sweeps).await;
    }

    async fn sweep_when_due(&self, leftovers: &Leftovers) -> Infallible {
        let mut last_start = Duration::ZERO;
        loop {
            let now = self.clock.elapsed();
            match leftovers.next_sweep(last_start) {
                None => leftovers.wake.notified().await,
                Some(due) if due > now => tokio::select! {
                    () = leftovers.wake.notified() => {},
                    () = self.clock.sleep(due.saturating_sub(now)) => {},
                },
                Some(_) => {
                    last_start = now;
                    leftovers.begin_sweep(now);
                    let failure = tokio::select! {
                        swept = self.sweep(leftovers) => swept.err(),
                        () = self.clock.sleep(SWEEP_TIMEOUT) => Some(Error::Timeout(SWEEP_TIMEOUT)),
                    };
                    leftovers.end_sweep(failure.as_ref());
                },
            }
        }
    }

    /// Its requests bypass [`Self::once`], whose view of an outage must not depend on them.
    async fn sweep(&self, leftovers: &Leftovers) -> Result<(), Error> {
        let process = &leftovers.process;
        let params = ListParams::default().labels(&format!("{LABEL_NETWORK}={}", process.network));
        let leases = self.api.list(&params).await.map_err(failed("get"))?;
        let mut found = Vec::new();
        let mut of_dead_processes = Vec::new();
        for lease in &leases {
            let is_marked = lease.labels().get(LABEL_NETWORK) == Some(&process.network);
            if !is_marked || lease.metadata.deletion_timestamp.is_some() {
                continue;
            }
            let name = lease.name_any();
            match lease.labels().get(LABEL_CLIENT) {
                Some(client) if *client == process.name => {
                    let is_claimed = leftovers.state.lock().claims.contains_key(&name);
                    if !is_claimed && !self.outbox.owes_last_totals(&name) {
                        found.push(lease);
                    }
                },
                Some(client) if process.sees_end_of(client) => of_dead_processes.push(lease),
                Some(_) | None => {},
            }
        }
        self.delete_all(&found).await?;
        if !of_dead_processes.is_empty() {
            let user = self.own_user().await?;
            of_dead_processes.retain(|lease| is_held_by_pod(lease, &user));
        }
        self.delete_all(&of_dead_processes).await
    }

    async fn delete_all(&self, leases: &[&DynamicObject]) -> Result<(), Error> {
        for part in leases.chunks(MAX_DELETES) {
            try_join_all(part.iter().map(|lease| self.delete_leftover(lease))).await?;
        }
        Ok(())
    }

    async fn delete_leftover(&self, lease: &DynamicObject) -> Result<(), Error> {
        let params = delete_params(lease.metadata.uid.as_deref());
        let deleted = self.api.delete(&lease.name_any(), &params).await;
        accept_gone(deleted.map_err(failed("delete")))
    }

    /// Asks kube-apiserver who we are, which every user may do. A `kube::Client` hides its token.
    async fn own_user(&self) -> Result<Value, Error> {
        let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
        let request = http::Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews")
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(review.to_string().into_bytes())
            .map_err(kube::Error::HttpError)
            .map_err(failed("post"))?;
        let client = self.api.clone().into_client();
        let answer: Value = client.request(request).await.map_err(failed("post"))?;
        Ok(answer["status"]["userInfo"].clone())
    }
}

fn failed(verb: &'static str) -> impl Fn(kube::Error) -> Error {
    move |error| Error::Request { verb, error }
}

/// Whether this `UserInfo` is that of a pod, and that pod holds the lease under the same name.
fn is_held_by_pod(lease: &DynamicObject, user: &Value) -> bool {
    let holder = &lease.data["status"]["holder"];
    let pod = &user["extra"]["authentication.kubernetes.io/pod-uid"][0];
    pod.is_string() && holder["podUID"] == *pod && holder["username"] == user["username"]
}
