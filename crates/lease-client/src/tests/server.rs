//! A lease API in memory for the tests. It counts only bytes, and treats reports as lease-apiserver does.
//!
//! A *batch* is one request with many reports and renewals. Each report has a *sender*, with a sequence number and the
//! running *totals* of its traffic, so that a repeat counts nothing twice. An *offer* is a report that asks for another
//! exit. A *token* is the number of one assignment of a proxy to a lease.
//!
//! A test sets up faults in the fields of [`State`], and reads the results there. The *kinds* of requests are `create`,
//! `get`, `list`, `watch`, `delete`, `credentials`, `batch`, `report` and `renew`. The items of a batch do not count as
//! requests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Bytes, Frame};
use jiff::Timestamp;
use kube::client::Body;
use parking_lot::{Mutex, MutexGuard};
use runtime_kit::Clock;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::LeaseClient;

/// The most items that the server accepts in one batch.
const MAX_BATCH_ITEMS: usize = 256;
/// The pause that a busy kube-apiserver asks for.
const RETRY_AFTER_SECONDS: i32 = 32;

/// A status code and a body.
type ApiAnswer = (u16, Value);
type Reply = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// Follows the paused time of tokio.
#[derive(Debug)]
struct TokioClock(Instant);

impl Clock for TokioClock {
    fn now(&self) -> Timestamp {
        Timestamp::UNIX_EPOCH + self.elapsed()
    }

    fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

#[derive(Default)]
pub(super) struct State {
    /// As after a restart, the answer to a repeated offer does not have the new exit.
    pub(super) forgets_offers: bool,
    /// The kinds of requests that get a 403.
    pub(super) forbidden: Vec<&'static str>,
    /// How long the answers to reports and renewals take.
    pub(super) delay: Duration,
    /// How many of the next answers to reports and renewals are lost, after the server has carried them out.
    pub(super) lost_answers: usize,
    /// How much longer the answer to a batch takes.
    pub(super) batch_delay: Duration,
    /// An admission policy answers with this code if the spec of a report has this field.
    pub(super) denial: Option<(u16, &'static str)>,
    /// How many answers are on their way.
    open_requests: usize,
    /// The most that have been on their way at once.
    pub(super) most_open_requests: usize,
    /// Until then, kube-apiserver refuses everything with a 429.
    pub(super) busy_until: Option<Instant>,
    /// Every request gets this answer, which has the format of testing/outage-cases.json.
    pub(super) failure: Option<Value>,
    /// The `outageSeconds` of grants and renewals.
    pub(super) outage_seconds: Option<u32>,
    /// The kind of each request that has come, and `last` for last totals.
    pub(super) log: Vec<&'static str>,
    /// The bytes that were counted for each token.
    pub(super) bytes: BTreeMap<i64, i64>,
    pub(super) refusals: usize,
    pub(super) renewals: usize,
    /// The body of the latest renewal.
    pub(super) last_renewal: Value,
    /// The number of tokens that have been given out.
    pub(super) tokens: i64,
    /// The `UserInfo` that kube-apiserver has for the client.
    pub(super) user: Value,
    leases: BTreeMap<String, Value>,
    /// The highest sequence number and the bytes of each sender.
    senders: BTreeMap<String, (i64, i64)>,
    /// All changes of leases. The index of a change is one less than its resource version.
    events: Vec<Value>,
    /// The query of each open watch, and the sender of its events.
    pub(super) watches: Vec<(String, mpsc::UnboundedSender<Value>)>,
}

/// What a report adds to what the server knows.
struct Addition {
    /// Whether the report acts, which a repeat or a dry run does not.
    is_new: bool,
    bytes: i64,
}

fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

fn refuse(code: u16, name: &str) -> ApiAnswer {
    let status = json!({"kind": "Status", "code": code, "details": {"name": name}});
    (code, status)
}

/// Whether the query of a list or a watch names this lease or its label.
fn is_selected(query: &str, lease: &Value) -> bool {
    let metadata = &lease["metadata"];
    let label = &metadata["labels"][crawl_api::names::LABEL_CLIENT];
    let network = &metadata["labels"][crawl_api::names::LABEL_NETWORK];
    let mut values = [&metadata["name"], label, network]
        .into_iter()
        .filter_map(Value::as_str);
    values.any(|value| query.contains(value))
}

impl State {
    pub(super) fn count(&self, kind: &str) -> usize {
        self.log.iter().filter(|it| **it == kind).count()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.leases.contains_key(name)
    }

    /// Creates, changes or deletes a lease, and tells the watches. A lease that does not exist is `Value::Null`.
    pub(super) fn change(&mut self, name: &str, change: impl FnOnce(&mut Value)) {
        let before = self.leases.remove(name).unwrap_or_default();
        let mut lease = before.clone();
        change(&mut lease);
        let version = json!((self.events.len() + 1).to_string());
        if !lease.is_null() {
            lease["metadata"]["resourceVersion"] = version.clone();
            self.leases.insert(name.to_owned(), lease.clone());
        }
        let event = json!({"before": before, "after": lease, "version": version});
        self.watches
            .retain(|(_, it)| it.send(event.clone()).is_ok());
        self.events.push(event);
    }

    /// Gives a lease a new exit, with the next token.
    fn bind(&mut self, name: &str) {
        self.tokens += 1;
        let status = json!({
            "phase": "Bound", "pool": "eu", "exitIP": format!("203.0.113.{}", self.tokens % 256),
            "proxyURL": "http://user:secret@203.0.113.7:3128", "lastToken": self.tokens,
            "proxy": {"namespace": "crawlers", "name": "eu-1", "uid": "u"},
            "outageSeconds": self.outage_seconds,
        });
        self.change(name, |lease| lease["status"] = status);
    }

    fn binding(&self, name: &str) -> Value {
        json!({"proxyUID": "u", "token": self.leases[name]["status"]["lastToken"]})
    }

    fn add_bytes(&mut self, binding: &Value, bytes: i64) {
        if bytes > 0 {
            *self.bytes.entry(number(&binding["token"])).or_default() += bytes;
        }
    }

    fn renew(&mut self, name: &str, body: &Value) -> ApiAnswer {
        if !self.leases.contains_key(name) {
            return refuse(404, name);
        }
        let binding = self.binding(name);
        self.renewals += 1;
        self.last_renewal = body.clone();
        self.add_bytes(&binding, number(&body["spec"]["bytes"]));
        let status = json!({
            "expiresAt": "2030-01-01T00:00:00Z", "remainingSeconds": self.leases[name]["spec"]["ttlSeconds"],
            "binding": binding, "outageSeconds": self.outage_seconds,
        });
        (201, json!({ "status": status }))
    }

    /// Stores the sequence number and the total of a sender, and returns how far they exceed the known ones.
    fn record_sender(&mut self, id: &str, sender: &Value) -> Addition {
        let (known_sequence, known_total) = self.senders.get(id).copied().unwrap_or_default();
        let sequence = number(&sender["sequence"]).max(known_sequence);
        let total = number(&sender["totals"]["bytes"]).max(known_total);
        self.senders.insert(id.to_owned(), (sequence, total));
        if sender["last"] == true {
            self.log.push("last");
        }
        Addition {
            is_new: sequence > known_sequence,
            bytes: total - known_total,
        }
    }

    /// Counts the bytes and the refusal of a report unless it is a repeat, and exchanges the exit if it is an offer.
    fn report(&mut self, name: &str, body: &Value, dry_run: bool) -> ApiAnswer {
        let spec = &body["spec"];
        let mut status = json!({"counted": true});
        if let Some((code, _)) = self.denial.filter(|(_, field)| !spec[field].is_null()) {
            return refuse(code, name);
        }
        let binding = &spec["binding"];
        let sender = &spec["sender"];
        let sender_id = sender["id"].as_str();
        let Addition { is_new, bytes } = match sender_id {
            Some(id) => {
                status["sequence"] = sender["sequence"].clone();
                self.record_sender(id, sender)
            },
            None => Addition {
                is_new: !dry_run,
                bytes: 0,
            },
        };
        self.add_bytes(binding, bytes);
        if is_new && spec["result"] == "RateLimited" {
            self.refusals += 1;
        }
        if self.leases.contains_key(name) {
            // Whether the report is about the exit that the lease has now.
            let is_present = self.binding(name) == *binding;
            let remembers_offer = sender_id.is_some() && !self.forgets_offers;
            // Only a new offer of the present exit exchanges it. A dry run, and a repeat that the server remembers, get the
            // same answer without an exchange.
            if spec["rotation"].is_object() && (is_present || remembers_offer) {
                if is_present && is_new {
                    self.bind(name);
                }
                let lease = &self.leases[name]["status"];
                status["rotation"] = json!({"outcome": "Exchanged", "lease": lease});
            }
            status["phase"] = json!("Bound");
            status["binding"] = sender_id.map(|_| self.binding(name)).into();
            if spec["pace"].is_object() {
                status["pace"] = json!({"serial": 1, "requestsPerSecond": 1, "limitedBy": "CeilingPerExit", "reportAfterMilliseconds": 3000});
            }
        }
        (201, json!({"spec": spec, "status": status}))
    }

    fn batch(&mut self, body: &Value) -> ApiAnswer {
        let items = body["items"].as_array().unwrap();
        if items.len() > MAX_BATCH_ITEMS {
            return refuse(400, "");
        }
        let answer = |item: &Value| {
            let name = item["name"].as_str().unwrap();
            let (code, body) = match item["subresource"].as_str() {
                Some("renew") => self.renew(name, &item["body"]),
                _ => self.report(name, &item["body"], item["dryRun"] == true),
            };
            json!({"code": code, "body": body})
        };
        let items: Vec<_> = items.iter().map(answer).collect();
        (201, json!({ "items": items }))
    }

    /// Carries out a request of this kind, unless it is a watch.
    fn answer(&mut self, kind: &str, name: &str, query: &str, mut body: Value) -> ApiAnswer {
        match kind {
            "create" => {
                let name = body["metadata"]["name"].as_str().unwrap().to_owned();
                body["metadata"]["uid"] = json!(name);
                self.change(&name, |lease| *lease = body);
                self.bind(&name);
                (201, self.leases[&name].clone())
            },
            "list" => {
                let items = self.leases.values().filter(|it| is_selected(query, it));
                let metadata = json!({"resourceVersion": self.events.len().to_string()});
                (
                    200,
                    json!({"metadata": metadata, "items": items.collect::<Vec<_>>()}),
                )
            },
            "review" => (201, json!({"status": {"userInfo": self.user}})),
            "batch" => self.batch(&body),
            "report" => self.report(name, &body, query.contains("dryRun")),
            "renew" => self.renew(name, &body),
            _ => {
                let Some(lease) = self.leases.get(name).cloned() else {
                    return refuse(404, name);
                };
                match kind {
                    "credentials" => return (201, json!({"status": lease["status"]})),
                    "delete" => self.change(name, |lease| *lease = Value::Null),
                    _ => {},
                }
                (200, lease)
            },
        }
    }

    /// Opens a watch, which first gets the events after the resource version in its query.
    fn watch(&mut self, query: String) -> Reply {
        let version = query
            .split('&')
            .find_map(|it| it.strip_prefix("resourceVersion="));
        let (sender, mut events) = mpsc::unbounded_channel();
        for event in &self.events[version.unwrap().parse().unwrap()..] {
            sender.send(event.clone()).unwrap();
        }
        self.watches.push((query.clone(), sender));
        let to_frame = move |mut event: Value| {
            // As in Kubernetes, a lease that stops matching the query looks deleted. One that has never matched is not
            // shown.
            let (kind, mut lease) = if is_selected(&query, &event["after"]) {
                ("MODIFIED", event["after"].take())
            } else {
                ("DELETED", event["before"].take())
            };
            let is_seen = is_selected(&query, &lease);
            lease["metadata"]["resourceVersion"] = event["version"].take();
            let line = format!("{}\n", json!({"type": kind, "object": lease}));
            std::future::ready(is_seen.then(|| Ok(Frame::data(Bytes::from(line)))))
        };
        let events = futures::stream::poll_fn(move |context| events.poll_recv(context));
        let frames = futures::StreamExt::filter_map(events, to_frame);
        Response::new(StreamBody::new(frames).boxed_unsync())
    }
}

#[derive(Clone, Default)]
pub(super) struct Server(Arc<Mutex<State>>);

fn reply(code: u16, text: String) -> Reply {
    let body = Full::new(Bytes::from(text)).boxed_unsync();
    Response::builder().status(code).body(body).unwrap()
}

/// Builds the response for an answer of testing/outage-cases.json.
fn reply_of_case(answer: &Value) -> Reply {
    let mut status = answer["status"].clone();
    status["code"] = answer["code"].clone();
    let text = answer["text"].as_str();
    let body = text.map_or_else(|| status.to_string(), str::to_owned);
    let mut reply = reply(number(&answer["code"]).try_into().unwrap(), body);
    if let Some(seconds) = answer["retryAfter"].as_u64() {
        reply.headers_mut().insert("retry-after", seconds.into());
    }
    reply
}

impl Server {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn client(&self) -> LeaseClient {
        let server = self.clone();
        let service = tower::service_fn(move |request| server.clone().serve(request));
        let client = LeaseClient::new(kube::Client::new(service, "crawlers"), "crawlers");
        client.with_clock(Arc::new(TokioClock(Instant::now())))
    }

    /// Lets simulated time pass until the condition holds.
    pub(super) async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        for _ in 0..10_000 {
            if condition(&self.state()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the condition has not come true: {:?}", self.state().log);
    }

    /// Answers one HTTP request, with the refusals, delays and lost answers that the test has set up.
    async fn serve(self, request: Request<Body>) -> Result<Reply, Infallible> {
        let (head, body) = request.into_parts();
        let body = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap_or_default();
        let query = head.uri.query().unwrap_or_default();
        // The path begins with /apis/GROUP/VERSION/namespaces/NAMESPACE/proxyleases.
        let mut path = head.uri.path().split('/').skip(7);
        let name = path.next().unwrap_or_default();
        let subresource = path.next();
        let kind = match (head.method.as_str(), name, subresource) {
            _ if head.uri.path().ends_with("/selfsubjectreviews") => "review",
            ("POST", "", _) => "create",
            ("POST", "_batch", _) => "batch",
            ("POST", _, Some("report")) => "report",
            ("POST", _, Some("renew")) => "renew",
            ("POST", ..) => "credentials",
            ("DELETE", ..) => "delete",
            (_, "", _) if query.contains("watch=true") => "watch",
            (_, "", _) => "list",
            _ => "get",
        };
        let (answer, delay) = {
            let mut state = self.state();
            state.log.push(kind);
            if let Some(answer) = &state.failure {
                return Ok(reply_of_case(answer));
            }
            if state.busy_until.is_some_and(|end| Instant::now() < end) {
                let mut reply = reply(429, "Too many requests, please try again later.\n".into());
                reply
                    .headers_mut()
                    .insert("retry-after", RETRY_AFTER_SECONDS.into());
                return Ok(reply);
            }
            let (code, body) = match kind {
                _ if state.forbidden.contains(&kind) => refuse(403, name),
                "watch" => return Ok(state.watch(query.to_owned())),
                _ => state.answer(kind, name, query, body),
            };
            // Only successful reports and renewals are delayed or lost.
            if !matches!(kind, "batch" | "report" | "renew") || code >= 300 {
                return Ok(reply(code, body.to_string()));
            }
            let is_lost = state.lost_answers > 0;
            if is_lost {
                state.lost_answers -= 1;
            }
            state.open_requests += 1;
            state.most_open_requests = state.most_open_requests.max(state.open_requests);
            let answer = (!is_lost).then(|| reply(code, body.to_string()));
            let mut delay = state.delay;
            if kind == "batch" {
                delay += state.batch_delay;
            }
            (answer, delay)
        };
        tokio::time::sleep(delay).await;
        self.state().open_requests -= 1;
        Ok(answer.unwrap_or_else(|| reply(503, "error trying to reach service".into())))
    }
}
