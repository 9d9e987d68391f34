//! Talks to the client that loads one page through `/turn`.
//!
//! Each answer has an ID, and the client comes back with a request that names this ID. An answer either gives it a *turn*,
//! which is the permission to send one request, or tells it to wait. A client that is told to wait *steps aside*: it loads
//! other pages, and asks again later.

use std::sync::Arc;
use std::time::Duration;

use lease_client::LeaseClient;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::fleet::pace::LOOK_INTERVAL;
use crate::fleet::shared::{Fleet, OpenTurn, TurnReply};
use crate::refusal::ForwarderRefusal;
use crate::turn_request::TurnRequest;

/// The time for which a turn keeps its lease busy without a word from its client, which may have died.
const REPORT_TIMEOUT: Duration = Duration::from_mins(2);
/// The longest time of a turn that the forwarder takes itself for plain HTTP, which lasts until the end of the download.
const OWN_REPORT_TIMEOUT: Duration = Duration::from_hours(6);
/// The time after which a client that waits comes back.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time that each open turn adds to [`POLL_INTERVAL`], so that thousands of pages can wait.
const POLL_DELAY_PER_TURN: Duration = Duration::from_millis(5);

/// The client of one page. Its methods return `None` if it has gone.
pub(super) struct Client {
    fleet: Arc<Fleet>,
    /// Where the answer to its last request goes.
    reply: Option<TurnReply>,
    /// Whether it understands the action `Wait`.
    pub(super) can_wait: bool,
    /// When the retries end, if the forwarder itself plays the client for a request of plain HTTP.
    pub(super) own_deadline: Option<Duration>,
    /// Whether it has been told to wait, and has let another page take its place.
    is_aside: bool,
    /// Whether its last request asks for a turn at another page if this one has ended.
    has_next_page: bool,
    /// Why its last request to the site has got no response. This is sent in the field `failure` of the next answer.
    pub(super) failure: Option<Value>,
}

impl Client {
    pub(super) fn new(
        fleet: Arc<Fleet>,
        reply: TurnReply,
        can_wait: bool,
        own_deadline: Option<Duration>,
    ) -> Self {
        Self {
            fleet,
            reply: Some(reply),
            can_wait,
            own_deadline,
            is_aside: false,
            has_next_page: false,
            failure: None,
        }
    }

    /// Sends an answer with a new ID, and returns the request that names this ID.
    pub(super) async fn exchange(&mut self, mut answer: Value) -> Option<TurnRequest> {
        let reply = self.reply.take()?;
        let id = LeaseClient::new_name();
        let (page, mut next) = oneshot::channel();
        answer["id"] = id.clone().into();
        answer["failure"] = self.failure.take().into();
        let turn = OpenTurn {
            page,
            is_running: false,
        };
        self.fleet.table.lock().turns.insert(id.clone(), turn);
        let timeout = if self.own_deadline.is_some() {
            OWN_REPORT_TIMEOUT
        } else {
            REPORT_TIMEOUT
        };
        let is_sent = reply.send(Ok(answer)).is_ok();
        let limit = if is_sent { timeout } else { Duration::ZERO };
        let (request, reply) = loop {
            if let Ok(next) = tokio::time::timeout(limit, &mut next).await {
                break next.ok()?;
            }
            let turns = &mut self.fleet.table.lock().turns;
            // Without an entry, the report is just being handed over.
            if let Some(turn) = turns.get_mut(&id)
                && !std::mem::take(&mut turn.is_running)
            {
                turns.remove(&id);
                return None;
            }
        };
        self.reply = Some(reply);
        self.can_wait = request.can_wait;
        self.has_next_page = request.next.is_some();
        Some(request)
    }

    /// Lets a part of `time` pass, after which the caller checks whether the page still has to wait. `fields` go into the
    /// answer `Wait`.
    pub(super) async fn pause(&mut self, time: Duration, mut fields: Value) -> Option<()> {
        let is_too_short_to_step_aside = time <= LOOK_INTERVAL && !self.is_aside;
        if !self.can_wait || is_too_short_to_step_aside {
            let clock = Arc::clone(&self.fleet.clock);
            return self.unless_gone(clock.sleep(time.min(LOOK_INTERVAL))).await;
        }
        // The more pages there are, the less often each of them asks again.
        let open_turns = u32::try_from(self.fleet.table.lock().turns.len()).ok()?;
        let shortest = (POLL_DELAY_PER_TURN * (open_turns + 1)).min(REPORT_TIMEOUT / 2);
        fields["seconds"] = time
            .clamp(shortest, shortest + POLL_INTERVAL)
            .as_secs_f64()
            .into();
        self.is_aside = true;
        self.say_wait(fields).await
    }

    /// Ends the wait, and returns when the client is ready for a turn.
    pub(super) async fn resume(&mut self) -> Option<()> {
        if self.is_aside {
            self.is_aside = false;
            self.say_wait(json!({"seconds": 0})).await?;
        }
        Some(())
    }

    /// Sends the action `Wait`, and returns when the client asks again.
    async fn say_wait(&mut self, mut answer: Value) -> Option<()> {
        answer["action"] = "Wait".into();
        self.exchange(answer).await?;
        // After a `Wait`, a request with `target=` asks for a turn at the same page. One without it gives the page up.
        let wants_turn = std::mem::take(&mut self.has_next_page);
        wants_turn.then_some(())
    }

    /// Runs a task, and drops it if the client hangs up.
    pub(super) async fn unless_gone<T>(&mut self, task: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.reply.as_mut()?.closed() => None,
            output = task => Some(output),
        }
    }

    /// Answers with an error. It returns `None`, because the page has ended.
    pub(super) fn refuse<T>(&mut self, refusal: ForwarderRefusal) -> Option<T> {
        drop(self.reply.take()?.send(Err(refusal)));
        None
    }

    /// Ends the page. `message` says why, if it was given up. A client that has asked for another page gets no answer here,
    /// because its answer is the first turn of that page.
    pub(super) fn stop(self, message: Option<String>) {
        if let Some(reply) = self.reply.filter(|_| !self.has_next_page) {
            let mut answer = json!({"action": "Stop", "failure": self.failure});
            answer["message"] = message.into();
            drop(reply.send(Ok(answer)));
        }
    }
}
