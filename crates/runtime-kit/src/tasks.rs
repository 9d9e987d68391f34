//! Supervises the long-running tasks of a process.
//!
//! A binary builds one [`Supervisor`], spawns its long-running parts by name, and awaits
//! [`Supervisor::run`]. If a task panics, fails, or ends too early, the whole process stops, so
//! that it is restarted with all parts.
//!
//! The shutdown has two steps. First the ordinary tasks stop. After all of them have ended, the
//! *closing* tasks stop. The ordinary tasks depend on these, for example on leadership and the
//! store.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::error_text::chain;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The return value of a supervised task: `()` or a `Result`.
pub trait Outcome {
    fn into_result(self) -> Result<(), BoxError>;
}

impl Outcome for () {
    fn into_result(self) -> Result<(), BoxError> {
        Ok(())
    }
}

impl<E: Into<BoxError>> Outcome for Result<(), E> {
    fn into_result(self) -> Result<(), BoxError> {
        self.map_err(Into::into)
    }
}

/// Why a process did not stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("task {task} panicked: {message}")]
    Panicked { task: String, message: String },
    #[error("task {task} failed")]
    Failed {
        task: String,
        #[source]
        source: BoxError,
    },
    #[error("task {task} ended although the process was not stopping")]
    Ended { task: String },
    #[error("stopped after {} s with tasks still running: {}", grace.as_secs(), tasks.join(", "))]
    DeadlineExceeded { grace: Duration, tasks: Vec<String> },
    #[error("stopped by a second signal with tasks still running: {}", tasks.join(", "))]
    Interrupted { tasks: Vec<String> },
    #[error("cannot listen for SIGTERM and SIGINT")]
    Signals(#[source] std::io::Error),
}

/// Starts the tasks of a process. Clones add to the same tasks.
#[derive(Debug, Clone)]
pub struct Spawner {
    ordinary: Stage,
    closing: Stage,
    failures: mpsc::UnboundedSender<Error>,
}

/// The tasks that stop together: the ordinary ones or the closing ones.
#[derive(Debug, Clone, Default)]
struct Stage {
    tracker: TaskTracker,
    stop: CancellationToken,
    running: Arc<RunningTasks>,
}

/// The names of the tasks that have not ended yet.
#[derive(Debug, Default)]
struct RunningTasks {
    next_id: AtomicU64,
    names: Mutex<BTreeMap<u64, String>>,
}

/// Keeps a task's name in [`RunningTasks`] until the task ends, even if it ends with a panic.
struct NameGuard {
    running: Arc<RunningTasks>,
    id: u64,
}

impl Drop for NameGuard {
    fn drop(&mut self) {
        self.running.names.lock().remove(&self.id);
    }
}

impl Stage {
    fn register(&self, name: &str) -> NameGuard {
        let id = self.running.next_id.fetch_add(1, Ordering::Relaxed);
        self.running.names.lock().insert(id, name.to_owned());
        NameGuard {
            running: Arc::clone(&self.running),
            id,
        }
    }

    fn names(&self) -> Vec<String> {
        self.running.names.lock().values().cloned().collect()
    }

    /// Tells the tasks of this stage to stop, and waits until all have ended.
    async fn finish(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskKind {
    /// It runs until it is told to stop.
    Service,
    /// It may end when its work is done.
    Job,
}

impl Spawner {
    /// Cancelled when the process starts to stop. Ordinary tasks end then.
    pub fn shutdown(&self) -> CancellationToken {
        self.ordinary.stop.clone()
    }

    /// Cancelled when all ordinary tasks have ended.
    pub fn closing(&self) -> CancellationToken {
        self.closing.stop.clone()
    }

    /// Stops the process, as SIGTERM does.
    pub fn stop(&self) {
        self.ordinary.stop.cancel();
    }

    /// Runs a task until [`Spawner::shutdown`]. If it ends earlier, the process stops.
    pub fn spawn<F>(&self, name: impl Into<String>, task: F)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        self.spawn_on(&self.ordinary, TaskKind::Service, name.into(), task);
    }

    /// Runs a task that ends when its work is done. An error or a panic stops the process.
    pub fn spawn_job<F>(&self, name: impl Into<String>, task: F)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        self.spawn_on(&self.ordinary, TaskKind::Job, name.into(), task);
    }

    /// Runs a task on which ordinary tasks depend, until [`Spawner::closing`].
    pub fn spawn_closing<F>(&self, name: impl Into<String>, task: F)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        self.spawn_on(&self.closing, TaskKind::Service, name.into(), task);
    }

    fn spawn_on<F>(&self, stage: &Stage, kind: TaskKind, name: String, task: F)
    where
        F: Future<Output: Outcome> + Send + 'static,
    {
        let name_guard = stage.register(&name);
        let stop = stage.stop.clone();
        let failures = self.failures.clone();
        let supervised = async move {
            let ended = AssertUnwindSafe(task).catch_unwind().await;
            drop(name_guard);
            let failure = match ended.map(Outcome::into_result) {
                Err(panic) => Error::Panicked {
                    task: name,
                    message: panic_message(&*panic),
                },
                Ok(Err(source)) => Error::Failed { task: name, source },
                Ok(Ok(())) if kind == TaskKind::Service && !stop.is_cancelled() => {
                    Error::Ended { task: name }
                },
                Ok(Ok(())) => return,
            };
            let sent = failures.send(failure);
            if sent.is_err() {
                tracing::debug!("a task failed after its supervisor was gone");
            }
        };
        drop(stage.tracker.spawn(supervised));
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

/// Owns the tasks of a process. Dereferences to the [`Spawner`] that starts them.
#[derive(Debug)]
pub struct Supervisor {
    spawner: Spawner,
    failed: mpsc::UnboundedReceiver<Error>,
}

impl std::ops::Deref for Supervisor {
    type Target = Spawner;

    fn deref(&self) -> &Spawner {
        &self.spawner
    }
}

impl Supervisor {
    pub fn new() -> Self {
        let (failures, failed) = mpsc::unbounded_channel();
        let spawner = Spawner {
            ordinary: Stage::default(),
            closing: Stage::default(),
            failures,
        };
        Self { spawner, failed }
    }

    /// Returns a handle with which parts of the process can start tasks later.
    pub fn spawner(&self) -> Spawner {
        self.spawner.clone()
    }

    /// Runs until SIGTERM, SIGINT, [`Spawner::stop`] or the first failure. Then stops all tasks.
    /// Does not wait for them longer than `grace`, nor after a second signal.
    ///
    /// # Errors
    /// The first failure, or the tasks that did not stop in time.
    pub async fn run(self, grace: Duration) -> Result<(), Error> {
        let signals = Signals::new().map_err(Error::Signals)?;
        self.run_with(grace, signals).await
    }

    async fn run_with(mut self, grace: Duration, mut signals: Signals) -> Result<(), Error> {
        let first_failure = self.wait_until_stopping(&mut signals).await;
        if let Some(error) = &first_failure {
            tracing::error!(error = %chain(error), "stopping");
        }
        let Spawner {
            ordinary,
            closing,
            failures: _,
        } = &self.spawner;
        let finish = async {
            ordinary.finish().await;
            closing.finish().await;
        };
        let names = || [ordinary.names(), closing.names()].concat();
        let unfinished = tokio::select! {
            () = finish => None,
            () = tokio::time::sleep(grace) => {
                Some(Error::DeadlineExceeded { grace, tasks: names() })
            },
            name = signals.next() => {
                tracing::warn!(signal = name, "second signal, not waiting any longer");
                Some(Error::Interrupted { tasks: names() })
            },
        };
        // A task may also fail while it stops, for example to close a store.
        first_failure
            .or(unfinished)
            .or_else(|| self.failed.try_recv().ok())
            .map_or(Ok(()), Err)
    }

    /// Waits until the process has to stop. Returns the failure, if that is the cause.
    async fn wait_until_stopping(&mut self, signals: &mut Signals) -> Option<Error> {
        let shutdown = self.spawner.shutdown();
        tokio::select! {
            name = signals.next() => {
                tracing::info!(signal = name, "stopping");
                None
            },
            () = shutdown.cancelled() => None,
            failure = self.failed.recv() => failure,
        }
    }
}

impl Default for Supervisor {
    fn default() -> Self {
        Self::new()
    }
}

/// The signals that ask a process to stop.
#[derive(Debug)]
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Returns a token that is cancelled by SIGTERM and SIGINT.
///
/// # Errors
/// Signals cannot be received.
pub fn stop_on_signal() -> std::io::Result<CancellationToken> {
    let mut signals = Signals::new()?;
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    tokio::spawn(async move {
        signals.next().await;
        stopping.cancel();
    });
    Ok(stop)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    const GRACE: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn a_panicking_task_stops_the_process_with_its_message() {
        let supervisor = Supervisor::new();
        let shutdown = supervisor.shutdown();
        supervisor.spawn("bystander", shutdown.clone().cancelled_owned());
        supervisor.spawn("reconciler", async {
            "x".parse::<u8>().map(|_| ()).expect("an index is a number");
        });
        let error = supervisor
            .run(GRACE)
            .await
            .expect_err("a panic is a failure");
        let text = error.to_string();
        assert!(
            text.starts_with("task reconciler panicked: an index is a number"),
            "{text}"
        );
        assert!(shutdown.is_cancelled());
    }

    #[tokio::test]
    async fn a_service_that_ends_early_stops_the_process() {
        let supervisor = Supervisor::new();
        supervisor.spawn("watch", async { Ok::<(), Infallible>(()) });
        let error = supervisor.run(GRACE).await.expect_err("ended early");
        assert!(matches!(error, Error::Ended { task } if task == "watch"));
    }

    #[tokio::test]
    async fn a_failed_task_keeps_its_source() {
        let supervisor = Supervisor::new();
        supervisor.spawn("store", async {
            Err::<(), _>(std::io::Error::other("disk full"))
        });
        let error = supervisor.run(GRACE).await.expect_err("failed");
        let source = std::error::Error::source(&error).expect("the source is kept");
        assert_eq!(source.to_string(), "disk full");
    }

    #[tokio::test]
    async fn a_job_may_end_and_a_requested_stop_is_no_failure() {
        let supervisor = Supervisor::new();
        let spawner = supervisor.spawner();
        supervisor.spawn("service", supervisor.shutdown().cancelled_owned());
        supervisor.spawn_job("warm-up", async move { spawner.stop() });
        supervisor.run(GRACE).await.expect("a clean stop");
    }

    #[tokio::test]
    async fn closing_tasks_stop_after_all_others_have_ended() {
        let supervisor = Supervisor::new();
        let order = Arc::new(Mutex::new(Vec::new()));
        let shutdown = supervisor.shutdown();
        let closing = supervisor.closing();
        let record = Arc::clone(&order);
        supervisor.spawn("controller", async move {
            shutdown.cancelled().await;
            tokio::task::yield_now().await;
            record.lock().push("controller");
        });
        let record = Arc::clone(&order);
        supervisor.spawn_closing("leader", async move {
            closing.cancelled().await;
            record.lock().push("leader");
        });
        supervisor.stop();
        supervisor.run(GRACE).await.expect("a clean stop");
        assert_eq!(*order.lock(), ["controller", "leader"]);
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_that_do_not_stop_in_time_are_named() {
        let supervisor = Supervisor::new();
        supervisor.spawn("stuck", futures::future::pending::<()>());
        supervisor.stop();
        let error = supervisor.run(GRACE).await.expect_err("stuck");
        assert_eq!(
            error.to_string(),
            "stopped after 10 s with tasks still running: stuck"
        );
    }

    #[tokio::test]
    async fn a_failure_while_stopping_is_reported() {
        let supervisor = Supervisor::new();
        let closing = supervisor.closing();
        supervisor.spawn_closing("store", async move {
            closing.cancelled().await;
            Err::<(), _>(std::io::Error::other("cannot close"))
        });
        supervisor.stop();
        let error = supervisor.run(GRACE).await.expect_err("closing failed");
        assert!(matches!(error, Error::Failed { task, .. } if task == "store"));
    }
}
