//! Describes the paths of a kind for the OpenAPI documents. The constants list the operations that each path can have.

use serde_json::{Map, Value, json};

use super::{GroupVersionDiscovery, ServedKind, definition_name, meta, reference};
use crate::codec::patch;

/// A query parameter: name, type, description.
type Parameter = (&'static str, &'static str, &'static str);

/// The body of a request or response.
#[derive(Clone, Copy)]
enum Body {
    Nothing,
    Object,
    List,
    Patch,
    DeleteOptions,
    Status,
}

/// An operation that every kind can have.
struct Operation {
    /// The verb in discovery. Kinds without this verb do not have the operation.
    verb: &'static str,
    method: &'static str,
    /// The value of `x-kubernetes-action`.
    action: &'static str,
    /// The parts of the operation id before and after the group-version, such as `delete` and `Collection`.
    id: (&'static str, &'static str),
    /// A text in which `{kind}` and `{subresource}` are replaced.
    description: &'static str,
    query: &'static [Parameter],
    request: Body,
    /// The status code and the body of a successful response.
    response: (&'static str, Body),
}

const LIST_OR_WATCH: Operation = Operation {
    verb: "list",
    method: "get",
    action: "list",
    id: ("list", ""),
    description: "list or watch objects of kind {kind}",
    query: LIST_PARAMETERS,
    request: Body::Nothing,
    response: ("200", Body::List),
};
const CREATE: Operation = Operation {
    verb: "create",
    method: "post",
    action: "post",
    id: ("create", ""),
    description: "create a {kind}",
    query: WRITE_PARAMETERS,
    request: Body::Object,
    response: ("201", Body::Object),
};
const COLLECTION_OPERATIONS: [Operation; 3] = [
    LIST_OR_WATCH,
    CREATE,
    Operation {
        verb: "deletecollection",
        method: "delete",
        action: "deletecollection",
        id: ("delete", "Collection"),
        description: "delete a collection of {kind}",
        query: DELETE_PARAMETERS,
        request: Body::Nothing,
        response: ("200", Body::List),
    },
];
const READ: Operation = Operation {
    verb: "get",
    method: "get",
    action: "get",
    id: ("read", ""),
    description: "read the specified {kind}",
    query: &[],
    request: Body::Nothing,
    response: ("200", Body::Object),
};
const REPLACE: Operation = Operation {
    verb: "update",
    method: "put",
    action: "put",
    id: ("replace", ""),
    description: "replace the specified {kind}",
    query: WRITE_PARAMETERS,
    request: Body::Object,
    response: ("200", Body::Object),
};
const PATCH: Operation = Operation {
    verb: "patch",
    method: "patch",
    action: "patch",
    id: ("patch", ""),
    description: "partially update the specified {kind}",
    query: &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE],
    request: Body::Patch,
    response: ("200", Body::Object),
};
const SUBRESOURCE_OPERATIONS: [Operation; 4] = [
    Operation {
        description: "create {subresource} of the specified {kind}",
        ..CREATE
    },
    Operation {
        description: "read {subresource} of the specified {kind}",
        ..READ
    },
    Operation {
        description: "replace {subresource} of the specified {kind}",
        ..REPLACE
    },
    Operation {
        description: "partially update {subresource} of the specified {kind}",
        ..PATCH
    },
];
const OBJECT_OPERATIONS: [Operation; 4] = [
    READ,
    REPLACE,
    PATCH,
    Operation {
        verb: "delete",
        method: "delete",
        action: "delete",
        id: ("delete", ""),
        description: "delete a {kind}",
        query: DELETE_PARAMETERS,
        request: Body::DeleteOptions,
        response: ("200", Body::Status),
    },
];

const DRY_RUN: Parameter = (
    "dryRun",
    "string",
    "`All`: process the request, persist nothing.",
);
const FIELD_MANAGER: Parameter = (
    "fieldManager",
    "string",
    "Name of the actor that makes these changes. Required for server-side apply.",
);
const FIELD_VALIDATION: Parameter = (
    "fieldValidation",
    "string",
    "What happens to unknown and duplicate fields: Ignore, Warn (default) or Strict.",
);
const FORCE: Parameter = (
    "force",
    "boolean",
    "Only for server-side apply: take conflicting fields from their managers.",
);
const WRITE_PARAMETERS: &[Parameter] = &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION];
const LIST_PARAMETERS: &[Parameter] = &[
    (
        "allowWatchBookmarks",
        "boolean",
        "Whether a watch may send BOOKMARK events.",
    ),
    ("continue", "string", "Token of the previous page."),
    (
        "fieldSelector",
        "string",
        "Restricts the objects by their fields.",
    ),
    (
        "labelSelector",
        "string",
        "Restricts the objects by their labels.",
    ),
    ("limit", "integer", "Most objects in one page."),
    ("resourceVersion", "string", "Which state may be served."),
    (
        "resourceVersionMatch",
        "string",
        "How resourceVersion is applied: Exact or NotOlderThan.",
    ),
    (
        "sendInitialEvents",
        "boolean",
        "Whether a watch begins with the present state.",
    ),
    ("timeoutSeconds", "integer", "Duration of a watch."),
    ("watch", "boolean", "Stream changes instead of listing."),
];
const DELETE_PARAMETERS: &[Parameter] = &[
    DRY_RUN,
    (
        "gracePeriodSeconds",
        "integer",
        "Accepted and ignored: there is nothing to wait for.",
    ),
    (
        "orphanDependents",
        "boolean",
        "Deprecated: use propagationPolicy.",
    ),
    (
        "propagationPolicy",
        "string",
        "Orphan, Background (default) or Foreground.",
    ),
];

/// Adds every path of a kind.
pub(super) fn add(paths: &mut Map<String, Value>, gv: &GroupVersionDiscovery, kind: &ServedKind) {
    let info = &kind.info;
    let base = format!("/apis/{}/{}", gv.group, gv.version);
    let plural = &info.resource.resource;
    let (collection, scope) = if info.namespaced {
        let path = format!("{base}/namespaces/{{namespace}}/{plural}");
        (path, "Namespaced")
    } else {
        (format!("{base}/{plural}"), "")
    };
    let object = format!("{collection}/{{name}}");
    // Adds a path with those of `operations` whose verb is in `verbs`. A path without any is left out.
    let mut add =
        |path: &str, operations: &[Operation], endpoint: &Endpoint<'_>, verbs: &[&str]| {
            let served: Vec<_> = operations
                .iter()
                .filter(|operation| verbs.contains(&operation.verb))
                .map(|operation| (operation.method.to_owned(), endpoint.render(operation)))
                .collect();
            if !served.is_empty() {
                let mut item = Map::from_iter(served);
                item.insert("parameters".to_owned(), parameters(path));
                paths.insert(path.to_owned(), Value::Object(item));
            }
        };
    let endpoint = Endpoint {
        gv,
        kind,
        body: &info.kind,
        group_version: None,
        scope,
        suffix: String::new(),
    };
    add(&collection, &COLLECTION_OPERATIONS, &endpoint, &kind.verbs);
    add(&object, &OBJECT_OPERATIONS, &endpoint, &kind.verbs);
    if info.namespaced {
        let all_namespaces = Endpoint {
            scope: "",
            suffix: "ForAllNamespaces".to_owned(),
            ..endpoint
        };
        let path = format!("{base}/{plural}");
        add(&path, &[LIST_OR_WATCH], &all_namespaces, &kind.verbs);
    }
    for sub in &kind.subresources {
        let endpoint = Endpoint {
            gv,
            kind,
            body: &sub.kind,
            group_version: sub.group_version,
            scope,
            suffix: capitalised(sub.name),
        };
        let path = format!("{object}/{}", sub.name);
        add(&path, &SUBRESOURCE_OPERATIONS, &endpoint, &sub.verbs);
    }
}

/// What the descriptions of all operations at one path have in common.
struct Endpoint<'a> {
    gv: &'a GroupVersionDiscovery,
    kind: &'a ServedKind,
    /// Kind of the request and response body.
    body: &'a str,
    /// Its group and version, if they differ from `gv`.
    group_version: Option<(&'static str, &'static str)>,
    /// The part of operation ids before the kind: `Namespaced` or nothing.
    scope: &'static str,
    /// The part of operation ids after the kind: the subresource, `ForAllNamespaces` or nothing.
    suffix: String,
}

impl Endpoint<'_> {
    /// The OpenAPI description of an operation at this path.
    fn render(&self, operation: &Operation) -> Value {
        let Self { gv, kind, body, .. } = self;
        let kind = &kind.info.kind;
        let (code, response) = operation.response;
        let (group, version) = self.group_version.unwrap_or((&gv.group, &gv.version));
        let group_version_in_id: String = format!("{}.{}", gv.group, gv.version)
            .split(['.', '-'])
            .map(capitalised)
            .collect();
        let (prefix, middle) = operation.id;
        let mut responses = Map::new();
        responses.insert("401".to_owned(), json!({"description": "Unauthorized"}));
        responses.insert(
            code.to_owned(),
            json!({
                "description": if code == "201" { "Created" } else { "OK" },
                "content": content(&JSON_AND_YAML, &self.schema(response)),
            }),
        );
        let query: Vec<_> = operation.query.iter().map(query_parameter).collect();
        let id = format!(
            "{prefix}{group_version_in_id}{middle}{}{kind}{}",
            self.scope, self.suffix
        );
        let description = operation
            .description
            .replace("{kind}", kind)
            .replace("{subresource}", &self.suffix.to_lowercase());
        let mut rendered = json!({
            "operationId": id,
            "description": description,
            "tags": [format!("{}_{}", gv.group.replace(['.', '-'], ""), gv.version)],
            "parameters": query,
            "responses": responses,
            "x-kubernetes-action": operation.action,
            "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": body},
        });
        let media = match operation.request {
            Body::Nothing => return rendered,
            Body::Patch => patch::MEDIA_TYPES,
            Body::Object | Body::List | Body::DeleteOptions | Body::Status => &JSON_AND_YAML,
        };
        rendered["requestBody"] =
            json!({"content": content(media, &self.schema(operation.request))});
        rendered
    }

    fn schema(&self, of: Body) -> Value {
        let of_version =
            |kind: &str| reference(&definition_name(&self.gv.group, &self.gv.version, kind));
        match of {
            Body::Nothing => json!({}),
            Body::Object => self.group_version.map_or_else(
                || of_version(self.body),
                |(group, version)| {
                    reference(&format!("io.k8s.api.{group}.{version}.{}", self.body))
                },
            ),
            Body::List => of_version(&format!("{}List", self.body)),
            Body::Patch => meta("Patch"),
            Body::DeleteOptions => meta("DeleteOptions"),
            Body::Status => meta("Status"),
        }
    }
}

const JSON_AND_YAML: [&str; 2] = ["application/json", "application/yaml"];

fn content(media: &[&str], schema: &Value) -> Map<String, Value> {
    media
        .iter()
        .map(|media| ((*media).to_owned(), json!({"schema": schema})))
        .collect()
}

fn query_parameter((name, ty, description): &Parameter) -> Value {
    json!({
        "name": name, "in": "query", "description": description,
        "schema": {"type": ty, "uniqueItems": true},
    })
}

/// The parameters that all operations at a path share.
fn parameters(path: &str) -> Value {
    let in_path = [
        ("name", "name of the object"),
        ("namespace", "namespace of the object"),
    ]
    .into_iter()
    .filter(|(name, _)| path.contains(&format!("{{{name}}}")))
    .map(|(name, description)| {
        json!({
            "name": name, "in": "path", "required": true, "description": description,
            "schema": {"type": "string", "uniqueItems": true},
        })
    });
    let pretty = ("pretty", "string", "Whether JSON is indented.");
    in_path.chain([query_parameter(&pretty)]).collect()
}

fn capitalised(word: &str) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .map(|first| first.to_uppercase().chain(letters).collect())
        .unwrap_or_default()
}
