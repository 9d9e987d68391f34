//! Plays a conformance case: it carries out the case's steps against one server on one route, and records the answers. It
//! checks the case's own expectations at once. The comparison with the other server follows later, from the recorded
//! [`Transcript`].
//!
//! A step can go wrong in two ways. An unmet expectation is recorded, and the case goes on. An error, such as a broken
//! connection or a missing variable, is recorded too, but ends the case.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::answer::{stream_head, whole_answer};
use crate::case::{self, Case, Compare, Route, Step};
use crate::client::Stream;
use crate::faults::FAULT_HEADER;
use crate::gadgets;
use crate::pattern::{Variables, fill, fill_value, mismatches};
use crate::subjects::Subject;

/// Longest time a case may take.
const DEADLINE: Duration = Duration::from_mins(5);
/// Pause between two tries of a step that waits for a condition.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Characters of a query that need no encoding.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// What a server answered, step by step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transcript {
    /// Answers of the steps that are compared, with the number of the step.
    pub(crate) answers: Vec<(usize, Value)>,
    /// Where expectations were not met; empty when all were.
    pub(crate) failures: Vec<String>,
}

/// Plays a case. With `fault`, every request asks our server for the deliberate fault of this name.
pub(crate) async fn play(
    case: &Case,
    subject: &Subject,
    route: Route,
    fault: Option<&str>,
) -> Transcript {
    let mut player = Player {
        case,
        subject,
        route,
        fault,
        variables: case.variables.clone(),
        streams: HashMap::new(),
        transcript: Transcript::default(),
    };
    let played = tokio::time::timeout(DEADLINE, player.run()).await;
    match played {
        Ok(Ok(())) => {},
        Ok(Err(error)) => player.transcript.failures.push(format!("{error:#}")),
        Err(_) => {
            let failure = format!("not over after {DEADLINE:?}");
            player.transcript.failures.push(failure);
        },
    }
    player.transcript
}

/// The state of a case while it is played against one server, the `subject`.
struct Player<'a> {
    case: &'a Case,
    subject: &'a Subject,
    route: Route,
    fault: Option<&'a str>,
    variables: Variables,
    /// The open watches, by the names that the case has given them.
    streams: HashMap<String, Stream>,
    transcript: Transcript,
}

impl Player<'_> {
    /// Creates the namespace of the case, sets the variables that all cases can use, and carries out the steps.
    async fn run(&mut self) -> anyhow::Result<()> {
        let mut namespace = format!("{}-{}", self.case.id, self.route.name());
        if let Some(fault) = self.fault {
            namespace = format!("{namespace}-{fault}");
        }
        self.subject.make_namespace(&namespace).await?;
        self.set_common_variables(namespace);
        for (index, step) in self.case.steps.iter().enumerate() {
            let number = index + 1;
            self.step(number, step)
                .await
                .with_context(|| format!("step {number}"))?;
        }
        Ok(())
    }

    /// Sets the variables that all cases can use, such as the paths of the collections in their namespace.
    fn set_common_variables(&mut self, namespace: String) {
        let group = "/apis/wardle.example.com/v1alpha1";
        for (name, value) in [
            ("gv", group.to_owned()),
            (
                "flunders",
                format!("{group}/namespaces/{namespace}/flunders"),
            ),
            (
                "v1beta1Flunders",
                format!("/apis/wardle.example.com/v1beta1/namespaces/{namespace}/flunders"),
            ),
            ("fischers", format!("{group}/fischers")),
            (
                "gadgets",
                format!(
                    "/apis/{}/{}/namespaces/{namespace}/gadgets",
                    gadgets::GROUP,
                    gadgets::VERSION
                ),
            ),
            ("ns", namespace),
            ("nextCa", self.subject.next_ca.pem().to_owned()),
            // This text is long enough for a response with it to be compressed.
            ("long", "0123456789".repeat(14_000)),
        ] {
            self.variables.insert(name.to_owned(), value);
        }
    }

    /// Carries out one step. A step has exactly one of the fields that are tested here, and only the first three can be repeated.
    async fn step(&mut self, number: usize, step: &Step) -> anyhow::Result<()> {
        for count in 1..=step.repeat.unwrap_or(1) {
            // With leading zeros, names that contain `${i}` sort in the order of their creation.
            self.variables.insert("i".to_owned(), format!("{count:03}"));
            if let Some(request) = &step.request {
                self.send_request(number, step, request).await?;
            }
            if let Some(request) = &step.watch {
                self.open_watch(number, step, request).await?;
            }
            if let Some(events) = &step.events {
                self.expect_events(number, step, events).await?;
            }
        }
        if let Some(sending) = &step.send {
            let websocket = self
                .stream(&sending.to)?
                .websocket
                .as_mut()
                .context("the stream is no WebSocket")?;
            websocket.send(&sending.message).await?;
        }
        if let Some(name) = &step.ended {
            self.expect_end(number, name).await?;
        }
        if let Some(run) = &step.kubectl {
            self.kubectl(number, step, run).await?;
        }
        if let Some(name) = &step.close {
            self.streams.remove(name);
        }
        if let Some(revision) = &step.compact {
            let revision = self.fill(revision)?;
            self.subject.compact(revision.parse()?).await?;
        }
        Ok(())
    }

    /// Checks that the stream with this name ends without another line.
    async fn expect_end(&mut self, number: usize, name: &str) -> anyhow::Result<()> {
        let step_timeout = self.step_timeout();
        let stream = self.stream(name)?;
        let next_line = tokio::time::timeout(step_timeout, stream.line())
            .await
            .map_err(|_| anyhow!("the stream {name} does not end"))??;
        if let Some(line) = next_line {
            let text = String::from_utf8_lossy(&line);
            self.record_mismatches(number, &[format!("the stream goes on: {text}")]);
        }
        Ok(())
    }

    /// Replaces the variables in a text.
    fn fill(&self, text: &str) -> anyhow::Result<String> {
        fill(text, &self.variables).map_err(|e| anyhow!(e))
    }

    /// Replaces the variables in all strings of a value.
    fn fill_value(&self, value: &Value) -> anyhow::Result<Value> {
        fill_value(value, &self.variables).map_err(|e| anyhow!(e))
    }

    fn stream(&mut self, name: &str) -> anyhow::Result<&mut Stream> {
        self.streams
            .get_mut(name)
            .ok_or_else(|| anyhow!("there is no open stream {name}"))
    }

    fn route_of(&self, request: &case::Request) -> Route {
        request.via.unwrap_or(self.route)
    }

    /// How long to wait for what a step expects.
    fn step_timeout(&self) -> Duration {
        match self.fault {
            // With a deliberate fault, what a step expects often never comes, so give up early.
            Some(_) => Duration::from_secs(5),
            None => Duration::from_mins(2),
        }
    }

    /// Records the unmet expectations of the step with this number.
    fn record_mismatches(&mut self, number: usize, mismatches: &[String]) {
        for mismatch in mismatches {
            self.transcript
                .failures
                .push(format!("step {number}: {mismatch}"));
        }
    }

    /// Sends a request, and checks the answer. A step with `eventually` is repeated until its expectation holds.
    async fn send_request(
        &mut self,
        number: usize,
        step: &Step,
        request: &case::Request,
    ) -> anyhow::Result<()> {
        let route = self.route_of(request);
        let (connections, _) = self.subject.connections(route, &request.user)?;
        let expected = self.expectation(step)?;
        let started = tokio::time::Instant::now();
        let mut tries = 0_u32;
        loop {
            tries += 1;
            self.variables.insert("try".to_owned(), tries.to_string());
            let built = self.build_request(request)?;
            let reply = connections.send(&built).await?;
            let answer = whole_answer(&reply, route);
            let missed = expected
                .as_ref()
                .map(|pattern| mismatches(pattern, Some(&answer), ""))
                .unwrap_or_default();
            if !missed.is_empty() && step.eventually && started.elapsed() < self.step_timeout() {
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            self.record_mismatches(number, &missed);
            return self.record_answer(number, step, answer);
        }
    }

    /// Opens a watch, and keeps its stream under the request's name. If the server refuses it, the error is the answer.
    async fn open_watch(
        &mut self,
        number: usize,
        step: &Step,
        request: &case::Request,
    ) -> anyhow::Result<()> {
        let built = self.build_request(request)?;
        let route = self.route_of(request);
        let (connections, _) = self.subject.connections(route, &request.user)?;
        let expected = self.expectation(step)?;
        let stream = connections.open(&built).await?;
        let answer = if matches!(stream.status, 101 | 200) {
            let head = stream_head(&stream, route);
            let name = self.fill(&request.name)?;
            self.streams.insert(name, stream);
            head
        } else {
            whole_answer(&stream.rest().await?, route)
        };
        if let Some(pattern) = &expected {
            let missed = mismatches(pattern, Some(&answer), "");
            self.record_mismatches(number, &missed);
        }
        self.record_answer(number, step, answer)
    }

    /// Reads as many events from a stream as the step expects, and checks them.
    async fn expect_events(
        &mut self,
        number: usize,
        step: &Step,
        events: &case::Events,
    ) -> anyhow::Result<()> {
        let mut seen = Vec::new();
        let step_timeout = self.step_timeout();
        let name = self.fill(&events.of)?;
        let stream = self.stream(&name)?;
        let reading = read_events(stream, &name, &events.expect, &mut seen);
        let outcome = match tokio::time::timeout(step_timeout, reading).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow!("not all events in {step_timeout:?}")),
        };
        if events.sorted {
            seen.sort_by_key(|event| {
                let name = event.pointer("/object/metadata/name").map(Value::to_string);
                (event["type"] == "BOOKMARK", name)
            });
        }
        outcome.with_context(|| format!("seen: {}", Value::from(seen.clone())))?;
        let mut missed = Vec::new();
        for (index, (pattern, event)) in events.expect.iter().zip(&seen).enumerate() {
            let pattern = self.fill_value(pattern)?;
            missed.extend(mismatches(
                &pattern,
                Some(event),
                &format!("/events/{index}"),
            ));
        }
        self.record_mismatches(number, &missed);
        self.record_answer(number, step, json!({ "events": seen }))
    }

    async fn kubectl(
        &mut self,
        number: usize,
        step: &Step,
        run: &case::Kubectl,
    ) -> anyhow::Result<()> {
        let args = run
            .args
            .iter()
            .map(|arg| self.fill(arg))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let input = self.fill(&run.input)?;
        let editor = run.editor.as_deref();
        let answer = self.subject.kubectl(&args, &input, editor).await?;
        if let Some(pattern) = self.expectation(step)? {
            self.record_mismatches(number, &mismatches(&pattern, Some(&answer), ""));
        }
        self.record_answer(number, step, answer)
    }

    /// The pattern that the answer to a step must match, with the variables filled in.
    fn expectation(&self, step: &Step) -> anyhow::Result<Option<Value>> {
        step.expect
            .as_ref()
            .map(|pattern| self.fill_value(pattern))
            .transpose()
    }

    /// Takes variables from an answer, and keeps it for the comparison with the oracle, the Go sample-apiserver. The answers
    /// of a step with `repeat` are not compared. The variables come first, so they can be taken from ignored parts too.
    fn record_answer(
        &mut self,
        number: usize,
        step: &Step,
        mut answer: Value,
    ) -> anyhow::Result<()> {
        for (name, pointer) in &step.capture {
            let found = answer
                .pointer(pointer)
                .ok_or_else(|| anyhow!("no {pointer} to take {name} from: {answer}"))?;
            let text = found
                .as_str()
                .map_or_else(|| found.to_string(), ToOwned::to_owned);
            self.variables.insert(name.clone(), text);
        }
        if self.case.compare_of(step) == Compare::Oracle && step.repeat.is_none() {
            for pointer in step.ignore.keys() {
                leave_out(&mut answer, pointer);
            }
            self.transcript.answers.push((number, answer));
        }
        Ok(())
    }

    /// The path and the query of a request, with the variables filled in.
    fn build_uri(&self, request: &case::Request) -> anyhow::Result<String> {
        let path = self.fill(&request.path)?;
        let mut query = Vec::new();
        for (name, template) in &request.query {
            let value = self.fill(template)?;
            let encoded = utf8_percent_encode(&value, QUERY);
            query.push(format!("{}={encoded}", utf8_percent_encode(name, QUERY)));
        }
        if let Some(raw) = &request.raw_query {
            query.push(self.fill(raw)?);
        }
        if query.is_empty() {
            return Ok(path);
        }
        Ok(format!("{path}?{}", query.join("&")))
    }

    /// Builds the HTTP request, with the variables filled in and the headers that name its user.
    fn build_request(&self, request: &case::Request) -> anyhow::Result<http::Request<Bytes>> {
        let uri = self.build_uri(request)?;
        let mut built = http::Request::builder()
            .method(request.method.as_str())
            .uri(uri)
            .header("host", "localhost");
        let route = self.route_of(request);
        let (_, identity) = self.subject.connections(route, &request.user)?;
        for (name, value) in identity {
            built = built.header(name, value);
        }
        for (name, value) in &request.headers {
            built = built.header(name, self.fill(value)?);
        }
        if let Some(fault) = self.fault {
            built = built.header(FAULT_HEADER, fault);
        }
        let body = match &request.body {
            None => String::new(),
            Some(Value::String(text)) => self.fill(text)?.repeat(request.body_times.unwrap_or(1)),
            Some(value) => {
                let has_content_type = request
                    .headers
                    .keys()
                    .any(|name| name.eq_ignore_ascii_case("content-type"));
                if !has_content_type {
                    built = built.header("content-type", "application/json");
                }
                self.fill_value(value)?.to_string()
            },
        };
        Ok(built.body(Bytes::from(body))?)
    }
}

/// Reads one event for each of the `expected` patterns into `seen`, where the caller also finds them after an error or a timeout.
async fn read_events(
    stream: &mut Stream,
    stream_name: &str,
    expected: &[Value],
    seen: &mut Vec<Value>,
) -> anyhow::Result<()> {
    while let Some(next_pattern) = expected.get(seen.len()) {
        let Some(line) = stream.line().await? else {
            return Err(anyhow!("the stream {stream_name} has ended"));
        };
        let event: Value = serde_json::from_slice(&line)
            .with_context(|| format!("no event: {}", String::from_utf8_lossy(&line)))?;
        if !is_unasked_bookmark(&event, next_pattern) {
            seen.push(event);
        }
    }
    Ok(())
}

/// Whether an event is an ordinary bookmark that the case does not expect here. A server may send
/// ordinary bookmarks at any time. The bookmark that ends the initial events is not ordinary: it
/// has a fixed place, and is recognised by its annotation.
fn is_unasked_bookmark(event: &Value, expected: &Value) -> bool {
    // In a watch of a table, the annotation is in the first row.
    let has_annotations = [
        "/object/metadata/annotations",
        "/object/rows/0/object/metadata/annotations",
    ]
    .iter()
    .any(|pointer| event.pointer(pointer).is_some());
    event["type"] == "BOOKMARK" && expected["type"] != "BOOKMARK" && !has_annotations
}

/// Removes what a JSON pointer names from an answer, if it is there. An item of an array is replaced with a placeholder.
fn leave_out(answer: &mut Value, pointer: &str) {
    let Some((parent, name)) = pointer.rsplit_once('/') else {
        return;
    };
    match answer.pointer_mut(parent) {
        Some(Value::Object(members)) => {
            members.remove(name);
        },
        Some(Value::Array(_)) => {
            if let Some(item) = answer.pointer_mut(pointer) {
                *item = Value::from("<not compared>");
            }
        },
        _ => {},
    }
}
