//! A fake DigitalOcean, with the operations that the provider `digitalocean` uses.
//!
//! | request | effect |
//! |---|---|
//! | `/v2/…` | the API |
//! | `PUT /fake/script` | a [`Script`]: changes settings and faults |
//! | `PUT /fake/team` | JSON object: replaces the tokens, firewalls and limits (see `team.rs`) |
//! | `POST /fake/switch-off?droplet=ID` | switches a droplet off |
//! | `GET /fake/created` | all droplets with their requests, including deleted ones |
//! | `GET /fake/tags` | the names of the tags that exist |
//! | `GET /fake/calls` | number of calls of each operation, and of `rate_limited` ones |
//! | `GET /fake/violations` | requests and responses that violate the description |
//!
//! A *violation* is a request or a response that does not match the extract of the public API
//! description in `data/`. A *droplet* is a machine, and an *action* is the background task that
//! creates it.
//!
//! A request to the API passes the rate limit, then the checks of its token and its form, and then
//! any *fault* that the script has planned for it. Only then is it carried out.

mod answers;
mod catalog;
mod limit;
mod state;
mod team;

use std::sync::Arc;

use http::Method as Verb;
use parking_lot::Mutex;
use runtime_kit::Clock;
use serde_json::{Value, json};

use self::answers::ApiError;
use self::state::State;
use crate::discovery::{Api, Call, RouteError};
use crate::faults::{self, Fault, Op, OperationError, Script};
use crate::journal::Journal;
use crate::now::Now;
use crate::proxies::Proxies;
use crate::serve::{CallEnd, Fake, FakeResponse, Request};

/// A successful response.
struct Success {
    status: u16,
    body: Value,
}

const NO_CONTENT: Success = Success {
    status: 204,
    body: Value::Null,
};

#[derive(Debug)]
pub struct DigitalOcean {
    api: Api,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    journal: Journal,
    proxies: Option<Proxies>,
}

impl DigitalOcean {
    pub fn new(
        script: Script,
        proxies: Option<Proxies>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, serde_json::Error> {
        Ok(Self {
            api: Api::read(include_str!("../../data/digitalocean-v2.json"))?,
            clock,
            state: Mutex::new(State::new(script)),
            journal: Journal::default(),
            proxies,
        })
    }

    fn now(&self) -> Now {
        Now::of(&*self.clock)
    }

    /// Checks the token and its scopes, and then path, parameters and body.
    fn check(&self, request: &Request) -> Result<Call<'_>, ApiError> {
        self.state.lock().team.authorize(request)?;
        let verb = request.verb.as_str();
        let checked = match self.api.route(verb, &request.path, &request.query) {
            Ok(call) => {
                let checked_body = self.api.check_request(call.method, request.body.as_ref());
                checked_body.map(|()| call).map_err(ApiError::unprocessable)
            },
            Err(RouteError::NoSuchMethod) => Err(ApiError::not_found()),
            Err(RouteError::Wrong(what)) => Err(ApiError::new(400, "bad_request", what)),
        };
        // The operator finds out what its token may do by sending these invalid requests on
        // purpose, so they are not recorded as violations.
        let is_scope_check = request.text == "{}" || request.path == "/v2/droplets/0";
        if !is_scope_check && let Err(error) = &checked {
            let text = format!("request {verb} {}: {}", request.path, error.message);
            self.journal.record_violation(text);
        }
        checked
    }

    /// Uses up the fault that the script has for this call, if any. A fault may apply to one region,
    /// which is that of the droplet in the path, or else the one in the body.
    fn take_fault(&self, call: &Call<'_>, body: &Value) -> Option<Fault> {
        let op = match call.method.id.as_str() {
            "droplets_create" => Op::Create,
            "droplets_get" => Op::Get,
            "droplets_destroy" => Op::Delete,
            "droplets_list" => Op::List,
            "actions_get" => Op::Operation,
            _ => return None,
        };
        let mut state = self.state.lock();
        let droplet = state.droplet(numeric_parameter(call, "droplet_id"));
        let region = match droplet {
            Some(droplet) => droplet.region().to_owned(),
            None => text(body, "region").to_owned(),
        };
        state.setup.take_fault(op, &region)
    }

    /// Does what the call asks for. With `action_fails`, a create is accepted, but its action fails later.
    async fn carry_out(
        &self,
        call: &Call<'_>,
        body: &Value,
        action_fails: bool,
    ) -> Result<Success, ApiError> {
        let now = self.now();
        self.state.lock().update(now);
        match call.method.id.as_str() {
            "droplets_create" => self.create(body, action_fails, now).await,
            "droplets_destroy" => {
                self.delete(numeric_parameter(call, "droplet_id"), now)
                    .await
            },
            "tags_create" => {
                let name = text(body, "name");
                catalog::check_tag(name)?;
                self.state.lock().tags.insert(name.to_owned());
                Ok(Success {
                    status: 201,
                    body: json!({"tag": {"name": name}}),
                })
            },
            "tags_delete" => {
                self.state.lock().delete_tag(parameter(call, "tag_id"))?;
                Ok(NO_CONTENT)
            },
            _ => self.read(call, now).map(|found| Success {
                status: 200,
                body: found,
            }),
        }
    }

    /// Creates a droplet. If the fake runs real proxies, it also starts one, and gives the droplet
    /// its address. The state is locked anew for each step, because that start has to be awaited.
    async fn create(
        &self,
        body: &Value,
        action_fails: bool,
        now: Now,
    ) -> Result<Success, ApiError> {
        catalog::check_create(body, &self.state.lock().setup)?;
        let droplet = self.state.lock().create(body.clone(), action_fails, now)?;
        if !action_fails && let Some(proxies) = &self.proxies {
            let name = format!("droplet-{}", droplet.id);
            let delay = self.state.lock().setup.settings.take_time_to_listen();
            let user_data = text(body, "user_data");
            let started =
                proxies.start(droplet.region(), &name, droplet.labels(), user_data, delay);
            let broken = |what| ApiError::new(500, "server_error", what);
            let address = started.await.map_err(broken)?;
            self.state.lock().set_address(droplet.id, address);
        }
        let action = droplet.action();
        let href = format!("https://api.digitalocean.com/v2/actions/{action}");
        let links = json!({"actions": [{"id": action, "rel": "create", "href": href}]});
        let tags = self.state.lock().tags_of(&droplet, now);
        let shown = answers::droplet(&droplet, "new", &tags);
        Ok(Success {
            status: 202,
            body: json!({"droplet": shown, "links": links}),
        })
    }

    async fn delete(&self, id: u64, now: Now) -> Result<Success, ApiError> {
        let deleted = self.state.lock().delete(id, now)?;
        if let (Some(proxies), Some(droplet)) = (&self.proxies, deleted) {
            let name = format!("droplet-{id}");
            proxies.stop(droplet.region(), &name).await;
        }
        Ok(NO_CONTENT)
    }

    /// Answers the calls that change nothing.
    fn read(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let show = |droplet| {
            let tags = state.tags_of(droplet, now);
            answers::droplet(droplet, state.status(droplet, now), &tags)
        };
        let page = |key, items| answers::page(call, state.setup.settings.page_size, key, items);
        let found = match call.method.id.as_str() {
            "droplets_get" => {
                let id = numeric_parameter(call, "droplet_id");
                let found = state.visible(now).find(|droplet| droplet.id == id);
                found.map(|droplet| json!({"droplet": show(droplet)}))
            },
            "droplets_list" => {
                let name = parameter(call, "name");
                let tag = parameter(call, "tag_name");
                if !name.is_empty() && !tag.is_empty() {
                    return Err(ApiError::unprocessable("name excludes tag_name"));
                }
                let found = state.visible(now).filter(|droplet| {
                    let fits_name = name.is_empty() || name.eq_ignore_ascii_case(droplet.name());
                    fits_name && (tag.is_empty() || state.has_tag(droplet, tag, now))
                });
                Some(page("droplets", found.map(show).collect()))
            },
            "actions_get" => {
                let found = state.action(numeric_parameter(call, "action_id"), now);
                found.map(|action| json!({"action": action}))
            },
            "tags_list" => {
                let tags = state.tags.iter().map(|tag| {
                    let count = state
                        .visible(now)
                        .filter(|droplet| state.has_tag(droplet, tag, now))
                        .count();
                    let resources = json!({"count": count, "droplets": {"count": count}});
                    json!({"name": tag, "resources": resources})
                });
                Some(page("tags", tags.collect()))
            },
            "firewalls_list" => Some(page("firewalls", state.team.firewalls.clone())),
            "sizes_list" => {
                let sizes = catalog::sizes(|slug, region| state.setup.is_sold_out(slug, region));
                Some(page("sizes", sizes))
            },
            "images_get" => {
                catalog::image(parameter(call, "image_id")).map(|image| json!({"image": image}))
            },
            // The only other method reads an SSH key.
            _ => catalog::ssh_key(parameter(call, "ssh_key_identifier"))
                .map(|key| json!({"ssh_key": key})),
        };
        found.ok_or_else(ApiError::not_found)
    }

    async fn handle_call(&self, request: &Request) -> CallEnd {
        let call = match self.check(request) {
            Ok(call) => call,
            Err(refused) => return CallEnd::Respond(refused.into_answer()),
        };
        self.journal.record_call(&call.method.id);
        let body = request.body.clone().unwrap_or_default();
        let fault = self.take_fault(&call, &body);
        let carry_out = async |failure: Option<OperationError>| {
            let result = self.carry_out(&call, &body, failure.is_some()).await;
            self.answer(&call, result)
        };
        let refuse = |injected| ApiError::from(injected).into_answer();
        faults::run_with_fault(fault, &*self.clock, carry_out, refuse).await
    }

    /// Builds the response to a call, and records a violation if its body does not match the description.
    fn answer(&self, call: &Call<'_>, result: Result<Success, ApiError>) -> FakeResponse {
        let Success { status, body } = match result {
            Ok(success) => success,
            Err(refused) => return refused.into_answer(),
        };
        if status != 204
            && let Err(what) = self.api.check_response(call.method, &body)
        {
            self.journal.record_violation(format!("response: {what}"));
        }
        FakeResponse::json(status, &body)
    }

    /// Answers the requests below `/fake/`, with which a test sets up or inspects the fake.
    fn handle_test_request(&self, request: &Request) -> FakeResponse {
        let mut state = self.state.lock();
        let done = match (&request.verb, request.path.as_str()) {
            (&Verb::PUT, "/fake/script") => Script::read(&request.text)
                .map(|script| state.setup.apply(script))
                .map_err(|error| error.to_string()),
            (&Verb::PUT, "/fake/team") => serde_json::from_str(&request.text)
                .map(|team| state.team = team)
                .map_err(|error| error.to_string()),
            (&Verb::POST, "/fake/switch-off") => {
                let id = request.query.first().and_then(|(_, id)| id.parse().ok());
                let done = id.and_then(|id| state.switch_off(id));
                done.ok_or_else(|| "there is no such droplet".to_owned())
            },
            (&Verb::GET, "/fake/created") => return FakeResponse::json(200, &state.created()),
            (&Verb::GET, "/fake/tags") => return FakeResponse::json(200, &json!(state.tags)),
            (_, _) => {
                let no_such_path = || FakeResponse::json(404, &json!({"error": "no such path"}));
                return self.journal.answer(request).unwrap_or_else(no_such_path);
            },
        };
        match done {
            Ok(()) => FakeResponse::json(200, &json!({})),
            Err(what) => FakeResponse::json(400, &json!({"error": what})),
        }
    }
}

impl Fake for DigitalOcean {
    async fn handle(&self, request: Request) -> CallEnd {
        if request.path.starts_with("/fake/") {
            return CallEnd::Respond(self.handle_test_request(&request));
        }
        let usage = self.state.lock().count_request(self.now());
        let outcome = if usage.is_refused {
            self.journal.record_call("rate_limited");
            let refused = ApiError::new(429, "too_many_requests", "API rate limit exceeded.");
            CallEnd::Respond(refused.into_answer())
        } else {
            self.handle_call(&request).await
        };
        match outcome {
            CallEnd::Respond(answer) => CallEnd::Respond(usage.add_headers(answer)),
            CallEnd::Drop => CallEnd::Drop,
        }
    }
}

/// Returns a parameter of the call, or an empty text if it has none.
fn parameter<'a>(call: &'a Call<'_>, name: &str) -> &'a str {
    call.parameters.get(name).map_or("", String::as_str)
}

/// Returns a numeric parameter of the call, or 0 if it has none.
fn numeric_parameter(call: &Call<'_>, name: &str) -> u64 {
    parameter(call, name).parse().unwrap_or_default()
}

/// Returns the text in a field, which is empty if there is no such field.
fn text<'a>(body: &'a Value, field: &str) -> &'a str {
    body.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the list in a field, which is empty if there is no such field.
fn items<'a>(body: &'a Value, field: &str) -> &'a [Value] {
    let items = body.get(field).and_then(Value::as_array);
    items.map_or(&[], Vec::as_slice)
}
