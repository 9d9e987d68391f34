//! A fake EC2 for all regions, with the actions that the provider `ec2` uses. It also stands in for
//! the two services that exchange a pod's token for temporary credentials: STS, and the Pod
//! Identity agent of EKS.
//!
//! It checks requests and responses against the *model*, AWS's description of the API. It checks
//! who has signed a request, but not the signature. The tests with moto, another imitation of AWS,
//! do that.
//!
//! | request | effect |
//! |---|---|
//! | `POST /` | the API, and STS |
//! | `GET /v1/credentials` | the Pod Identity agent |
//! | `PUT /fake/script` | a [`Script`]: changes settings and faults |
//! | `PUT /fake/denied` | JSON array: the actions that the policy does not allow |
//! | `POST /fake/interrupt?instance=ID` | takes a spot instance back |
//! | `POST /fake/stop?instance=ID` | stops an instance |
//! | `POST /fake/forget?instance=ID` | forgets a terminated instance, as EC2 does after an hour |
//! | `GET /fake/created` | all instances with their requests, including terminated ones |
//! | `GET /fake/calls` | number of calls of each action, without dry runs |
//! | `GET /fake/violations` | requests and responses that violate the model |

mod catalog;
mod credentials;
mod filters;
mod state;
mod wire;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method as Verb;
use parking_lot::Mutex;
use runtime_kit::Clock;
use serde_json::{Value, json};

use self::catalog::select;
pub use self::catalog::{CLOSED_GROUP, FOREIGN_GROUP, GROUP, OPEN_GROUP, subnet};
use self::filters::filter;
use self::state::{Instance, Launched, State};
use self::wire::{items, text};
use crate::faults::{self, InjectedError, Op, OperationError, Script};
use crate::journal::Journal;
use crate::now::Now;
use crate::proxies::Proxies;
use crate::serve::{CallEnd, Fake, FakeResponse, Request};

const MODEL: &str = include_str!("../../data/ec2.json");
/// The only permanent access key of the account.
pub const ACCESS_KEY: &str = "fake-key";
const NO_INSTANCE: &str = "InvalidInstanceID.NotFound";

#[derive(Debug)]
pub struct Ec2 {
    model: Value,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    journal: Journal,
    proxies: Option<Proxies>,
}

/// A request to the API that is authenticated, and matches the model.
struct Call {
    action: String,
    region: String,
    parameters: Value,
}

#[derive(Debug)]
struct ApiError {
    status: u16,
    code: String,
    message: String,
}

impl ApiError {
    fn new(status: u16, code: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            code: code.into(),
            message: message.into(),
        }
    }

    fn invalid(message: impl Into<String>) -> Self {
        Self::new(400, "InvalidParameterValue", message)
    }

    fn unauthorized() -> Self {
        Self::new(
            403,
            "UnauthorizedOperation",
            "You are not authorized to perform this operation.",
        )
    }

    fn answer(&self) -> FakeResponse {
        let error = json!({"Error": {"Code": self.code, "Message": self.message}});
        xml(
            self.status,
            "Response",
            "",
            &json!({"Errors": error, "RequestID": "fake"}),
        )
    }
}

/// Builds a response whose root element has this name and content. `attributes` is empty, or starts
/// with a space.
fn xml(status: u16, root: &str, attributes: &str, content: &Value) -> FakeResponse {
    let content = wire::to_xml(content);
    let head = r#"<?xml version="1.0" encoding="UTF-8"?>"#;
    FakeResponse::xml(
        status,
        format!("{head}\n<{root}{attributes}>{content}</{root}>"),
    )
}

impl Ec2 {
    pub fn new(
        script: Script,
        proxies: Option<Proxies>,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, serde_json::Error> {
        Ok(Self {
            model: serde_json::from_str(MODEL)?,
            clock,
            state: Mutex::new(State::new(script)),
            journal: Journal::default(),
            proxies,
        })
    }

    /// From now on, issues credentials only for this token of a pod, and lets them expire after `seconds`.
    pub fn trust_token(&self, token: &str, seconds: u64) {
        self.state.lock().trusted = Some((token.into(), seconds));
    }

    /// How often temporary credentials were issued.
    pub fn count_sessions(&self) -> usize {
        self.state.lock().sessions.len()
    }

    fn now(&self) -> Now {
        Now::of(&*self.clock)
    }

    /// Authenticates a request, checks it against the model and the denied actions, and returns its
    /// call.
    fn parse(&self, request: &Request) -> Result<Call, ApiError> {
        let refused = || ApiError::new(401, "AuthFailure", "The access credentials are not valid");
        let region = self.authenticate(request).ok_or_else(refused)?;
        let violated = |what: String| {
            self.journal.record_violation(format!("request: {what}"));
            ApiError::new(400, "UnknownParameter", what)
        };
        let mut parameters = wire::parse_form(&request.text).map_err(violated)?;
        let action = take_parameter(&mut parameters, "Action");
        let version = take_parameter(&mut parameters, "Version");
        if version != "2016-11-15" || request.verb != Verb::POST {
            return Err(violated("it is no POST for the version 2016-11-15".into()));
        }
        wire::check(&self.model[&action], &parameters, &action).map_err(violated)?;
        if self.state.lock().denied.contains(&action) {
            return Err(ApiError::unauthorized());
        }
        Ok(Call {
            action,
            region,
            parameters,
        })
    }

    /// Does what the call asks for. With a `failure`, a launch is accepted, but its instance never
    /// runs.
    async fn carry_out(
        &self,
        call: &Call,
        failure: Option<OperationError>,
    ) -> Result<Value, ApiError> {
        let region = &call.region;
        let request = &call.parameters;
        let listed = |name: &str| items(&request[name]);
        Ok(match call.action.as_str() {
            "RunInstances" => self.launch(call, failure).await?,
            "DescribeInstances" => self.describe(call)?,
            "TerminateInstances" => self.terminate(region, &request["InstanceId"][0]).await?,
            "GetConsoleOutput" => {
                let id = &request["InstanceId"];
                self.find_own(region, id)?;
                json!({"instanceId": id, "output": STANDARD.encode("Cloud-init finished\n")})
            },
            "DescribeImages" => {
                let mut images = select(
                    catalog::images(),
                    "imageId",
                    listed("ImageId"),
                    "InvalidAMIID.NotFound",
                )?;
                let owners = listed("Owner");
                images.retain(|image| owners.is_empty() || owners.contains(&image["imageOwnerId"]));
                json!({"imagesSet": filter(images, request)?})
            },
            "DescribeInstanceTypes" => {
                let all = catalog::instance_types();
                let wanted = listed("InstanceType");
                json!({"instanceTypeSet": select(all, "instanceType", wanted, "InvalidInstanceType")?})
            },
            "DescribeSubnets" => {
                let all = catalog::subnets(region);
                let wanted = listed("SubnetId");
                json!({"subnetSet": select(all, "subnetId", wanted, "InvalidSubnetID.NotFound")?})
            },
            // The only other action of the model is `DescribeSecurityGroups`.
            _ => {
                let all = catalog::groups();
                let wanted = listed("GroupId");
                json!({"securityGroupInfo": select(all, "groupId", wanted, "InvalidGroup.NotFound")?})
            },
        })
    }

    /// Finds an instance for an action that the documented policy allows only on instances with our tag. An
    /// unknown instance has no tag, so the error says that the caller is not authorized.
    fn find_own(&self, region: &str, id: &Value) -> Result<Value, ApiError> {
        let visible = self.state.lock().visible(region, self.now());
        let found = visible.into_iter().find(|each| each["instanceId"] == *id);
        found.ok_or_else(ApiError::unauthorized)
    }

    /// Carries out `RunInstances`. A repeated request gets its earlier instance, and no second proxy.
    async fn launch(
        &self,
        call: &Call,
        failure: Option<OperationError>,
    ) -> Result<Value, ApiError> {
        let region = &call.region;
        let request = &call.parameters;
        let now = self.now();
        let zone = catalog::check_launch(region, request)?;
        let instance_type = text(&request["InstanceType"]);
        if self.state.lock().setup.is_sold_out(instance_type, &zone) {
            let message = format!("There is not enough {instance_type} capacity in {zone}.");
            return Err(ApiError::new(500, "InsufficientInstanceCapacity", message));
        }
        let Launched { instance, is_new } = self
            .state
            .lock()
            .launch(region, &zone, request, failure, now)?;
        if is_new && instance.failure.is_none() {
            self.start_proxy(&instance).await?;
        }
        let mut shown = instance.show(&self.state.lock().setup.settings, now);
        if is_new {
            // The response shows a new instance as pending, even if it boots in no time.
            shown["instanceState"] = json!({"code": 0, "name": "pending"});
            shown["stateReason"] = json!({"code": "pending", "message": "pending"});
            shown["ipAddress"] = Value::Null;
        }
        Ok(json!({"instancesSet": [shown]}))
    }

    /// Starts a real proxy for a new instance, if the fake runs proxies. The instance gets its address.
    async fn start_proxy(&self, instance: &Instance) -> Result<(), ApiError> {
        let Some(proxies) = &self.proxies else {
            return Ok(());
        };
        let mut labels = instance.tags();
        labels.remove("Name");
        // Reads must not show the invented address while the proxy starts.
        self.set_address(&instance.id, None);
        let delay = self.state.lock().setup.settings.take_time_to_listen();
        let decoded = STANDARD
            .decode(text(&instance.request["UserData"]))
            .unwrap_or_default();
        let user_data = String::from_utf8_lossy(&decoded);
        let address = proxies
            .start(&instance.zone, &instance.id, labels, &user_data, delay)
            .await
            .map_err(|what| ApiError::new(500, "InternalError", what))?;
        self.set_address(&instance.id, Some(address));
        Ok(())
    }

    fn set_address(&self, id: &str, address: Option<String>) {
        if let Some(instance) = self.state.lock().instance(id) {
            instance.address = address;
        }
    }

    async fn terminate(&self, region: &str, id: &Value) -> Result<Value, ApiError> {
        let before = self.find_own(region, id)?;
        self.shut_down(text(id), "Client.UserInitiatedShutdown")
            .await;
        let after = self.find_own(region, id)?;
        Ok(json!({"instancesSet": [{
            "instanceId": id,
            "previousState": before["instanceState"],
            "currentState": after["instanceState"],
        }]}))
    }

    /// Begins to shut an instance down, and stops its proxy. A repeated call does nothing.
    async fn shut_down(&self, id: &str, reason: &str) {
        let zone = {
            let mut state = self.state.lock();
            let Some(instance) = state.instance(id) else {
                return;
            };
            let is_first_call = instance.begin_shutdown(reason, self.now());
            if !is_first_call {
                return;
            }
            instance.zone.clone()
        };
        if let Some(proxies) = &self.proxies {
            proxies.stop(&zone, id).await;
        }
    }

    /// Carries out `DescribeInstances`. It returns several pages only if the call has `MaxResults`.
    fn describe(&self, call: &Call) -> Result<Value, ApiError> {
        let request = &call.parameters;
        let ids = items(&request["InstanceId"]);
        let max_results = text(&request["MaxResults"]).parse::<usize>().ok();
        if let Some(count) = max_results
            && !(ids.is_empty() && (5..=1_000).contains(&count))
        {
            return Err(ApiError::invalid(
                "MaxResults must be from 5 to 1000, and excludes instance IDs",
            ));
        }
        let state = self.state.lock();
        let visible = state.visible(&call.region, self.now());
        let mut found = filter(select(visible, "instanceId", ids, NO_INSTANCE)?, request)?;
        // `NextToken` is the ID of the last instance on the previous page.
        found.retain(|each| text(&each["instanceId"]) > text(&request["NextToken"]));
        let max_size = usize::try_from(state.setup.settings.page_size).unwrap_or(usize::MAX);
        let page_size = max_results.map_or(usize::MAX, |count| count.min(max_size));
        let has_more = found.len() > page_size;
        found.truncate(page_size);
        let next = if has_more {
            found.last().map(|last| &last["instanceId"])
        } else {
            None
        };
        let reservations: Vec<_> = found
            .iter()
            .map(|each| json!({"instancesSet": [each]}))
            .collect();
        Ok(json!({"reservationSet": reservations, "nextToken": next}))
    }

    /// Builds the response to an action. A body that violates the model is recorded, but still sent.
    fn answer(&self, action: &str, result: Result<Value, ApiError>) -> FakeResponse {
        let root = format!("{action}Response");
        match result {
            Ok(body) => {
                if let Err(what) = wire::check(&self.model[&root], &body, &root) {
                    self.journal.record_violation(format!("response: {what}"));
                }
                xml(
                    200,
                    &root,
                    r#" xmlns="http://ec2.amazonaws.com/doc/2016-11-15/""#,
                    &body,
                )
            },
            Err(error) => error.answer(),
        }
    }

    /// Returns the kind and the zone of a call, by which a script selects its faults. A call that
    /// names neither a zone nor a known instance has its region in place of a zone.
    fn classify(&self, call: &Call) -> (Op, String) {
        let id = text(&call.parameters["InstanceId"][0]);
        let zone = self.state.lock().instance(id).map(|each| each.zone.clone());
        let op = match call.action.as_str() {
            "RunInstances" => {
                let zone = text(&call.parameters["Placement"]["AvailabilityZone"]);
                return (Op::Create, zone.into());
            },
            "TerminateInstances" => Op::Delete,
            // The ID is empty if the call names no instance.
            "DescribeInstances" if id.is_empty() => Op::List,
            "DescribeInstances" => Op::Get,
            "GetConsoleOutput" => Op::Console,
            // EC2 has no operations, so this kind stands for the reads of the catalog.
            _ => Op::Operation,
        };
        (op, zone.unwrap_or_else(|| call.region.clone()))
    }

    /// Serves the paths below `/fake/`, which the table at the top of this file lists.
    async fn handle_test_request(&self, request: &Request) -> Result<FakeResponse, String> {
        let id = request
            .query
            .iter()
            .find(|(key, _)| key == "instance")
            .map(|(_, id)| id.as_str())
            .unwrap_or_default();
        let instance = self.state.lock().instance(id).cloned();
        let is_spot = |request: &Value| request["InstanceMarketOptions"]["MarketType"] == "spot";
        match (&request.verb, request.path.as_str(), instance) {
            (&Verb::PUT, "/fake/script", _) => {
                let script = Script::read(&request.text).map_err(|error| error.to_string())?;
                self.state.lock().setup.apply(script);
            },
            (&Verb::PUT, "/fake/denied", _) => {
                let denied = serde_json::from_str(&request.text);
                self.state.lock().denied = denied.map_err(|error| error.to_string())?;
            },
            (&Verb::POST, "/fake/interrupt", Some(instance)) if is_spot(&instance.request) => {
                self.shut_down(id, "Server.SpotInstanceTermination").await;
            },
            (&Verb::POST, "/fake/stop", Some(_)) => {
                if let Some(instance) = self.state.lock().instance(id) {
                    instance.is_stopped = true;
                }
            },
            (&Verb::POST, "/fake/forget", Some(_)) => {
                self.state.lock().forgotten.insert(id.into());
            },
            (&Verb::GET, "/fake/created", _) => {
                let state = self.state.lock();
                let started = state.instances.iter().filter(|each| each.failure.is_none());
                return Ok(FakeResponse::json(
                    200,
                    &started.map(Instance::record).collect(),
                ));
            },
            (_, _, _) => {
                let unknown = || "there is no such path, or no such instance for it".into();
                return self.journal.answer(request).ok_or_else(unknown);
            },
        }
        Ok(FakeResponse::json(200, &json!({})))
    }
}

impl Fake for Ec2 {
    async fn handle(&self, request: Request) -> CallEnd {
        if request.path.starts_with("/fake/") {
            let answer = self.handle_test_request(&request).await;
            let wrong = |what| FakeResponse::json(400, &json!({"error": what}));
            return CallEnd::Respond(answer.unwrap_or_else(wrong));
        }
        // This comes before `parse`, because a client that asks for credentials cannot sign yet.
        if let Some(answer) = self.issue_credentials(&request) {
            return CallEnd::Respond(answer);
        }
        let call = match self.parse(&request) {
            Ok(call) => call,
            Err(error) => return CallEnd::Respond(error.answer()),
        };
        // A dry run ends here, so it neither counts as a call nor uses up a fault.
        if call.parameters["DryRun"] == "true" {
            return CallEnd::Respond(dry_run(&call).answer());
        }
        self.journal.record_call(&call.action);
        let (op, zone) = self.classify(&call);
        let fault = self.state.lock().setup.take_fault(op, &zone);
        let carry_out =
            async |failure| self.answer(&call.action, self.carry_out(&call, failure).await);
        // EC2 sends no `Retry-After`.
        let refuse = |error: InjectedError| {
            ApiError::new(error.status, &error.reason, error.message).answer()
        };
        faults::run_with_fault(fault, &*self.clock, carry_out, refuse).await
    }
}

/// Answers a dry run. Even one that would succeed gets an error, with the code `DryRunOperation`.
fn dry_run(call: &Call) -> ApiError {
    if call.action == "RunInstances"
        && let Err(error) = catalog::check_launch(&call.region, &call.parameters)
    {
        return error;
    }
    ApiError::new(412, "DryRunOperation", "Request would have succeeded.")
}

/// Removes a parameter from a form, and returns its text, which is empty if it is missing.
fn take_parameter(form: &mut Value, name: &str) -> String {
    let removed = form
        .as_object_mut()
        .and_then(|fields| fields.shift_remove(name));
    text(&removed.unwrap_or_default()).to_owned()
}
