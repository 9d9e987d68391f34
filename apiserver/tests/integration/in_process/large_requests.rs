//! Tests that a large invalid request gets a small error response, which this file calls a *refusal*. The requests are built
//! from the OpenAPI document that the server publishes, so they include each new kind and field. Set `REFUSALS_SEED` to try
//! other ones.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

use super::{Caller, LEASES, Server};
use crate::lease;

const BASE: &str = "/apis/leases.crawl.example.com/v1alpha1/namespaces/crawlers";
const MANAGER: Caller = Caller::named("manager");
const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
/// The most bytes that a refusal may have. It allows for JSON, which needs up to six bytes for one byte of a message.
const MAX_REFUSAL_BYTES: usize = 64 * 1024;
/// The documented limit of values in a request.
const MAX_VALUES: usize = 12_000;

/// Builds values from the schemas of an OpenAPI document.
struct Generator<'a> {
    document: &'a Value,
    random: StdRng,
}

impl<'a> Generator<'a> {
    /// Follows the schema's reference to another schema, if it has one.
    fn resolve(&self, schema: &'a Value) -> &'a Value {
        let reference = schema["$ref"]
            .as_str()
            .or_else(|| schema["allOf"][0]["$ref"].as_str());
        // A reference is `#` followed by a JSON pointer.
        reference.map_or(schema, |path| self.document.pointer(&path[1..]).unwrap())
    }

    /// A value that has only what the schema requires.
    fn smallest(&self, schema: &'a Value) -> Value {
        let schema = self.resolve(schema);
        if let Some(first) = schema["enum"].get(0) {
            return first.clone();
        }
        match schema["type"].as_str() {
            Some("string") if schema["format"] == "date-time" => json!("2050-01-01T00:00:00Z"),
            Some("string") => json!("a"),
            Some("integer" | "number") => {
                schema.get("minimum").cloned().unwrap_or_else(|| json!(1))
            },
            Some("boolean") => json!(true),
            Some("array") => json!([self.smallest(&schema["items"])]),
            _ => {
                let required = schema["required"].as_array().into_iter().flatten();
                let fields = required
                    .filter_map(Value::as_str)
                    .map(|name| (name, self.smallest(&schema["properties"][name])));
                fields.collect()
            },
        }
    }

    /// One value for each field at or below `schema`, in which this field is large.
    fn variants(&mut self, schema: &'a Value) -> Vec<Value> {
        let schema = self.resolve(schema);
        let mut variants = vec![self.large(schema)];
        if let Some(items) = schema.get("items") {
            variants.extend(self.variants(items).into_iter().map(|item| json!([item])));
        }
        let properties = schema["properties"].as_object().into_iter().flatten();
        // The server ignores the status of a request.
        for (name, property) in properties.filter(|(name, _)| *name != "status") {
            for variant in self.variants(property) {
                let mut object = self.smallest(schema);
                object[name] = variant;
                variants.push(object);
            }
        }
        variants
    }

    /// A value of the schema's type, with many invalid parts or with a long text.
    fn large(&mut self, schema: &'a Value) -> Value {
        let letter = *["!", "\"", "\u{1}", "é"].choose(&mut self.random).unwrap();
        // The value has many short parts, some long ones, or a single huge one.
        let (count, length) = *[(400, 1), (40, 1000), (1, 70_000)]
            .choose(&mut self.random)
            .unwrap();
        let text = letter.repeat(length);
        let part = if self.random.random_bool(0.7) {
            json!(text)
        } else {
            json!([text])
        };
        match schema["type"].as_str() {
            Some("array") => vec![part; count].into(),
            Some("object") => (0..count)
                .map(|n| (format!("{text}{n}"), part.clone()))
                .collect(),
            _ => letter.repeat(70_000).into(),
        }
    }
}

impl Server {
    /// Creates an object of each kind that clients can change, and returns them by their resource.
    async fn writable_objects(&self) -> Map<String, Value> {
        self.proxy_with_exit("p", 10, "203.0.113.7");
        let site =
            json!({"metadata": {"name": "example.com"}, "spec": {"maxRequestsPerSecond": 1}});
        let cooldown = json!({"spec": {"exitIP": "203.0.113.9", "target": "example.org", "until": self.in_an_hour()}});
        let mut objects = Map::new();
        for (resource, body) in [
            ("proxyleases", lease("a", &json!({}))),
            ("proxysites", site),
            ("proxycooldowns", cooldown),
        ] {
            let path = format!("{BASE}/{resource}");
            let (code, object) = self.call(&MANAGER, "POST", &path, JSON, Some(&body)).await;
            assert_eq!(code, 201, "{object}");
            objects.insert(resource.to_owned(), object);
        }
        objects
    }

    fn in_an_hour(&self) -> String {
        use runtime_kit::Clock;
        (self.clock.now() + std::time::Duration::from_hours(1)).to_string()
    }
}

/// Asserts that `status` is a well-formed error of the client, and is small. `request` describes the request for a failure
/// message.
fn assert_small(request: &str, code: u16, status: &Value) {
    let bytes = status.to_string().len();
    assert!(bytes <= MAX_REFUSAL_BYTES, "{request}: {bytes} bytes");
    assert!(code < 500, "{request}: {status}");
    assert_eq!(status["kind"], "Status", "{request}");
    assert_eq!(status["code"], code, "{request}");
    let causes = status["details"]["causes"].as_array().map_or(0, Vec::len);
    // There are at most 100 causes, and one that counts the rest.
    assert!(causes <= 101, "{request}: {causes} causes");
}

/// Adds the fields of `base` that `body` lacks, so that a request passes the checks before that of its large field.
fn fill_in(body: &mut Value, base: &Value) {
    if let (Some(body), Some(base)) = (body.as_object_mut(), base.as_object()) {
        for (name, value) in base {
            fill_in(body.entry(name).or_insert_with(|| value.clone()), value);
        }
    }
}

#[tokio::test]
async fn a_sample_of_the_fields_of_every_kind_gets_small_refusals() {
    check_fields(Some(12)).await;
}

#[tokio::test]
#[ignore = "group: slow"]
async fn every_field_of_every_kind_gets_a_small_refusal() {
    check_fields(None).await;
}

/// A request that carries a body with a large field.
#[derive(Clone)]
struct LargeRequest {
    method: &'static str,
    path: String,
    media_type: &'static str,
    body: Value,
}

/// The requests that write the fields of `body` into the object `stored`, which is at `path`.
fn ways_to_change(path: &str, stored: &Value, body: &Value) -> [LargeRequest; 4] {
    let mut whole = body.clone();
    fill_in(&mut whole, stored);
    let replacement = json!([{"op": "replace", "path": "", "value": whole}]);
    [
        ("PUT", JSON, whole),
        ("PATCH", MERGE_PATCH, body.clone()),
        ("PATCH", APPLY, body.clone()),
        ("PATCH", JSON_PATCH, replacement),
    ]
    .map(|(method, media_type, change)| LargeRequest {
        method,
        path: path.to_owned(),
        media_type,
        body: change,
    })
}

/// Returns the requests that carry `body`. If an object of its kind is `stored`, one of them changes that in a random
/// way. The last one posts the body to `collection`.
fn requests_with(
    mut body: Value,
    collection: &str,
    stored: Option<&Value>,
    random: &mut StdRng,
) -> Vec<LargeRequest> {
    let mut requests = Vec::new();
    if let Some(stored) = stored {
        let name = stored["metadata"]["name"].as_str().unwrap();
        let base = json!({
            "apiVersion": stored["apiVersion"], "kind": stored["kind"], "metadata": {"name": name}, "spec": stored["spec"],
        });
        fill_in(&mut body, &base);
        let changes = ways_to_change(&format!("{collection}/{name}"), stored, &body);
        requests.push(changes.choose(random).unwrap().clone());
    }
    requests.push(LargeRequest {
        method: "POST",
        path: collection.to_owned(),
        media_type: JSON,
        body,
    });
    requests
}

/// Sends a request as a dry run, and returns whether it was refused. If so, it asserts that the refusal is small.
/// `origin` says in a failure message how to build the request again.
async fn send_and_check(
    server: &Server,
    request: &LargeRequest,
    validation: &str,
    origin: &str,
) -> bool {
    let method = request.method;
    let media_type = request.media_type;
    let path = format!(
        "{}?dryRun=All&fieldManager=test&fieldValidation={validation}",
        request.path
    );
    let (code, answer) = server
        .call(&MANAGER, method, &path, media_type, Some(&request.body))
        .await;
    let is_refused = code >= 400;
    if is_refused {
        assert_small(
            &format!("{origin}, {method} {path} as {media_type}"),
            code,
            &answer,
        );
    }
    is_refused
}

/// Makes the fields of each kind and subresource large, one after the other, and checks the refusals. With a
/// `sample_size`, it takes only that number of random fields of each.
async fn check_fields(sample_size: Option<usize>) {
    let seed =
        std::env::var_os("REFUSALS_SEED").map_or(1, |seed| seed.to_str().unwrap().parse().unwrap());
    let server = Server::start().await;
    let objects = server.writable_objects().await;
    let document_path = "/openapi/v3/apis/leases.crawl.example.com/v1alpha1";
    let document = server.read(document_path).await.unwrap();
    let mut generator = Generator {
        document: &document,
        random: StdRng::seed_from_u64(seed),
    };
    let mut tested = Vec::new();
    for (template, operations) in document["paths"].as_object().unwrap() {
        let Some(content) = operations["post"]["requestBody"]["content"].as_object() else {
            continue;
        };
        let schema = &content.values().next().unwrap()["schema"];
        let (_, route) = template.split_once("{namespace}/").unwrap();
        // Subresources are those of the lease `a`, which `writable_objects` has created.
        let collection = format!("{BASE}/{}", route.replace("{name}", "a"));
        let mut refusals = 0;
        let mut variants = generator.variants(schema);
        variants.shuffle(&mut generator.random);
        if let Some(size) = sample_size {
            variants.truncate(size);
        }
        for (index, body) in variants.into_iter().enumerate() {
            let origin = format!("seed {seed}, variant {index}");
            let requests =
                requests_with(body, &collection, objects.get(route), &mut generator.random);
            for request in requests {
                let validation = *["Strict", "Warn"].choose(&mut generator.random).unwrap();
                let is_refused = send_and_check(&server, &request, validation, &origin).await;
                if is_refused {
                    refusals += 1;
                }
            }
        }
        // Some large fields are valid, but a route without any refusal would have tested nothing.
        assert!(refusals > 0, "{route}");
        tested.push(route);
    }
    for route in [
        "proxyleases",
        "proxyleases/{name}/report",
        "proxycooldowns",
        "proxysites",
        "leasereviews",
    ] {
        assert!(tested.contains(&route), "{route} is not among {tested:?}");
    }
}

/// The manifest of a lease whose selector has `count` invalid values, each of which is one cause of a refusal.
fn lease_with_invalid_values(count: usize) -> Value {
    let expression = json!({"key": "a", "operator": "In", "values": vec!["!"; count]});
    lease(
        "a",
        &json!({"selector": {"matchExpressions": [expression]}}),
    )
}

#[tokio::test]
async fn a_refusal_counts_the_causes_that_it_leaves_out() {
    let server = Server::start().await;
    let (code, status) = server
        .create(&MANAGER, &lease_with_invalid_values(200))
        .await;
    assert_small("200 values", code, &status);
    let (last, shown) = status["details"]["causes"]
        .as_array()
        .unwrap()
        .split_last()
        .unwrap();
    assert_eq!(
        shown[0]["field"],
        "spec.selector.matchExpressions[0].values"
    );
    assert_eq!(last["message"], format!("and {} more", 200 - shown.len()));
    assert!(
        status["message"].as_str().unwrap().ends_with(" more]"),
        "{status}"
    );
}

/// Each body has a field with at least 1,000 invalid parts. The refusal has a single cause, for the size of that
/// field, and none for the parts.
#[tokio::test]
async fn a_field_that_is_too_large_is_not_checked_further() {
    let server = Server::start().await;
    let selector = lease_with_invalid_values(1000);
    let mut labels = lease("a", &json!({}));
    labels["metadata"]["labels"] = (0..2000).map(|n| (format!("!{n}"), "!")).collect();
    let schemes = lease("a", &json!({"schemes": vec!["!"; 1000]}));
    let review = json!({"spec": selector["spec"]});
    for (resource, body, field) in [
        ("proxyleases", selector, "spec.selector"),
        ("proxyleases", labels, "metadata.labels"),
        ("proxyleases", schemes, "spec.schemes"),
        ("leasereviews", review, "spec.selector"),
    ] {
        let path = format!("{BASE}/{resource}");
        let (code, status) = server
            .call(&MANAGER, "POST", &path, JSON, Some(&body))
            .await;
        assert_eq!(code, 422, "{status}");
        let causes = status["details"]["causes"].as_array().unwrap();
        let fields: Vec<_> = causes.iter().map(|cause| &cause["field"]).collect();
        assert_eq!(fields, [field]);
    }
}

#[tokio::test]
async fn no_verb_decodes_or_builds_too_many_values() {
    let server = Server::start().await;
    server.writable_objects().await;
    let too_large = lease_with_invalid_values(MAX_VALUES);
    let lease_path = format!("{LEASES}/a?fieldManager=test");
    // Each copy of this patch doubles the list, so a small request would build a huge object.
    let mut copies = vec![json!({"op": "add", "path": "/a", "value": [0]})];
    copies.extend(vec![
        json!({"op": "copy", "from": "/a", "path": "/a/-"});
        18
    ]);
    for (method, path, media_type, body) in [
        ("POST", LEASES, JSON, &too_large),
        ("POST", &format!("{LEASES}/a/renew"), JSON, &too_large),
        (
            "POST",
            &format!("{LEASES}/_batch/report"),
            JSON,
            &json!({"items": [too_large, too_large, too_large, too_large]}),
        ),
        ("PUT", &lease_path, JSON, &too_large),
        ("PATCH", &lease_path, MERGE_PATCH, &too_large),
        ("PATCH", &lease_path, APPLY, &too_large),
        (
            "PATCH",
            &lease_path,
            JSON_PATCH,
            &json!([{"op": "add", "path": "/a", "value": too_large}]),
        ),
        ("PATCH", &lease_path, JSON_PATCH, &json!(copies)),
        // This patch is just within the limit, but the patched lease would exceed it.
        (
            "PATCH",
            &lease_path,
            MERGE_PATCH,
            &json!({"a": vec![0; MAX_VALUES - 2]}),
        ),
        ("DELETE", &lease_path, JSON, &too_large),
    ] {
        let (code, status) = server
            .call(&MANAGER, method, path, media_type, Some(body))
            .await;
        assert_eq!(code, 413, "{method} {path} as {media_type}: {status}");
    }
}

/// Short annotations put the most values into the 16 KiB of a lease's metadata, and an apply repeats each in `managedFields`.
#[tokio::test]
async fn a_lease_with_the_most_annotations_can_be_written_back() {
    let server = Server::start().await;
    server.proxy_with_exit("p", 10, "203.0.113.7");
    let mut manifest = lease("a", &json!({}));
    manifest["metadata"]["annotations"] = (0..1650).map(|n| (n.to_string(), "")).collect();
    let path = format!("{LEASES}/a?fieldManager=test");
    let (code, applied) = server
        .call(&MANAGER, "PATCH", &path, APPLY, Some(&manifest))
        .await;
    assert_eq!(code, 201, "{applied}");

    let stored = server.read(&format!("{LEASES}/a")).await.unwrap();
    let owned = &stored["metadata"]["managedFields"][0]["fieldsV1"]["f:metadata"];
    assert_eq!(owned["f:annotations"].as_object().unwrap().len(), 1650);
    let (code, answer) = server
        .call(&MANAGER, "PUT", &path, JSON, Some(&stored))
        .await;
    assert_eq!(code, 200, "{answer}");
}

#[tokio::test]
async fn a_selector_in_a_query_gets_a_small_refusal() {
    let server = Server::start().await;
    let values: Vec<_> = (0..3000).map(|n| format!("-{n}")).collect();
    let path = format!("{LEASES}?labelSelector=a+in+({})", values.join(","));
    let (code, status) = server.call(&MANAGER, "GET", &path, JSON, None).await;
    assert_small("a label selector", code, &status);
    assert!(
        status["message"].as_str().unwrap().ends_with(" more]"),
        "{status}"
    );
}

#[tokio::test]
async fn the_items_of_a_batch_share_the_room_for_refusals_and_warnings() {
    let server = Server::start().await;
    server.writable_objects().await;
    // Each item has eight unknown fields with long names, and six known fields with long invalid
    // values.
    let mut spec: Value = (0..8)
        .map(|n| (format!("{n}{}", "x".repeat(300)), 0))
        .collect();
    for field in ["result", "then", "httpStatus", "pace", "binding", "sender"] {
        spec[field] = "!".repeat(400).into();
    }
    let item = json!({"name": "a", "subresource": "report", "body": {"spec": spec}});
    let batch = json!({"items": vec![item; 256]});
    let path = format!("{LEASES}/_batch/report");
    let (code, answer) = server
        .call(&MANAGER, "POST", &path, JSON, Some(&batch))
        .await;
    assert_eq!(code, 201, "{answer}");
    for item in answer["items"].as_array().unwrap() {
        assert_eq!(item["code"], 422, "{item}");
        assert_eq!(
            item["body"]["details"]["causes"][1]["reason"],
            "CausesOmitted"
        );
        assert!(item.to_string().len() < 2048, "{item}");
    }
}
