//! Downloads the lists of proxies that pools get from a vendor's URL, and repeats that regularly.
//!
//! Downloads run in the background, so that a slow vendor does not delay other pools. Each *pass*,
//! which is one reconciliation of a pool, collects the latest result. It calls, in this order:
//!
//! 1. `latest`, which returns a copy of the last result, and starts the next download if it is due.
//! 2. `record`, which stores what the pass has learned from comparing that copy with the members.
//! 3. `take_next_check`, which says when the next pass has to run. It depends on both earlier calls.
//!
//! This file also checks that a response is a list at all, see [`parse_download`].

use std::collections::HashMap;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::endpoint::Scheme;
use futures::FutureExt;
use parking_lot::Mutex;
use proxy_list::Unused;
use tokio_util::task::AbortOnDropHandle;

use super::kept_members::{Download, History};
use super::members::describe;
use super::secrets::{ListData, Unreadable};
use super::source::RemoteList;
use crate::health::{DownloadError, Downloader, File};
use crate::pool::limits::SUPPORTED_MEMBERS;

/// How often a pool looks whether its download has ended.
pub(in crate::pool) const POLL: Duration = Duration::from_secs(1);
/// The longest wait for the next download if the last one has failed, if its list has to be
/// confirmed before members are removed, or if its proxies have stopped working.
const RETRY: Duration = Duration::from_mins(1);

/// The largest number of lines and fields in a file that is parsed. Each of them takes memory.
const MAX_FIELDS: usize = 50 * SUPPORTED_MEMBERS;

type Downloaded = Result<ListData, Unreadable>;

/// The downloads of all pools.
#[derive(Default)]
pub(in crate::pool) struct ListDownloads {
    pub downloader: Downloader,
    /// By the UID of the pool.
    pools: Mutex<HashMap<String, PoolDownload>>,
}

/// The downloads of one pool's list. [`ListDownloads::latest`] moves it between these states:
///
/// - New: `last` and `running` are `None`, and the first download is due at once.
/// - Downloading: `running` has the task, and passes still get the result before it.
/// - Waiting: the task's result has moved into `last`, until the next download is due.
struct PoolDownload {
    list: RemoteList,
    /// The result of the last download that has ended.
    last: Option<Downloaded>,
    running: Option<AbortOnDropHandle<Downloaded>>,
    /// When the last download ended, in monotonic time.
    ended: Option<Duration>,
    /// Whether the last download has failed, or the pool needs the next one early.
    repeat_soon: bool,
    /// When the present pass called [`ListDownloads::latest`], in monotonic time.
    asked_at: Option<Duration>,
}

impl PoolDownload {
    fn new(list: RemoteList) -> Self {
        Self {
            list,
            last: None,
            running: None,
            ended: None,
            repeat_soon: false,
            asked_at: None,
        }
    }

    /// Makes the result of the running download the last one, if that download has ended.
    fn collect_result(&mut self, now: Duration) {
        let Some(joined) = self.running.as_mut().and_then(FutureExt::now_or_never) else {
            return;
        };
        let mut result = joined.unwrap_or_else(|_| Err(failed("it was interrupted")));
        if let Ok(list) = &mut result
            && let Some(new) = &mut list.download
        {
            new.ended = now;
            let earlier_history = self.last_success().map(|last| last.history.clone());
            new.history = earlier_history.unwrap_or_default();
        }
        self.running = None;
        self.ended = Some(now);
        self.repeat_soon = result.is_err();
        self.last = Some(result);
    }

    /// The monotonic time of the next download.
    fn due(&self) -> Duration {
        let refresh = self.list.refresh;
        let pause = if self.repeat_soon {
            refresh.min(RETRY)
        } else {
            refresh
        };
        self.ended.map_or(Duration::ZERO, |ended| ended + pause)
    }

    /// What is known about the last download, if it has succeeded.
    fn last_success(&mut self) -> Option<&mut Download> {
        match &mut self.last {
            Some(Ok(list)) => list.download.as_mut(),
            Some(Err(_)) | None => None,
        }
    }
}

impl ListDownloads {
    /// The result of the last download, or `None` during the first. Starts the next one when it is due.
    pub(in crate::pool) fn latest(
        &self,
        uid: &str,
        list: RemoteList,
        now: Duration,
    ) -> Option<Downloaded> {
        let mut pools = self.pools.lock();
        let is_new_source = pools.get(uid).is_none_or(|state| state.list != list);
        if is_new_source {
            pools.insert(uid.to_owned(), PoolDownload::new(list));
        }
        let state = pools.get_mut(uid)?;
        state.collect_result(now);
        if state.running.is_none() && now >= state.due() {
            let task = tokio::spawn(download(self.downloader.clone(), state.list.clone()));
            state.running = Some(AbortOnDropHandle::new(task));
        }
        state.asked_at = Some(now);
        state.last.clone()
    }

    /// Stores what a pass has learned from the last download. With `repeat_soon`, the next one is due as after a failure.
    pub(in crate::pool) fn record(&self, uid: &str, history: History, repeat_soon: bool) {
        let mut pools = self.pools.lock();
        let Some(state) = pools.get_mut(uid) else {
            return;
        };
        let Some(download) = state.last_success() else {
            return;
        };
        download.history = history;
        state.repeat_soon = repeat_soon;
    }

    /// Records that the new passwords of the last download do not work, so that they are not tried again.
    pub(in crate::pool) fn record_failed_passwords(&self, uid: &str) {
        let mut pools = self.pools.lock();
        if let Some(download) = pools.get_mut(uid).and_then(PoolDownload::last_success) {
            download.passwords_failed = true;
        }
    }

    /// The time until [`Self::latest`] should be called again. Only a pass that has called it gets
    /// an answer, so that a pool whose Secret has become unreadable does not poll.
    pub(in crate::pool) fn take_next_check(&self, uid: &str) -> Option<Duration> {
        let mut pools = self.pools.lock();
        let state = pools.get_mut(uid)?;
        let now = state.asked_at.take()?;
        // While a download runs, its due time has passed, so the pool polls for its end.
        Some(state.due().saturating_sub(now).max(POLL))
    }

    pub(in crate::pool) fn forget(&self, uid: &str) {
        self.pools.lock().remove(uid);
    }
}

async fn download(downloader: Downloader, list: RemoteList) -> Downloaded {
    let file = downloader.get(&list.url, list.authorization.as_ref()).await;
    match file {
        Ok(file) => parse_download(&file, list.scheme),
        Err(error @ DownloadError::TooLarge) => Err(too_long(&format!("is too long: {error}"))),
        Err(error) => Err(failed(&error.to_string())),
    }
}

/// Parses a response, unless it is too long or not a list.
pub(in crate::pool) fn parse_download(file: &File, scheme: Scheme) -> Downloaded {
    let separators = file.content.iter().filter(|byte| b"\n,[{".contains(*byte));
    if separators.count() > MAX_FIELDS {
        return Err(too_long(&format!(
            "has more than {MAX_FIELDS} lines and fields"
        )));
    }
    let parsed = ListData::parse(&file.content, scheme);
    // An error page with status 200 may mention an address, which should not become a member.
    let invalid = parsed
        .unused
        .iter()
        .filter(|line| !matches!(line.reason, Unused::Repeats(_)));
    if invalid.count() >= parsed.endpoints.len() {
        let lines = describe(&parsed.unused);
        return Err(failed(&format!(
            "the response is empty or not a list of proxies{lines}"
        )));
    }
    let download = Some(Download {
        may_be_cut_off: file.may_be_cut_off,
        ..Download::default()
    });
    Ok(ListData { download, ..parsed })
}

fn too_long(problem: &str) -> Unreadable {
    Unreadable {
        reason: c::REASON_LIST_TOO_LONG,
        message: format!(
            "the list at list-url {problem}. Split it among several pools, or download it in a shorter format"
        ),
    }
}

fn failed(cause: &str) -> Unreadable {
    Unreadable {
        reason: c::REASON_DOWNLOAD_FAILED,
        message: format!("the download of the list failed: {cause}. It is repeated"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_is_due_early_only_while_the_pool_needs_it() {
        let list = RemoteList {
            url: "https://vendor.example/".parse().unwrap(),
            authorization: None,
            refresh: Duration::from_mins(10),
            scheme: Scheme::Http,
        };
        let downloads = ListDownloads::default();
        let state = PoolDownload {
            list: list.clone(),
            last: Some(Ok(ListData {
                download: Some(Download::default()),
                ..ListData::default()
            })),
            running: None,
            ended: Some(Duration::ZERO),
            repeat_soon: false,
            asked_at: None,
        };
        downloads.pools.lock().insert("uid".into(), state);
        // Ten seconds have passed of the one minute of `RETRY`, or of the ten minutes of `refresh`.
        for (repeat_soon, seconds_left) in [(true, 50), (false, 590)] {
            assert!(
                downloads
                    .latest("uid", list.clone(), Duration::from_secs(10))
                    .is_some()
            );
            downloads.record("uid", History::default(), repeat_soon);
            assert_eq!(
                downloads.take_next_check("uid"),
                Some(Duration::from_secs(seconds_left))
            );
        }
    }
}
