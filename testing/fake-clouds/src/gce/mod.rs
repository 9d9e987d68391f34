//! A fake Compute Engine, with the methods that the provider `gcp` uses: instances and zone operations.
//!
//! | request | effect |
//! |---|---|
//! | `/compute/v1/…` | the API |
//! | `PUT /fake/script` | a [`Script`]: changes settings and faults |
//! | `PUT /fake/keys` | JSON list: accepts only tokens that one of these keys has signed |
//! | `POST /fake/token` | an OAuth token endpoint, for `token_uri` in a credentials file |
//! | `PUT /fake/token-status` | number: the HTTP status of the token endpoint |
//! | `POST /fake/preempt?project=P&zone=Z&instance=I` | stops a spot instance |
//! | `PUT /fake/console?project=P&zone=Z&instance=I` | text: sets the console of an instance |
//! | `GET /fake/created` | all instances, including deleted ones |
//! | `GET /fake/calls` | number of calls of each method |
//! | `GET /fake/violations` | requests and responses that violate the discovery document |
//!
//! A *violation* is a request or a response that does not match the extract of the public API
//! description in `data/`. An *insert* is a create, and an *operation* is the record from which a
//! client reads the progress of an insert or a delete.

mod answers;
mod checks;
mod disks;
mod filter;
mod images;
mod state;
mod test_requests;
mod tokens;

use std::sync::Arc;

use parking_lot::Mutex;
use runtime_kit::Clock;
use serde_json::Value;

use self::answers::ApiError;
use self::filter::Filter;
use self::state::{FullName, Operation, State};
use crate::discovery::{Api, Call, RouteError};
use crate::faults::{self, Op, OperationError, Script};
use crate::journal::Journal;
use crate::now::Now;
use crate::proxies::Proxies;
use crate::serve::{CallEnd, Fake, FakeResponse, Request};

/// Upper limit of the page size.
const MAX_RESULTS: u32 = 500;

#[derive(Debug)]
pub struct Gce {
    api: Api,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    journal: Journal,
    proxies: Option<Proxies>,
}

impl Gce {
    pub fn new(
        script: Script,
        proxies: Option<Proxies>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, serde_json::Error> {
        Ok(Self {
            api: Api::read(include_str!("../../data/compute-v1.json"))?,
            clock,
            state: Mutex::new(State::new(script)),
            journal: Journal::default(),
            proxies,
        })
    }

    fn now(&self) -> Now {
        Now::of(&*self.clock)
    }

    /// Checks path, parameters, authentication and body, in this order.
    fn check(&self, request: &Request) -> Result<Call<'_>, ApiError> {
        let record_violation = |what: &str| {
            let text = format!("request {} {}: {what}", request.verb, request.path);
            self.journal.record_violation(text);
        };
        let record_and_refuse = |what: String| {
            record_violation(&what);
            ApiError::invalid(what)
        };
        let query = &request.query;
        let call = match self.api.route(request.verb.as_str(), &request.path, query) {
            Ok(call) => call,
            Err(RouteError::NoSuchMethod) => {
                record_violation("no such method");
                return Err(ApiError::new(404, "notFound", "Not Found".into()));
            },
            Err(RouteError::Wrong(what)) => return Err(record_and_refuse(what)),
        };
        if !self.is_authentic(&request.headers) {
            let message = "Request had invalid authentication credentials.";
            return Err(ApiError::new(401, "authError", message.into()));
        }
        let body = request.body.as_ref();
        self.api
            .check_request(call.method, body)
            .map_err(record_and_refuse)?;
        Ok(call)
    }

    /// Does what the call asks for. With a `failure`, an insert is accepted, but its operation fails.
    async fn carry_out(
        &self,
        call: &Call<'_>,
        body: Option<Value>,
        failure: Option<OperationError>,
    ) -> Result<Value, ApiError> {
        let now = self.now();
        // This comes first, so that an insert can take the address of an instance that has stopped.
        self.state.lock().update(now);
        match op(call) {
            Op::Create => {
                let body = body.unwrap_or_default();
                let failure = failure.or_else(|| self.sold_out_failure(call, &body));
                self.insert(call, body, failure, now).await
            },
            Op::Delete => self.delete(call, now).await,
            Op::Get => self.get(call, now),
            Op::List => self.list(call, now),
            Op::Operation => self.operation(call, now),
            Op::Console => self.console(call, now),
        }
    }

    /// Returns the failure for an insert of a sold-out type. Compute Engine accepts such an insert, and lets
    /// its operation fail.
    fn sold_out_failure(&self, call: &Call<'_>, body: &Value) -> Option<OperationError> {
        let machine_type = body["machineType"].as_str()?.rsplit('/').next()?;
        let is_sold_out = self
            .state
            .lock()
            .setup
            .is_sold_out(machine_type, parameter(call, "zone"));
        is_sold_out.then(|| OperationError {
            code: "ZONE_RESOURCE_POOL_EXHAUSTED".into(),
            message: "The zone does not have enough resources available to fulfil the request."
                .into(),
            status: 503,
        })
    }

    async fn insert(
        &self,
        call: &Call<'_>,
        body: Value,
        failure: Option<OperationError>,
        now: Now,
    ) -> Result<Value, ApiError> {
        let project = parameter(call, "project");
        let zone = parameter(call, "zone");
        let request_id = call.parameters.get("requestId").cloned();
        if let Some(id) = &request_id {
            check_request_id(id)?;
        }
        checks::check(zone, &body).map_err(ApiError::invalid)?;
        images::check_exists(&body)?;
        disks::check_fits_machine(&body)?;
        let name = body
            .get("name")
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned();
        // The block ends the lock before the proxy is awaited.
        let operation = {
            let mut state = self.state.lock();
            // A repeated request is looked for first, or it would be refused for the name of its
            // own instance.
            let earlier = request_id
                .as_deref()
                .and_then(|id| state.operation_of_request(project, id));
            if let Some(earlier) = earlier {
                let done = earlier.ends <= now.elapsed;
                return Ok(answers::operation(earlier, done));
            }
            if state.find_existing(project, zone, &name, now).is_some() {
                let resource = format!("projects/{project}/zones/{zone}/instances/{name}");
                let message = format!("The resource '{resource}' already exists");
                return Err(ApiError::new(409, "alreadyExists", message));
            }
            let full_name = FullName {
                project,
                zone,
                name: &name,
            };
            state.insert(full_name, body.clone(), request_id, failure, now)
        };
        if operation.failure.is_none() {
            self.start_proxy(&operation, &body).await?;
        }
        let done = false;
        Ok(answers::operation(&operation, done))
    }

    /// Starts a real proxy for the instance of an insert, if the fake runs proxies. The instance gets
    /// its address.
    async fn start_proxy(&self, insert: &Operation, body: &Value) -> Result<(), ApiError> {
        let Some(proxies) = &self.proxies else {
            return Ok(());
        };
        let labels = serde_json::from_value(body["labels"].clone()).unwrap_or_default();
        let user_data = images::user_data(body).unwrap_or_default();
        let delay = self.state.lock().setup.settings.take_time_to_listen();
        let address = proxies
            .start(&insert.zone, &insert.target_name, labels, user_data, delay)
            .await
            .map_err(|what| ApiError::new(503, "backendError", what))?;
        self.state.lock().set_address(insert.target, address);
        if images::ignores_user_data(body) {
            // Nothing would install a proxy. The instance keeps its loopback address, where nothing listens.
            proxies.stop(&insert.zone, &insert.target_name).await;
        }
        Ok(())
    }

    async fn delete(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let operation = {
            let mut state = self.state.lock();
            let instance = find_instance(&state, call, now)?;
            let id = instance.id;
            state.delete(id, now).ok_or_else(|| not_found(call))?
        };
        let zone = parameter(call, "zone");
        if let Some(proxies) = &self.proxies {
            proxies.stop(zone, &operation.target_name).await;
        }
        let done = false;
        Ok(answers::operation(&operation, done))
    }

    fn get(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let project = parameter(call, "project");
        let zone = parameter(call, "zone");
        let shown = state.shown(project, zone, parameter(call, "instance"), now);
        let (instance, status) = shown.ok_or_else(|| not_found(call))?;
        Ok(answers::instance(instance, status))
    }

    /// Returns one page of the instances that match the filter, in the order of their IDs. The token
    /// of the next page has the last ID on this one.
    fn list(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let requested = |name| call.parameters.get(name).map(String::as_str);
        let text = requested("filter").unwrap_or_default();
        let filter = Filter::read(text).ok_or_else(|| {
            ApiError::invalid(format!("Invalid value for field 'filter': '{text}'."))
        })?;
        // The client library always sends the parameter. If it is empty, return the first page.
        let after = match requested("pageToken").filter(|token| !token.is_empty()) {
            None => 0,
            Some(token) => token
                .strip_prefix("after-")
                .and_then(|id| id.parse().ok())
                .ok_or_else(|| ApiError::invalid("Invalid value for field 'pageToken'".into()))?,
        };
        let project = parameter(call, "project");
        let zone = parameter(call, "zone");
        let state = self.state.lock();
        let wanted = requested("maxResults").and_then(|n| n.parse().ok());
        let size = wanted
            .unwrap_or(MAX_RESULTS)
            .min(MAX_RESULTS)
            .min(state.setup.settings.page_size);
        let mut items = Vec::new();
        let mut last_id = after;
        let mut next_page_after = None;
        for (instance, status) in state.shown_in_zone(project, zone, after, now) {
            let shown = answers::instance(instance, status);
            if !filter.matches(&shown) {
                continue;
            }
            if items.len() >= usize::try_from(size).unwrap_or(usize::MAX) {
                // This instance matches but does not fit, so there is another page.
                next_page_after = Some(last_id);
                break;
            }
            last_id = instance.id;
            items.push(shown);
        }
        Ok(answers::list(project, zone, items, next_page_after))
    }

    fn operation(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let project = parameter(call, "project");
        let zone = parameter(call, "zone");
        let key = parameter(call, "operation");
        let state = self.state.lock();
        let operation = state
            .operation(project, zone, key)
            .ok_or_else(|| ApiError::not_found(project, zone, "operations", key))?;
        Ok(answers::operation(operation, operation.ends <= now.elapsed))
    }

    fn console(&self, call: &Call<'_>, now: Now) -> Result<Value, ApiError> {
        let state = self.state.lock();
        let instance = find_instance(&state, call, now)?;
        let requested = call.parameters.get("start");
        let start = requested.and_then(|start| start.parse().ok());
        Ok(answers::console(instance, start.unwrap_or_default()))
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
        FakeResponse::json(200, &body)
    }
}

impl Fake for Gce {
    async fn handle(&self, request: Request) -> CallEnd {
        if request.path.starts_with("/fake/") {
            return CallEnd::Respond(self.handle_test_request(&request));
        }
        let call = match self.check(&request) {
            Ok(call) => call,
            Err(refused) => return CallEnd::Respond(error_response(refused)),
        };
        self.journal.record_call(&call.method.id);
        let op = op(&call);
        let zone = parameter(&call, "zone").to_owned();
        let fault = self.state.lock().setup.take_fault(op, &zone);
        let carry_out = async |failure| {
            let result = self.carry_out(&call, request.body, failure).await;
            self.answer(&call, result)
        };
        let refuse = |refusal| error_response(ApiError::from(refusal));
        faults::run_with_fault(fault, &*self.clock, carry_out, refuse).await
    }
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
        "compute.instances.insert" => Op::Create,
        "compute.instances.delete" => Op::Delete,
        "compute.instances.list" => Op::List,
        "compute.zoneOperations.get" => Op::Operation,
        "compute.instances.getSerialPortOutput" => Op::Console,
        _ => Op::Get,
    }
}

/// Returns a parameter of the path or the query, which is empty if it is missing.
fn parameter<'a>(call: &'a Call<'_>, name: &str) -> &'a str {
    call.parameters
        .get(name)
        .map(String::as_str)
        .unwrap_or_default()
}

fn not_found(call: &Call<'_>) -> ApiError {
    let project = parameter(call, "project");
    let zone = parameter(call, "zone");
    ApiError::not_found(project, zone, "instances", parameter(call, "instance"))
}

fn find_instance<'a>(
    state: &'a State,
    call: &Call<'_>,
    now: Now,
) -> Result<&'a state::Instance, ApiError> {
    let project = parameter(call, "project");
    let zone = parameter(call, "zone");
    let instance = state.find_existing(project, zone, parameter(call, "instance"), now);
    instance.ok_or_else(|| not_found(call))
}

/// Checks that a request ID is a UUID, and not the one that has only zeros.
fn check_request_id(id: &str) -> Result<(), ApiError> {
    let is_nil = id.bytes().all(|b| b == b'0' || b == b'-');
    if is_uuid(id) && !is_nil {
        return Ok(());
    }
    let message = format!("Invalid value for field 'requestId': '{id}'.");
    Err(ApiError::invalid(message))
}

fn is_uuid(text: &str) -> bool {
    let groups: Vec<_> = text.split('-').collect();
    let hex = |group: &&str| group.bytes().all(|b| b.is_ascii_hexdigit());
    groups.iter().map(|group| group.len()).eq([8, 4, 4, 4, 12]) && groups.iter().all(hex)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::Method as Verb;
    use runtime_kit::SteppedClock;
    use serde_json::json;

    use super::*;

    const INSTANCES: &str = "/compute/v1/projects/p/zones/z-1/instances";
    const ID: &str = "9d5c3ab2-0000-8000-8000-000000000001";

    fn instance(action: &str) -> Value {
        json!({
            "name": "a",
            "machineType": "zones/z-1/machineTypes/e2-micro",
            "disks": [{"boot": true, "initializeParams": {
                "sourceImage": "projects/debian-cloud/global/images/family/debian-12",
            }}],
            "networkInterfaces": [{"accessConfigs": [{"type": "ONE_TO_ONE_NAT"}]}],
            "scheduling": {"provisioningModel": "SPOT", "instanceTerminationAction": action},
        })
    }

    fn gce(clock: &SteppedClock) -> Gce {
        Gce::new(Script::default(), None, Arc::new(clock.clone())).unwrap()
    }

    async fn call(gce: &Gce, request: Request) -> (u16, Value) {
        match gce.handle(request).await {
            CallEnd::Respond(answer) => answer.into_parts(),
            CallEnd::Drop => panic!("dropped"),
        }
    }

    async fn get(gce: &Gce, path: &str) -> (u16, Value) {
        call(gce, Request::new(Verb::GET, path, &[], None)).await
    }

    #[tokio::test]
    async fn requests_that_violate_the_document_are_refused_and_recorded() {
        let gce = gce(&SteppedClock::default());
        let mut body = instance("STOP");
        body["colour"] = json!("red");
        for request in [
            Request::new(Verb::POST, INSTANCES, &[], Some(body)),
            Request::new(Verb::GET, INSTANCES, &[("labels", "x")], None),
            Request::new(Verb::GET, "/compute/v1/projects/p/zones", &[], None),
        ] {
            let (status, _) = call(&gce, request).await;
            assert!(matches!(status, 400 | 404), "{status}");
        }
        let (_, violations) = get(&gce, "/fake/violations").await;
        assert_eq!(violations.as_array().unwrap().len(), 3, "{violations}");
    }

    #[tokio::test]
    async fn requests_without_a_token_are_refused() {
        let gce = gce(&SteppedClock::default());
        let mut anonymous = Request::new(Verb::GET, INSTANCES, &[], None);
        anonymous.headers.clear();
        let (status, body) = call(&gce, anonymous).await;
        assert_eq!(
            (status, &body["error"]["status"]),
            (401, &json!("UNAUTHENTICATED"))
        );
    }

    #[tokio::test]
    async fn a_repeated_request_id_is_answered_with_the_first_operation() {
        let clock = SteppedClock::default();
        let gce = gce(&clock);
        let query = [("requestId", ID)];
        let insert = || Request::new(Verb::POST, INSTANCES, &query, Some(instance("STOP")));
        let (_, first) = call(&gce, insert()).await;
        assert_eq!(first["status"], "RUNNING");
        clock.advance(Duration::from_secs(1));
        let (status, second) = call(&gce, insert()).await;
        assert_eq!((status, &second["status"]), (200, &json!("DONE")));
        assert_eq!(second["name"], first["name"]);
        let another = Request::new(Verb::POST, INSTANCES, &[], Some(instance("STOP")));
        let (status, refused) = call(&gce, another).await;
        let reason = &refused["error"]["errors"][0]["reason"];
        assert_eq!((status, reason), (409, &json!("alreadyExists")));
    }

    #[tokio::test]
    async fn a_preempted_spot_instance_is_stopped_or_deleted() {
        for (action, wanted) in [
            ("STOP", (200, json!("TERMINATED"))),
            ("DELETE", (404, json!(null))),
        ] {
            let clock = SteppedClock::default();
            let gce = gce(&clock);
            let insert = Request::new(Verb::POST, INSTANCES, &[], Some(instance(action)));
            assert_eq!(call(&gce, insert).await.0, 200);
            clock.advance(Duration::from_secs(1));
            let path = format!("{INSTANCES}/a");
            let (_, running) = get(&gce, &path).await;
            assert_eq!(running["status"], "RUNNING");
            let query = [("project", "p"), ("zone", "z-1"), ("instance", "a")];
            let preempt = Request::new(Verb::POST, "/fake/preempt", &query, None);
            assert_eq!(call(&gce, preempt).await.0, 200);
            let (_, stopping) = get(&gce, &path).await;
            assert_eq!(stopping["status"], "STOPPING");
            clock.advance(Duration::from_secs(1));
            let (status, body) = get(&gce, &path).await;
            assert_eq!((status, body["status"].clone()), wanted, "{action}");
            assert_eq!(get(&gce, "/fake/violations").await.1, json!([]));
        }
    }
}
