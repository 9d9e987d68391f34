//! Shares threads and memory among large lists, so that no user's lists can take the server from
//! the others. The initial events of a watch count as a list.
//!
//! - A list is selected and encoded in steps, outside the runtime's threads. One user's steps run
//!   one after the other, and users take turns.
//! - A list shares its objects with the cache, so at first only its buffers count towards the limit
//!   on unread responses. But it keeps these objects in memory when they change. So after
//!   [`QUICK_LIST`], they count too.
//! - A user has at most [`MAX_QUICK_LISTS`] whose objects do not count yet. Further ones wait
//!   before they take any memory. So a burst of lists is served, and 429 is for a user who does not
//!   read.

use std::collections::HashMap;
use std::num::NonZero;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::entry::Entry;
use crate::auth::User;
use crate::error::ApiError;
use crate::limit::{Limit, Usage, too_many_unread_responses};

/// The bytes of JSON up to which a list is small.
const SMALL_LIST_BYTES: usize = 64 << 10;
/// The estimated memory for sending a large list: a chunk, the state of gzip, and the buffer of the
/// connection.
const BUFFER_BYTES: usize = 512 << 10;
/// How long a large list may take before its objects count as its memory.
const QUICK_LIST: Duration = Duration::from_secs(1);
/// The number of a user's large lists that may be younger than [`QUICK_LIST`].
const MAX_QUICK_LISTS: usize = 4;

/// Whether work on some objects is too much for a thread of the runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effort {
    Small,
    Large,
}

impl Effort {
    /// Looks at no more entries than a small list has.
    pub(crate) fn of<'a>(entries: impl IntoIterator<Item = &'a Arc<Entry>>) -> Self {
        let mut bytes = 0;
        for entry in entries {
            bytes += entry.body.len();
            if bytes > SMALL_LIST_BYTES {
                return Self::Large;
            }
        }
        Self::Small
    }
}

/// The threads and the memory that the lists of all users share.
pub(crate) struct Readers {
    threads: Arc<Semaphore>,
    memory: Arc<Limit>,
    /// The users who have a list under way, by [`User::party`].
    users: Mutex<HashMap<Box<str>, Weak<UserQueues>>>,
}

/// What the lists of one user wait for.
struct UserQueues {
    thread: Arc<Semaphore>,
    quick_lists: Arc<Semaphore>,
}

impl Readers {
    /// `memory` is the limit on unread responses.
    pub(crate) fn new(memory: Arc<Limit>) -> Self {
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            threads: Arc::new(Semaphore::new(threads)),
            memory,
            users: Mutex::default(),
        }
    }

    /// The reader for one request of `user`.
    pub(crate) fn reader(&self, user: &Arc<User>) -> Reader {
        Reader {
            threads: Arc::clone(&self.threads),
            queues: self.queues_of(user.party()),
            held: Arc::new(Mutex::new(Held {
                memory: self.memory.usage_of(user),
                quick_list: None,
            })),
        }
    }

    fn queues_of(&self, name: &str) -> Arc<UserQueues> {
        let mut users = self.users.lock();
        if let Some(queues) = users.get(name).and_then(Weak::upgrade) {
            return queues;
        }
        users.retain(|_, queues| queues.strong_count() > 0);
        let queues = Arc::new(UserQueues {
            thread: Arc::new(Semaphore::new(1)),
            quick_lists: Arc::new(Semaphore::new(MAX_QUICK_LISTS)),
        });
        users.insert(name.into(), Arc::downgrade(&queues));
        queues
    }
}

/// The part of [`Readers`] that one list uses. Dropping the last clone releases it.
#[derive(Clone)]
pub(crate) struct Reader {
    threads: Arc<Semaphore>,
    queues: Arc<UserQueues>,
    held: Arc<Mutex<Held>>,
}

struct Held {
    memory: Usage,
    quick_list: Option<OwnedSemaphorePermit>,
}

/// The right to run the next step of a user's lists.
pub(crate) struct Turn {
    threads: Arc<Semaphore>,
    user_thread: OwnedSemaphorePermit,
}

impl Reader {
    /// Waits until the user may begin another large list.
    pub(crate) async fn wait_to_begin(&self) -> Result<(), ApiError> {
        let permit = acquire(&self.queues.quick_lists).await?;
        self.held.lock().quick_list = Some(permit);
        Ok(())
    }

    /// Waits for the user's other steps. A step whose input takes memory gets that input afterwards.
    pub(crate) async fn turn(&self) -> Result<Turn, ApiError> {
        Ok(Turn {
            threads: Arc::clone(&self.threads),
            user_thread: acquire(&self.queues.thread).await?,
        })
    }

    /// Runs a small step at once, and a large one in its [`Turn`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        effort: Effort,
        step: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        match effort {
            Effort::Small => step(),
            Effort::Large => self.turn().await?.run(step).await,
        }
    }

    /// Counts the memory of a list that has these entries so far. `own_bytes` is the memory of those
    /// that the cache does not have.
    ///
    /// # Errors
    /// 429 if the user's unread responses take too much memory.
    pub(crate) fn hold(&self, entries: &[Arc<Entry>], own_bytes: usize) -> Result<(), ApiError> {
        if Effort::of(entries) == Effort::Small {
            return Ok(());
        }
        let bytes = BUFFER_BYTES + size_of_val(entries) + own_bytes;
        if self.held.lock().memory.try_resize(bytes) {
            return Ok(());
        }
        Err(too_many_unread_responses())
    }

    /// Says that the list is selected, and that its sending begins. If that is not over after
    /// [`QUICK_LIST`], all of these entries count.
    pub(crate) fn begin_sending(&self, entries: &[Arc<Entry>]) {
        if Effort::of(entries) == Effort::Small {
            self.held.lock().quick_list = None;
            return;
        }
        let objects: usize = entries.iter().map(|entry| entry.memory()).sum();
        let held = Arc::downgrade(&self.held);
        // This needs a task, because nobody polls the body of a response that is not read.
        drop(tokio::spawn(async move {
            tokio::time::sleep(QUICK_LIST).await;
            if let Some(held) = held.upgrade() {
                let mut held = held.lock();
                held.memory.grow_to(BUFFER_BYTES + objects);
                held.quick_list = None;
            }
        }));
    }
}

impl Turn {
    /// Runs a step outside the runtime's threads.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        step: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let thread = acquire(&self.threads).await?;
        // The step owns both permits, because it goes on if its request is cancelled.
        let permits = (self.user_thread, thread);
        let running = tokio::task::spawn_blocking(move || {
            let result = step();
            drop(permits);
            result
        });
        running.await.map_err(cannot_run)?
    }
}

async fn acquire(semaphore: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, ApiError> {
    let permit = Arc::clone(semaphore).acquire_owned().await;
    permit.map_err(cannot_run)
}

fn cannot_run(cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal("the list cannot be built", cause)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    fn reader(readers: &Readers, name: &str) -> Reader {
        readers.reader(&Arc::new(User {
            name: name.to_owned(),
            ..User::default()
        }))
    }

    #[tokio::test]
    async fn a_user_occupies_one_thread_even_with_a_cancelled_request() {
        let readers = Readers {
            threads: Arc::new(Semaphore::new(2)),
            ..Readers::new(Limit::new(0, 0))
        };
        let alice = reader(&readers, "alice");
        let (report_start, started) = oneshot::channel();
        let (release, released) = mpsc::channel();
        let step = move || {
            report_start.send(()).unwrap();
            released.recv().unwrap();
            Ok(())
        };
        tokio::select! {
            _ = alice.run(Effort::Large, step) => panic!("the step was not released"),
            _ = started => {},
        }
        let second = reader(&readers, "alice");
        assert!(second.turn().now_or_never().is_none());
        second.run(Effort::Small, || Ok(())).await.unwrap();
        let bob = reader(&readers, "bob");
        bob.run(Effort::Large, || Ok(())).await.unwrap();
        release.send(()).unwrap();
        second.run(Effort::Large, || Ok(())).await.unwrap();
    }
}
