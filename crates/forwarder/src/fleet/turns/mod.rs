//! Guides a client that reports every response through the attempts at a page, by the rule in [`crate::page`].
//!
//! Each page has a task. It takes a turn, hands it to the client, and waits for the report, which arrives in another request.

mod fallback;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::SessionPolicy;
use crawl_api::pace::{Evidence, MAX_PAUSE};
use lease_client::{LeaseClient, Pacer, RateRefusal, ReportResult, Traffic, Turn};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::exit::Exit;
use super::leases::await_replacement;
use super::pace::{LOOK_INTERVAL, take_turn};
use super::shared::{Fleet, TurnReply};
use super::usage::{Caller, Usage};
use crate::destination::Destination;
use crate::page::{ExitState, Page, Response, Verdict};
use crate::plan::{Connection, LeaseId, RouteKey};
use crate::refusal::{Kind, Refusal};
use crate::user::EXIT_KEY;

/// A turn keeps its lease busy for at most this long, because its client may have died.
const REPORT_TIMEOUT: Duration = Duration::from_mins(2);
/// If a refused exit cannot pause, the page waits instead: this long for each of its refusals.
const DELAY_WITHOUT_PAUSE: Duration = Duration::from_millis(250);

/// The report of a turn, the wish for the next one, or both.
#[derive(Debug, Default)]
pub(crate) struct TurnRequest {
    pub(crate) id: Option<String>,
    pub(crate) response: Response,
    pub(crate) next: Option<Destination>,
}

/// Returns the body of the response when it is the client's turn.
pub(crate) async fn next_turn(
    fleet: &Arc<Fleet>,
    mut caller: Caller,
    request: TurnRequest,
) -> Result<Value, Refusal> {
    if caller.selection.exit.is_some() {
        return Err(Kind::InvalidUserName
            .because("send /turn with your own user name, not with that of a turn"));
    }
    let page = request
        .id
        .and_then(|id| fleet.table.lock().turns.remove(&id));
    if page.is_none()
        && request
            .response
            .result
            .is_some_and(|it| it != ReportResult::Ok)
    {
        return Err(
            Kind::UnknownTurn.because("this turn is over: ask for a new one, and repeat the page")
        );
    }
    if let Some(page) = page {
        let (client, answer) = oneshot::channel();
        drop(page.send((request.response, client)));
        if let Ok(answer) = answer.await {
            return answer;
        }
    }
    let (client, answer) = oneshot::channel();
    if let Some(to) = request.next {
        // The site of a user name would keep a crawl on one exit.
        let selection = &mut caller.selection;
        selection.site.take_if(|_| selection.session.is_none());
        let attempts = Attempts {
            fleet: Arc::clone(fleet),
            client_port: caller.port,
            key: caller.route_key(fleet, &to),
            to,
            client: Some(client),
            page: Page::default(),
            tried: Vec::new(),
            suspects: Vec::new(),
            has_fallen_back: false,
        };
        tokio::spawn(attempts.run());
    } else {
        drop(client);
    }
    answer
        .await
        .unwrap_or_else(|_| Ok(json!({"action": "Stop"})))
}

/// A request whose response the client has reported.
struct Reported {
    response: Response,
    at: Duration,
    lease: LeaseId,
    exit: Arc<Exit>,
    turn: Turn,
    follows_refusal: bool,
}

impl Reported {
    /// The pacer of the exit, if that can pause.
    fn pacer(&self) -> Option<&Pacer> {
        self.exit.pacer.as_deref().filter(|pacer| pacer.can_pause())
    }

    /// Whether another page has shown meanwhile that the exit is refused.
    fn has_paused(&self) -> bool {
        self.pacer()
            .is_some_and(|pacer| pacer.has_paused_since(self.turn))
    }
}

/// The attempts at one page. A method returns `None` if no further one follows.
struct Attempts {
    fleet: Arc<Fleet>,
    key: RouteKey,
    to: Destination,
    client_port: u16,
    /// It is `None` while the client has a turn.
    client: Option<TurnReply>,
    page: Page,
    tried: Vec<LeaseId>,
    /// The refusals that count against their exits if the page comes.
    suspects: Vec<Reported>,
    /// Whether it has had its early attempt through the fallback pools.
    has_fallen_back: bool,
}

impl Attempts {
    async fn run(mut self) {
        while let Some(delay) = Box::pin(self.attempt()).await {
            self.fleet.clock.sleep(delay).await;
        }
    }

    async fn take_turn(
        &mut self,
        key: &RouteKey,
        tried: &[LeaseId],
    ) -> Option<Result<Usage, Refusal>> {
        let connection = Connection {
            to: &self.to,
            client_port: self.client_port,
            retry: None,
            tried: Some(tried),
        };
        let client = self.client.as_mut()?;
        tokio::select! {
            biased;
            () = client.closed() => None,
            taken = take_turn(&self.fleet, key, connection) => Some(taken),
        }
    }

    fn refuse<T>(&mut self, refusal: Refusal) -> Option<T> {
        drop(self.client.take()?.send(Err(refusal)));
        None
    }

    /// Returns the delay before the next attempt.
    async fn attempt(&mut self) -> Option<Duration> {
        let usage = match self
            .take_turn(&self.key.clone(), &self.tried.clone())
            .await?
        {
            Ok(usage) => usage,
            Err(refusal) => return self.refuse(refusal),
        };
        let action = if self.tried.is_empty() {
            "Fetch"
        } else {
            "Retry"
        };
        let reported = self.hand_over(&usage, action).await?;
        if !reported.response.is(ReportResult::Ok) {
            return self.handle_refusal(usage, reported).await;
        }
        for suspect in &self.suspects {
            self.blame(suspect, true).await;
        }
        None
    }

    /// Gives the client its turn, and waits for the report.
    async fn hand_over(&mut self, usage: &Usage, action: &str) -> Option<Reported> {
        let (fleet, exit, visit) = (&self.fleet, &usage.exit, &usage.visit);
        let (client, id, name) = (
            self.client.take()?,
            LeaseClient::new_name(),
            visit.exit.name(),
        );
        let ((sender, report), began_at) = (oneshot::channel(), fleet.clock.elapsed());
        fleet.table.lock().turns.insert(id.clone(), sender);
        {
            let mut turns = exit.turns.lock();
            (turns.visit, turns.open) = (Some(Arc::clone(visit)), turns.open + 1);
            turns.free_connections = turns.open.min(turns.free_connections + 1);
        }
        let user = format!("{EXIT_KEY}{name}");
        let mut answer = json!({"action": action, "id": id, "user": user, "exit": name, "exitIP": visit.exit.ip});
        if let Some(fields) = answer
            .as_object_mut()
            .filter(|_| visit.key.selection.pool != self.key.selection.pool)
        {
            fields.insert("fallback".to_owned(), true.into());
        }
        let limit = client
            .send(Ok(answer))
            .map_or(Duration::ZERO, |()| REPORT_TIMEOUT);
        let report = tokio::time::timeout(limit, report).await;
        fleet.table.lock().turns.remove(&id);
        exit.turns.lock().open -= 1;
        let (response, client) = report.ok()?.ok()?;
        self.client = Some(client);
        fleet.monitor.count_report(response.result?);
        let grant = exit.grant();
        if let Some(pool) = grant
            .pool
            .as_ref()
            .filter(|_| response.is(ReportResult::Ok) && !grant.fallback_pools.is_empty())
        {
            self.record_page(pool, fleet.clock.elapsed());
        }
        Some(record(usage, response, began_at))
    }

    async fn handle_refusal(&mut self, mut usage: Usage, refused: Reported) -> Option<Duration> {
        let (response, outlook) = (refused.response, refused.pacer().map(Pacer::outlook));
        self.page.is_site_fickle |= outlook != Some(None);
        let explained = self.suspects.extract_if(.., |it| it.has_paused()).count();
        self.page.forgive(explained);
        let state = if outlook.flatten().is_some_and(|it| it.is_refused) {
            ExitState::AfterPause
        } else if refused.follows_refusal || outlook.is_none() {
            ExitState::Refused
        } else {
            ExitState::Working
        };
        let is_exit_at_fault = refused.has_paused()
            || match self.page.judge(response, state) {
                Verdict::BlameExit => true,
                Verdict::Control => self.fails_control(&mut usage, &refused).await?,
                Verdict::Undecided => false,
            };
        let delay = self.page.count(response, !is_exit_at_fault, refused.at);
        let is_first = self.tried.is_empty();
        self.tried.push(refused.lease);
        if is_exit_at_fault {
            self.blame(&refused, false).await;
        }
        let visit = Arc::clone(&usage.visit);
        // While the page waits for a fallback pool, its lease must be free to give way.
        let _usage = refused
            .exit
            .grant()
            .fallback_pools
            .is_empty()
            .then_some(usage);
        Box::pin(self.fall_back(&refused, delay.is_none(), is_exit_at_fault)).await?;
        if is_exit_at_fault {
            let mut pause = DELAY_WITHOUT_PAUSE * u32::try_from(self.tried.len()).ok()?;
            if self.key.selection.session.is_some() {
                pause = pause.max(response.asked_pause().min(MAX_PAUSE));
            }
            return delay.map(|delay| outlook.map_or(pause, |_| delay));
        }
        let has_worked = refused.exit.turns.lock().worked_from.is_some();
        let has_no_comparison = is_first
            && !response.has_control_page
            && !self.fleet.table.lock().state.may_have_logged_in(&visit);
        if has_no_comparison && delay.is_some() && self.key.selection.session.is_some() {
            self.replace(&refused).await;
        }
        // Otherwise a broken proxy would create a `ProxySite` for each site of a broad crawl.
        if has_worked || response.status.is_some() {
            self.suspects.push(refused);
        }
        delay
    }

    /// Has the client make a control request through the same exit, unless that pauses or is lost meanwhile.
    async fn fails_control(&mut self, usage: &mut Usage, refused: &Reported) -> Option<bool> {
        if let Some(pacer) = &refused.exit.pacer {
            let mut turn = pin!(pacer.wait_in_line(true));
            usage.turn = loop {
                match tokio::time::timeout(LOOK_INTERVAL, &mut turn).await {
                    Ok(Some(turn)) => break Some(turn),
                    Err(_) if !refused.has_paused() => {},
                    Ok(None) | Err(_) => return Some(true),
                }
            };
        }
        let control = self.hand_over(usage, "Control").await?;
        Some(!control.response.is(ReportResult::Ok))
    }

    /// Pauses an exit, and lets the server decide what its refusal means.
    async fn blame(&self, refused: &Reported, has_page_come: bool) {
        let (response, mut evidence) = (refused.response, Evidence::default());
        evidence.unexplained = !response.is(ReportResult::RateLimited);
        evidence.has_passed = refused.exit.turns.lock().worked_from >= Some(refused.at);
        evidence.other_exit_worked = has_page_come && !evidence.has_passed;
        if let Some(pacer) = refused.pacer() {
            let refusal = RateRefusal::new(response.status, response.retry_after);
            pacer.record_refusal(refused.turn, refusal.with_evidence(evidence));
            self.fleet.publish_pace(refused.lease, pacer);
        } else if !evidence.has_passed {
            self.replace(refused).await;
        }
    }

    /// Asks for another exit, without a cooldown. A session leaves its exit only after what looks like a ban.
    async fn replace(&self, refused: &Reported) {
        let is_required = self.fleet.config.lease.session_policy == Some(SessionPolicy::Required);
        let may_move = self.key.selection.session.is_none()
            || (refused.response.is(ReportResult::Banned) && !is_required);
        let (lease, grant) = (&refused.exit.lease, refused.exit.grant());
        if may_move && lease.replace(&grant, ReportResult::Ok).await.is_ok() {
            await_replacement(&self.fleet, refused.lease);
        }
    }
}

/// Counts a response for the lease, its pace and the plan.
fn record(usage: &Usage, response: Response, began_at: Duration) -> Reported {
    let (fleet, exit, lease) = (&usage.fleet, &usage.exit, usage.visit.lease);
    let (at, is_ok) = (fleet.clock.elapsed(), response.is(ReportResult::Ok));
    if is_ok || (response.is(ReportResult::Error) && response.status.is_none()) {
        exit.lease.count(Traffic {
            ok: is_ok.into(),
            errors: (!is_ok).into(),
            bytes: 0,
        });
    } else {
        exit.count_refusal();
    }
    if is_ok {
        let mut turns = exit.turns.lock();
        turns.worked_from = turns.worked_from.max(Some(began_at));
    }
    if let Some((pacer, turn)) = usage.paced() {
        pacer.set_counts_pages();
        if response.is_of_browser {
            pacer.record_uncounted_requests();
        }
        if is_ok {
            pacer.record_success(turn);
        }
    }
    Reported {
        response,
        at,
        lease,
        exit: Arc::clone(exit),
        turn: usage.turn.unwrap_or_default(),
        follows_refusal: fleet
            .table
            .lock()
            .state
            .record_response(lease, (!is_ok).then_some(at)),
    }
}
