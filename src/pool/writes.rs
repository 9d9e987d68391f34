//! Creates, changes or deletes many members of a pool, several at a time, and collects the results.

use crawl_api::pool::ProxyPool;
use futures::future::join_all;

use super::context::Context;
use super::error::Error;
use super::member::Member;
use super::plan::MIN_BATCH;

/// The most members that an event lists by name. If there are more, it gives only their number.
const MAX_NAMES: usize = 5;
/// How many writes of a pool run at once.
const MAX_CONCURRENCY: usize = 8;

/// A member, alone or with what is written into it.
pub(super) trait HasMember {
    fn member(&self) -> &Member;
}

impl HasMember for Member {
    fn member(&self) -> &Member {
        self
    }
}

impl<T> HasMember for (Member, T) {
    fn member(&self) -> &Member {
        &self.0
    }
}

/// The results of several writes.
pub(super) struct Writes<'a> {
    written: Vec<&'a Member>,
    /// The first failure.
    pub result: Result<(), Error>,
}

impl Writes<'_> {
    /// The written members by name, or their number if they are many; `None` without any.
    pub(super) fn names(&self) -> Option<String> {
        self.names_of(|_| true)
    }

    /// Like [`Self::names`], for some of the written members.
    pub(super) fn names_of(&self, is_meant: impl Fn(&Member) -> bool) -> Option<String> {
        let written: Vec<_> = self.written.iter().filter(|it| is_meant(it)).collect();
        match written.len() {
            0 => None,
            1..=MAX_NAMES => {
                let names = written.iter().map(|member| member.name.as_str());
                Some(names.collect::<Vec<_>>().join(", "))
            },
            count => Some(format!("{count} members")),
        }
    }
}

/// Changes or deletes members. A failure does not stop the other writes, until [`MIN_BATCH`] of
/// them have failed.
pub(super) async fn write_all<'a, T: HasMember, F: Future<Output = Result<(), Error>>>(
    ctx: &Context,
    pool: &ProxyPool,
    members: &'a [T],
    write: impl Fn(&'a T) -> F,
) -> Writes<'a> {
    let results = run(ctx, pool, members, MIN_BATCH, write).await;
    let mut writes = Writes {
        written: Vec::new(),
        result: Ok(()),
    };
    for (member, result) in members.iter().map(T::member).zip(results) {
        match result {
            Ok(()) => writes.written.push(member),
            Err(error) if writes.result.is_ok() => writes.result = Err(error),
            Err(error) => {
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(
                    member = member.name,
                    error,
                    "cannot write another member either"
                );
            },
        }
    }
    writes
}

/// Creates members until a create fails. Returns how many were created, and the first failure.
pub(super) async fn create_all<'a, T, F: Future<Output = Result<(), Error>>>(
    ctx: &Context,
    pool: &ProxyPool,
    members: &'a [T],
    create: impl Fn(&'a T) -> F,
) -> (usize, Result<(), Error>) {
    let max_failures = 1;
    let results = run(ctx, pool, members, max_failures, create).await;
    let created = results.iter().filter(|result| result.is_ok()).count();
    (created, results.into_iter().collect())
}

/// Writes each item, until `max_failures` writes have failed or the reconciliation is interrupted.
/// Returns the results of the writes that have begun, in the order of `items`.
///
/// The first writes run alone, so that a quota or a policy that refuses all of them costs a single request.
async fn run<'a, T, F: Future<Output = Result<(), Error>>>(
    ctx: &Context,
    pool: &ProxyPool,
    items: &'a [T],
    max_failures: usize,
    write: impl Fn(&'a T) -> F,
) -> Vec<Result<(), Error>> {
    let mut results = Vec::new();
    let mut failures = 0;
    while results.len() < items.len() && failures < max_failures {
        let finished = results.len();
        if finished >= MIN_BATCH && ctx.is_interrupted(pool) {
            break;
        }
        // One more write may run at once for every four that have finished.
        let concurrency = (finished / 4).clamp(1, MAX_CONCURRENCY);
        let writes = join_all(items[finished..].iter().take(concurrency).map(&write));
        for result in writes.await {
            if result.is_err() {
                failures += 1;
            }
            results.push(result);
        }
    }
    results
}
