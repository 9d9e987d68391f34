//! A fake Hetzner Cloud, with the methods that the provider `hetzner` uses: the servers and actions of
//! one project.
//!
//! | request | effect |
//! |---|---|
//! | `/v1/…` | the API |
//! | `PUT /fake/script` | a [`Script`]: changes settings and faults |
//! | `PUT /fake/tokens` | JSON object: accepts only these tokens, each `read` or `readWrite` |
//! | `POST /fake/switch-off?server=NAME` | switches a server off |
//! | `POST /fake/remove?server=NAME` | deletes a server at once |
//! | `GET /fake/created` | all servers with their requests, including deleted ones |
//! | `GET /fake/calls` | number of calls of each method |
//! | `GET /fake/violations` | requests and responses that violate the description |
//!
//! A *violation* is a request or a response that does not match the extract of the public API
//! description in `data/`. An *action* is a background task that creates, starts or deletes a
//! server.

mod answers;
mod checks;
mod limit;
mod state;

use std::sync::Arc;

use http::{HeaderMap, Method as Verb};
use parking_lot::Mutex;
use runtime_kit::Clock;
use serde_json::{Value, json};

use self::answers::{ApiError, Page};
use self::limit::LimitStatus;
use self::state::{Access, NewServer, Server, State};
use crate::discovery::{Api, Call, RouteError};
use crate::faults::{self, Op, OperationError, Script};
use crate::journal::Journal;
use crate::now::Now;
use crate::proxies::Proxies;
use crate::serve::{CallEnd, Fake, FakeResponse, Request};

/// Default page size.
const PER_PAGE: usize = 25;
/// Upper limit of the page size.
const MAX_PER_PAGE: usize = 50;
const DEFAULT_LOCATION: &str = "fsn1";

#[derive(Debug)]
pub struct Hetzner {
    api: Api,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    journal: Journal,
    proxies: Option<Proxies>,
}

impl Hetzner {
    pub fn new(
        script: Script,
        proxies: Option<Proxies>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, serde_json::Error> {
        Ok(Self {
            api: Api::read(include_str!("../../data/hcloud-v1.json"))?,
            clock,
            state: Mutex::new(State::new(script)),
            journal: Journal::default(),
            proxies,
        })
    }

    fn now(&self) -> Now {
        Now::of(&*self.clock)
    }

    /// Counts the request. Returns an error if the limit is exceeded.
    fn count_request(&self) -> Result<LimitStatus, LimitStatus> {
        let now = self.now();
        let mut state = self.state.lock();
        let requests = state.setup.settings.requests_per_hour;
        state.limit.take(requests, now)
    }

    /// Checks authentication, path, parameters and body, in the same order as the real API.
    fn check(&self, request: &Request) -> Result<Call<'_>, ApiError> {
        let record_violation = |what: &str| {
            let text = format!("request {} {}: {what}", request.verb, request.path);
            self.journal.record_violation(text);
        };
        self.authorize(request)?;
        let query = &request.query;
        let call = match self.api.route(request.verb.as_str(), &request.path, query) {
            Ok(call) => call,
            Err(RouteError::NoSuchMethod) => {
                record_violation("no such method");
                return Err(ApiError::new(404, "not_found", "Not Found"));
            },
            Err(RouteError::Wrong(what)) => {
                record_violation(&what);
                return Err(ApiError::new(400, "invalid_input", what));
            },
        };
        let body = request.body.as_ref();
        if body.is_none() && !request.text.is_empty() {
            record_violation("the body is not JSON");
            return Err(ApiError::new(400, "json_error", "invalid JSON"));
        }
        let checked = self.api.check_request(call.method, body);
        checked.map_err(|what| {
            record_violation(&what);
            ApiError::new(422, "invalid_input", what)
        })?;
        Ok(call)
    }

    fn authorize(&self, request: &Request) -> Result<(), ApiError> {
        let access = match (token(&request.headers), &self.state.lock().tokens) {
            (None, _) => None,
            (Some(_), None) => Some(Access::ReadWrite),
            (Some(token), Some(accepted_tokens)) => accepted_tokens.get(token).copied(),
        };
        match access {
            None => {
                let message = "the token you are using is invalid";
                Err(ApiError::new(401, "unauthorized", message))
            },
            Some(Access::Read) if request.verb != Verb::GET => {
                let message = "this token is only allowed to perform GET requests";
                Err(ApiError::new(403, "token_readonly", message))
            },
            Some(Access::Read | Access::ReadWrite) => Ok(()),
        }
    }

    /// Does what the call asks for. With a `failure`, a create is accepted, but its actions fail.
    async fn carry_out(
        &self,
        call: &Call<'_>,
        body: Option<Value>,
        failure: Option<OperationError>,
    ) -> Result<Value, ApiError> {
        let now = self.now();
        // This must come first, because the methods below take each stored server for an existing one.
        self.state.lock().update(now);
        match call.method.id.as_str() {
            "create_server" => self.create(body.unwrap_or_default(), failure, now).await,
            "delete_server" => self.delete(id(call), now).await,
            "list_servers" => self.list(call, now),
            "list_server_types" => self.server_types(call),
            "get_action" => self.action(id(call), now),
            "list_actions_for_server" => self.actions(call, now),
            _ => self.get(id(call), now),
        }
    }

    async fn create(
        &self,
        body: Value,
        failure: Option<OperationError>,
        now: Now,
    ) -> Result<Value, ApiError> {
        checks::check(&body).map_err(|(field, what)| ApiError::invalid(field, &what))?;
        let keys = body.get("ssh_keys").and_then(Value::as_array);
        let has_keys = keys.is_some_and(|keys| !keys.is_empty());
        let NewServer {
            mut server,
            create_action,
            start_action,
        } = self.add_server(body, failure, now)?;
        if create_action.failure.is_none()
            && let Some(proxies) = &self.proxies
        {
            let address = self.start_proxy(proxies, &server).await?;
            server.ipv4 = Some(address.clone());
            self.state.lock().set_address(server.id, address);
        }
        let done = false;
        Ok(json!({
            "server": answers::server(&server, "initializing"),
            "action": answers::action(&create_action, done),
            "next_actions": [answers::action(&start_action, done)],
            // Tests check that nobody logs this password.
            "root_password": (!has_keys).then_some("YItygq1v3GYjjMomLaKc"),
        }))
    }

    /// Adds a server to the state, unless its name is taken or its type is sold out.
    fn add_server(
        &self,
        body: Value,
        failure: Option<OperationError>,
        now: Now,
    ) -> Result<NewServer, ApiError> {
        let name = state::text(&body, "name");
        let server_type = state::text(&body, "server_type");
        let mut location = state::text(&body, "location");
        if location.is_empty() {
            location.push_str(DEFAULT_LOCATION);
        }
        let mut state = self.state.lock();
        if state.named(&name).is_some() {
            return Err(ApiError {
                field: Some("name"),
                ..ApiError::new(409, "uniqueness_error", "server name is already used")
            });
        }
        if state.setup.is_sold_out(&server_type, &location) {
            let message = "error during placement";
            return Err(ApiError::new(412, "resource_unavailable", message));
        }
        Ok(state.create(&location, body, failure, now))
    }

    /// Starts a real proxy for a new server, and returns its address.
    async fn start_proxy(&self, proxies: &Proxies, server: &Server) -> Result<String, ApiError> {
        let labels = serde_json::from_value(server.body["labels"].clone()).unwrap_or_default();
        let user_data = server.body["user_data"].as_str().unwrap_or_default();
        let delay = self.state.lock().setup.settings.take_time_to_listen();
        proxies
            .start(&server.location, &server.name, labels, user_data, delay)
            .await
            .map_err(|what| ApiError::new(503, "unavailable", what))
    }

    async fn delete(&self, id: u64, now: Now) -> Result<Value, ApiError> {
        let deleted = self.state.lock().delete(id, now);
        let (server, action) = deleted.ok_or_else(|| ApiError::not_found("server", id))?;
        if let Some(proxies) = &self.proxies {
            proxies.stop(&server.location, &server.name).await;
        }
        let done = false;
        Ok(json!({"action": answers::action(&action, done)}))
    }

    fn get(&self, id: u64, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let server = state
            .server(id)
            .filter(|server| state.is_visible(server, now))
            .ok_or_else(|| ApiError::not_found("server", id))?;
        Ok(json!({"server": answers::server(server, state.status(server, now))}))
    }

    fn list(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let selector = match parameter(call, "label_selector") {
            None => Vec::new(),
            Some(text) => checks::selector(text)
                .ok_or_else(|| ApiError::invalid("label_selector", "malformed"))?,
        };
        let name = parameter(call, "name");
        let servers = state.visible(now).into_iter().filter_map(|server| {
            let shown = answers::server(server, state.status(server, now));
            let has_label = |(key, value): &(String, String)| shown["labels"][key] == **value;
            let is_named = name.is_none_or(|name| name == server.name);
            (is_named && selector.iter().all(has_label)).then_some(shown)
        });
        let page = page(call, state.setup.settings.page_size)?;
        Ok(page.of("servers", servers.collect()))
    }

    fn server_types(&self, call: &Call<'_>) -> Result<Value, ApiError> {
        let wanted = parameter(call, "name");
        let names = checks::SERVER_TYPES
            .into_iter()
            .filter(|name| wanted.is_none_or(|wanted| wanted == *name));
        let setup = &self.state.lock().setup;
        let show = |name| answers::server_type(name, |location| !setup.is_sold_out(name, location));
        let page = page(call, setup.settings.page_size)?;
        Ok(page.of("server_types", names.map(show).collect()))
    }

    fn action(&self, id: u64, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let action = state
            .action(id)
            .ok_or_else(|| ApiError::not_found("action", id))?;
        Ok(json!({"action": answers::action(action, action.ends <= now.elapsed)}))
    }

    fn actions(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let server = id(call);
        if state.server(server).is_none() {
            return Err(ApiError::not_found("server", server));
        }
        let wanted = parameter(call, "status");
        let matching = state
            .actions_of(server)
            .into_iter()
            .map(|action| answers::action(action, action.ends <= now.elapsed))
            .filter(|action| wanted.is_none_or(|status| action["status"] == status));
        let page = page(call, state.setup.settings.page_size)?;
        Ok(page.of("actions", matching.collect()))
    }

    /// Builds the response to a call. A body that violates the API's description is recorded, but
    /// still sent.
    fn answer(&self, call: &Call<'_>, result: Result<Value, ApiError>) -> FakeResponse {
        let body = match result {
            Ok(body) => body,
            Err(error) => return error_response(error),
        };
        if let Err(what) = self.api.check_response(call.method, &body) {
            self.journal.record_violation(format!("response: {what}"));
        }
        let is_create = call.method.id == "create_server";
        FakeResponse::json(if is_create { 201 } else { 200 }, &body)
    }

    /// Returns the location that a call concerns, which a script calls its zone. A create names it
    /// in its body, and other calls name a server. It is empty if there is neither.
    fn zone(&self, call: &Call<'_>, body: Option<&Value>) -> String {
        if let Some(body) = body {
            return state::text(body, "location");
        }
        let state = self.state.lock();
        let server = state.server(id(call));
        server
            .map(|server| server.location.clone())
            .unwrap_or_default()
    }

    /// Adds the headers that each response of the API has: the rate limit, and an ID of the request.
    fn with_headers(&self, answer: FakeResponse, status: LimitStatus) -> FakeResponse {
        let LimitStatus {
            limit,
            remaining,
            reset,
        } = status;
        let nanoseconds = self.clock.elapsed().as_nanos();
        answer
            .with("ratelimit-limit", limit.to_string())
            .with("ratelimit-remaining", remaining.to_string())
            .with("ratelimit-reset", reset.as_second().to_string())
            .with("x-correlation-id", format!("fake-{nanoseconds:x}"))
    }

    /// Checks a call of the API, and carries it out with the fault that a script has for it.
    async fn handle_call(&self, request: Request) -> CallEnd {
        let call = match self.check(&request) {
            Ok(call) => call,
            Err(refused) => return CallEnd::Respond(error_response(refused)),
        };
        self.journal.record_call(&call.method.id);
        let op = op(&call);
        let zone = self.zone(&call, request.body.as_ref());
        let fault = self.state.lock().setup.take_fault(op, &zone);
        let carry_out = async |failure| {
            let result = self.carry_out(&call, request.body, failure).await;
            self.answer(&call, result)
        };
        let refuse = |refusal| error_response(ApiError::from(refusal));
        faults::run_with_fault(fault, &*self.clock, carry_out, refuse).await
    }

    /// Serves the paths below `/fake/`, which the table at the top of this file lists.
    fn handle_test_request(&self, request: &Request) -> FakeResponse {
        let server = request
            .query
            .iter()
            .find(|(key, _)| key == "server")
            .map(|(_, name)| name.as_str())
            .unwrap_or_default();
        let wrong = |what: String| FakeResponse::json(400, &json!({"error": what}));
        let no_such_server = || format!("there is no server {server:?}");
        let mut state = self.state.lock();
        let done = match (&request.verb, request.path.as_str()) {
            (&Verb::PUT, "/fake/script") => Script::read(&request.text)
                .map(|script| state.setup.apply(script))
                .map_err(|error| error.to_string()),
            (&Verb::PUT, "/fake/tokens") => serde_json::from_str(&request.text)
                .map(|tokens| state.tokens = tokens)
                .map_err(|error| error.to_string()),
            (&Verb::POST, "/fake/switch-off") => {
                state.switch_off(server).ok_or_else(no_such_server)
            },
            (&Verb::POST, "/fake/remove") => {
                state.remove(server, self.now()).ok_or_else(no_such_server)
            },
            (&Verb::POST, _) => Err(no_such_server()),
            (&Verb::GET, "/fake/created") => {
                return FakeResponse::json(200, &json!(state.created_servers()));
            },
            (_, _) => {
                let no_such_path = || FakeResponse::json(404, &json!({"error": "no such path"}));
                return self.journal.answer(request).unwrap_or_else(no_such_path);
            },
        };
        match done {
            Ok(()) => FakeResponse::json(200, &json!({})),
            Err(what) => wrong(what),
        }
    }
}

impl Fake for Hetzner {
    async fn handle(&self, request: Request) -> CallEnd {
        if request.path.starts_with("/fake/") {
            return CallEnd::Respond(self.handle_test_request(&request));
        }
        // The limit comes before all checks, so invalid requests count too.
        let (outcome, limit_status) = match self.count_request() {
            Ok(status) => (self.handle_call(request).await, status),
            Err(status) => {
                let message = "limit of requests per hour reached";
                let refused = ApiError::new(429, "rate_limit_exceeded", message);
                (CallEnd::Respond(error_response(refused)), status)
            },
        };
        match outcome {
            CallEnd::Respond(answer) => CallEnd::Respond(self.with_headers(answer, limit_status)),
            CallEnd::Drop => CallEnd::Drop,
        }
    }
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(http::header::AUTHORIZATION)?.to_str().ok()?;
    value
        .strip_prefix("Bearer ")
        .filter(|token| !token.is_empty())
}

/// Builds the response for an error of the API.
fn error_response(error: ApiError) -> FakeResponse {
    let response = FakeResponse::json(error.status, &error.body());
    match error.retry_after {
        Some(after) => response.with("retry-after", after),
        None => response,
    }
}

/// Returns the kind of a call, by which a script selects its faults.
fn op(call: &Call<'_>) -> Op {
    match call.method.id.as_str() {
        "create_server" => Op::Create,
        "delete_server" => Op::Delete,
        "list_servers" | "list_server_types" => Op::List,
        "get_action" | "list_actions_for_server" => Op::Operation,
        _ => Op::Get,
    }
}

fn parameter<'a>(call: &'a Call<'_>, name: &str) -> Option<&'a str> {
    call.parameters.get(name).map(String::as_str)
}

/// Returns the ID in the path. Without one it returns 0, which no server or action has.
fn id(call: &Call<'_>) -> u64 {
    let id = parameter(call, "id").and_then(|id| id.parse().ok());
    id.unwrap_or_default()
}

/// Returns the page that the call asks for, with at most `max_size` items.
fn page(call: &Call<'_>, max_size: u32) -> Result<Page, ApiError> {
    let number = |name: &str| parameter(call, name).and_then(|text| text.parse::<usize>().ok());
    let size = number("per_page").unwrap_or(PER_PAGE);
    if size > MAX_PER_PAGE {
        return Err(ApiError::invalid("per_page", "must not be more than 50"));
    }
    let max_size = usize::try_from(max_size).unwrap_or(MAX_PER_PAGE);
    Ok(Page {
        number: number("page").unwrap_or(1),
        size: size.min(max_size),
    })
}

#[cfg(test)]
mod tests;
