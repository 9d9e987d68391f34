//! The forwarder takes turns itself for a client of plain HTTP whose host sends block pages. So the rule for failures retries
//! them, and finds the exits that are blocked.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::next_turn;
use crate::destination::Destination;
use crate::fleet::pace::MIN_WAIT;
use crate::fleet::shared::Fleet;
use crate::fleet::usage::Caller;
use crate::turn_request::{Response, TurnRequest};
use crate::user::Selection;

/// The turns of one request. When this is dropped, the last response is reported.
pub(crate) struct OwnTurns {
    fleet: Arc<Fleet>,
    selection: Selection,
    port: u16,
    to: Destination,
    /// The client knows nothing of turns, so they end after `--wait`.
    deadline: Option<Duration>,
    /// It has an ID while a turn is open.
    report: TurnRequest,
}

impl OwnTurns {
    /// Returns `None` for a client that keeps its exit or takes turns itself.
    pub(crate) fn new(fleet: &Arc<Fleet>, caller: Caller, to: &Destination) -> Option<Self> {
        let Caller { selection, port } = caller;
        let names = [&selection.session, &selection.site, &selection.exit];
        let may_move = names.iter().all(|it| it.is_none()) && !fleet.config.keeps_one_exit();
        may_move.then(|| Self {
            fleet: Arc::clone(fleet),
            selection,
            port,
            to: to.clone(),
            deadline: None,
            report: TurnRequest::default(),
        })
    }

    /// Returns the user name for the first attempt, if the host has recently sent a block page.
    pub(crate) async fn begin(&mut self) -> Option<Selection> {
        let now = self.fleet.clock.elapsed().as_secs_f64();
        if !self.fleet.hosts.lock().sends_blocks(&self.to.host, now) {
            return None;
        }
        Box::pin(self.ask()).await
    }

    /// Returns the user name for the next attempt, or `None` if the client gets this response.
    pub(crate) async fn retry(&mut self, response: Response) -> Option<Selection> {
        if response.block.is_some() {
            let now = self.fleet.clock.elapsed().as_secs_f64();
            self.fleet.hosts.lock().record_block(&self.to.host, now);
        }
        if self.report.id.is_some() {
            self.report.response = response;
        } else if response.block.is_none() || self.deadline.is_some() {
            return None;
        }
        if response.is_last_attempt {
            return None;
        }
        Box::pin(self.ask()).await
    }

    async fn ask(&mut self) -> Option<Selection> {
        let (fleet, now) = (&self.fleet, self.fleet.clock.elapsed());
        let deadline = *self
            .deadline
            .get_or_insert_with(|| now + fleet.settings.wait.max(MIN_WAIT));
        let mut request = std::mem::take(&mut self.report);
        request.next = request.id.is_none().then(|| self.to.clone());
        let caller = Caller {
            selection: self.selection.clone(),
            port: self.port,
        };
        // Without a turn, the client gets the last response, or its request is sent as usual and meets the same error.
        let answer = tokio::select! {
            biased;
            answer = next_turn(fleet, caller, request) => answer.ok()?,
            () = fleet.clock.sleep(deadline.saturating_sub(now)) => return None,
        };
        let text = |name: &str| Some(answer.get(name)?.as_str()?.to_owned());
        self.report.id = text("id");
        Some(Selection {
            exit: Some(text("exit")?),
            ..Selection::default()
        })
    }
}

impl Drop for OwnTurns {
    fn drop(&mut self) {
        let id = self.report.id.as_ref();
        if let Some(page) = id.and_then(|id| self.fleet.table.lock().turns.remove(id)) {
            drop(page.send((std::mem::take(&mut self.report), oneshot::channel().0)));
        }
    }
}
