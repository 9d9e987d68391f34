//! Tests the options, errors and permissions of server-side apply, and the times in
//! `managedFields`. The objects are widgets, a made-up kind. The expected messages are those of
//! `k8s.io/apiserver`. A request returns its status code and its body.

use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use super::{APPLY, JSON, MERGE, Server, request, widgets};

const NO_MANAGERS: [&str; 0] = [];

fn widget(spec: &Value) -> Value {
    json!({"apiVersion": "apply.example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec})
}

/// The path of the widget `a`, with this query.
fn path(query: &str) -> String {
    format!("{}/a?{query}", widgets("v1"))
}

/// Describes each entry of `managedFields` by its manager, its operation and its subresource, if it
/// has one.
fn managers(object: &Value) -> Vec<String> {
    let entries = object["metadata"]["managedFields"].as_array();
    let names = entries.into_iter().flatten().map(|entry| {
        let parts = ["manager", "operation", "subresource"].map(|name| entry[name].as_str());
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    });
    names.collect()
}

impl Server {
    async fn apply(&self, manager: &str, spec: &Value) -> Value {
        let path = path(&format!("fieldManager={manager}"));
        self.ok("PATCH", &path, APPLY, &widget(spec)).await
    }
}

#[tokio::test]
async fn invalid_applies_are_refused_and_create_nothing() {
    let server = Server::start().await;
    let with = |patch: Value| {
        let mut manifest = widget(&json!({}));
        json_patch::merge(&mut manifest, &patch);
        manifest.to_string()
    };
    let repeated_field = "apiVersion: apply.example.com/v1\nkind: Widget\nmetadata: {name: a}\nspec:\n  text: x\n  text: z\n";
    let usual_query = "fieldManager=m";
    // Each entry has the query and the body of a request, and the expected status code and message.
    for (query, body, code, message) in [
        (
            "",
            with(json!({})),
            422,
            "fieldManager: Required value: is required for apply patch",
        ),
        (usual_query, "a: [".to_owned(), 400, "error decoding YAML"),
        (usual_query, "[]".to_owned(), 400, "error decoding YAML"),
        (
            usual_query,
            with(json!({"kind": null})),
            400,
            "invalid object type: apply.example.com/v1, Kind=",
        ),
        (
            usual_query,
            with(json!({"apiVersion": "apply.example.com/v2"})),
            400,
            "invalid object type",
        ),
        (
            usual_query,
            with(json!({"metadata": null})),
            400,
            "name must be provided",
        ),
        (
            usual_query,
            with(json!({"metadata": 1})),
            400,
            ".metadata: expected map",
        ),
        (
            usual_query,
            with(json!({"metadata": {"name": "b"}})),
            400,
            "does not match the name on the URL",
        ),
        (
            usual_query,
            with(json!({"metadata": {"namespace": "b"}})),
            400,
            "does not match the namespace",
        ),
        (
            usual_query,
            with(json!({"metadata": {"uid": "u"}})),
            409,
            "uid mismatch",
        ),
        (
            usual_query,
            with(json!({"metadata": {"managedFields": []}})),
            400,
            "managedFields must be nil",
        ),
        (
            usual_query,
            with(json!({"spec": {"foo": 1}})),
            400,
            ".spec.foo: field not declared in schema",
        ),
        (
            usual_query,
            with(json!({"spec": {"text": 1}})),
            400,
            ".spec.text: expected string",
        ),
        (
            usual_query,
            with(json!({"spec": {"tags": ["a", "a"]}})),
            400,
            r#"duplicate entries for key [="a"]"#,
        ),
        (
            usual_query,
            with(json!({"status": {"conditions": [{}]}})),
            400,
            "key fields",
        ),
        (
            usual_query,
            with(json!({"spec": {"count": 10}})),
            422,
            "spec.count",
        ),
        (
            "fieldManager=m&fieldValidation=Strict",
            repeated_field.to_owned(),
            400,
            r#"duplicate field "spec.text""#,
        ),
    ] {
        let (found_code, error) = server
            .send(request("PATCH", &path(query), APPLY, &body))
            .await;
        assert_eq!(found_code, code, "{body}: {error}");
        assert!(
            error["message"].as_str().unwrap().contains(message),
            "{error}"
        );
    }
    // Without strict validation, the last value of a repeated field counts.
    let dry_run = path("fieldManager=m&dryRun=All");
    let (code, object) = server
        .send(request("PATCH", &dry_run, APPLY, &repeated_field))
        .await;
    assert_eq!((code, &object["spec"]["text"]), (201, &json!("z")));
    assert_eq!(
        server.send(request("GET", &path(""), JSON, &"")).await.0,
        404
    );
}

#[tokio::test]
async fn an_apply_that_creates_needs_the_permission_and_the_namespace() {
    let server = Server::start().await;
    let as_patcher = || {
        let mut request = request("PATCH", &path("fieldManager=m"), APPLY, &widget(&json!({})));
        let user = "patcher".try_into().unwrap();
        request.headers_mut().insert("x-test-user", user);
        request
    };
    let (code, error) = server.send(as_patcher()).await;
    let message = r#"widgets.apply.example.com "a" is forbidden: User "patcher" cannot create resource "widgets" in API group "apply.example.com" in the namespace "default""#;
    assert_eq!((code, &error["message"]), (403, &json!(message)));
    // Once another user has created the widget, the same apply only needs the permission to patch.
    server.apply("m", &json!({})).await;
    assert_eq!(server.send(as_patcher()).await.0, 200);

    let elsewhere = path("fieldManager=m").replace("default", "missing");
    let (code, error) = server
        .send(request("PATCH", &elsewhere, APPLY, &widget(&json!({}))))
        .await;
    assert_eq!(
        (code, &error["details"]["kind"]),
        (404, &json!("namespaces"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn of_concurrent_applies_one_creates_and_none_is_lost() {
    let server = Server::start().await;
    let applies = (0..16).map(|n| {
        let manifest = widget(&json!({"tags": [n.to_string()]}));
        server.send(request(
            "PATCH",
            &path(&format!("fieldManager=m{n}")),
            APPLY,
            &manifest,
        ))
    });
    let mut codes: Vec<_> = join_all(applies)
        .await
        .iter()
        .map(|(code, _)| *code)
        .collect();
    codes.sort_unstable();
    // Of the 16 applies, one has created the widget and 15 have updated it.
    assert_eq!(codes, [&[200; 15][..], &[201]].concat());
    let object = server.ok("GET", &path(""), JSON, &Value::Null).await;
    assert_eq!(object["spec"]["tags"].as_array().unwrap().len(), 16);

    // An apply that names an old resource version conflicts.
    let mut stale = widget(&json!({}));
    stale["metadata"]["resourceVersion"] = json!("1");
    let (code, error) = server
        .send(request("PATCH", &path("fieldManager=m"), APPLY, &stale))
        .await;
    assert_eq!(code, 409, "{error}");
}

#[tokio::test]
async fn tracking_begins_with_the_first_apply_and_times_change_with_the_object() {
    let server = Server::start().await;
    let patch = async |patch: Value| {
        let mut request = request("PATCH", &path(""), MERGE, &patch);
        let agent = "tool/v1.2 (linux)".try_into().unwrap();
        request.headers_mut().insert("user-agent", agent);
        server.send(request).await.1
    };
    server
        .ok("POST", &widgets("v1"), JSON, &widget(&json!({})))
        .await;
    assert_eq!(
        managers(&patch(json!({"spec": {"port": 1}})).await),
        NO_MANAGERS
    );

    // A null is not stored.
    let spec = json!({"text": "x", "inner": null});
    server.apply("z", &spec).await;
    server.clock.advance(Duration::from_secs(1));
    server.apply("m", &json!({"args": ["x"]})).await;
    let object = patch(json!({"spec": {"port": 2}})).await;
    // The first apply has given the existing fields to `before-first-apply`, and the patch is named after its user agent.
    // Applies are listed before updates, and older entries before newer ones.
    let all = [
        "z Apply",
        "m Apply",
        "before-first-apply Update",
        "tool Update",
    ];
    assert_eq!(managers(&object), all);
    let entry = json!({
        "manager": "m", "operation": "Apply", "apiVersion": "apply.example.com/v1", "time": "2030-01-01T00:00:01Z",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {"f:args": {}}},
    });
    assert_eq!(object["metadata"]["managedFields"][1], entry);
    server.clock.advance(Duration::from_secs(1));
    // Writes that change nothing leave the times alone, although the clock has advanced.
    assert_eq!(server.apply("z", &spec).await, object);
    assert_eq!(patch(json!({"spec": {"port": 2}})).await, object);

    // A client can replace or clear `managedFields`, but malformed entries are ignored.
    let set = async |entries: Value| patch(json!({"metadata": {"managedFields": entries}})).await;
    let mut too_old = entry.clone();
    too_old["time"] = json!("0000-01-01T00:00:00+01:00");
    for malformed in [json!(null), json!([{"manager": "x"}]), json!([too_old])] {
        assert_eq!(set(malformed).await, object);
    }
    assert_eq!(managers(&set(json!([entry])).await), ["m Apply"]);
    assert_eq!(managers(&set(json!([])).await), NO_MANAGERS);
}

/// `count` is not in the manifests, and has its default of 3. The emptied maps stay, whereas the emptied list `tags` is
/// removed.
#[tokio::test]
async fn a_manifest_can_empty_an_object_or_a_list() {
    let server = Server::start().await;
    let full = json!({"env": {"k": "x"}, "groups": {"k": {"a": "x"}}, "tags": ["x"]});
    server.apply("m", &full).await;
    let emptied = server
        .apply("m", &json!({"env": {}, "groups": {"k": {}}, "tags": []}))
        .await;
    assert_eq!(
        emptied["spec"],
        json!({"count": 3, "env": {}, "groups": {"k": {}}})
    );
}

/// The entry in `managedFields` is nested even more deeply than its value. The second apply removes `free` only if the
/// server can read that entry back, which leaves just the default of `count`.
#[tokio::test]
async fn the_managers_of_deep_values_can_be_read() {
    let server = Server::start().await;
    // This is nested nearly as deeply as a request may be.
    let deep = (0..122).fold(json!(1), |inner, _| json!({"a": inner}));
    server.apply("m", &json!({"free": deep})).await;
    assert_eq!(
        server.apply("m", &json!({})).await["spec"],
        json!({"count": 3})
    );
}

#[tokio::test]
async fn openapi_has_the_media_type_and_force() {
    let server = Server::start().await;
    let document = server
        .ok(
            "GET",
            "/openapi/v3/apis/apply.example.com/v1",
            JSON,
            &Value::Null,
        )
        .await;
    let object =
        &document["paths"]["/apis/apply.example.com/v1/namespaces/{namespace}/widgets/{name}"];
    assert!(object["patch"]["requestBody"]["content"][APPLY].is_object());
    for (method, has_force) in [("patch", true), ("put", false)] {
        let parameters = object[method]["parameters"].as_array().unwrap();
        assert_eq!(parameters.iter().any(|p| p["name"] == "force"), has_force);
    }
}
