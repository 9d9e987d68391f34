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
    /// The start of the operation id, such as `delete`. See [`Endpoint::operation_id`].
    id_verb: &'static str,
    /// The part of the operation id after the group-version: `Collection` or nothing.
    id_target: &'static str,
    /// A text in which `{kind}` and `{subresource}` are replaced.
    description: &'static str,
    query: &'static [Parameter],
    request: Body,
    /// The status code of a successful response.
    success_code: &'static str,
    response: Body,
}

const LIST_OR_WATCH: Operation = Operation {
    verb: "list",
    method: "get",
    action: "list",
    id_verb: "list",
    id_target: "",
    description: "list or watch objects of kind {kind}",
    query: LIST_PARAMETERS,
    request: Body::Nothing,
    success_code: "200",
    response: Body::List,
};
const CREATE: Operation = Operation {
    verb: "create",
    method: "post",
    action: "post",
    id_verb: "create",
    id_target: "",
    description: "create a {kind}",
    query: WRITE_PARAMETERS,
    request: Body::Object,
    success_code: "201",
    response: Body::Object,
};
const COLLECTION_OPERATIONS: [Operation; 3] = [
    LIST_OR_WATCH,
    CREATE,
    Operation {
        verb: "deletecollection",
        method: "delete",
        action: "deletecollection",
        id_verb: "delete",
        id_target: "Collection",
        description: "delete a collection of {kind}",
        query: DELETE_PARAMETERS,
        request: Body::Nothing,
        success_code: "200",
        response: Body::List,
    },
];
const READ: Operation = Operation {
    verb: "get",
    method: "get",
    action: "get",
    id_verb: "read",
    id_target: "",
    description: "read the specified {kind}",
    query: &[],
    request: Body::Nothing,
    success_code: "200",
    response: Body::Object,
};
const REPLACE: Operation = Operation {
    verb: "update",
    method: "put",
    action: "put",
    id_verb: "replace",
    id_target: "",
    description: "replace the specified {kind}",
    query: WRITE_PARAMETERS,
    request: Body::Object,
    success_code: "200",
    response: Body::Object,
};
const PATCH: Operation = Operation {
    verb: "patch",
    method: "patch",
    action: "patch",
    id_verb: "patch",
    id_target: "",
    description: "partially update the specified {kind}",
    query: &[DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE],
    request: Body::Patch,
    success_code: "200",
    response: Body::Object,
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
        id_verb: "delete",
        id_target: "",
        description: "delete a {kind}",
        query: DELETE_PARAMETERS,
        request: Body::DeleteOptions,
        success_code: "200",
        response: Body::Status,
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
    let endpoint = Endpoint {
        gv,
        kind,
        verbs: &kind.verbs,
        body_kind: &info.kind,
        body_group_version: None,
        scope,
        suffix: String::new(),
    };
    endpoint.add_path(paths, &collection, &COLLECTION_OPERATIONS);
    endpoint.add_path(paths, &object, &OBJECT_OPERATIONS);
    if info.namespaced {
        let all_namespaces = Endpoint {
            scope: "",
            suffix: "ForAllNamespaces".to_owned(),
            ..endpoint
        };
        all_namespaces.add_path(paths, &format!("{base}/{plural}"), &[LIST_OR_WATCH]);
    }
    for sub in &kind.subresources {
        let subresource = Endpoint {
            gv,
            kind,
            verbs: &sub.verbs,
            body_kind: &sub.kind,
            body_group_version: sub.group_version,
            scope,
            suffix: capitalised(sub.name),
        };
        let path = format!("{object}/{}", sub.name);
        subresource.add_path(paths, &path, &SUBRESOURCE_OPERATIONS);
    }
}

/// What the descriptions of all operations at one path have in common.
struct Endpoint<'a> {
    gv: &'a GroupVersionDiscovery,
    kind: &'a ServedKind,
    /// The verbs that are served at the path.
    verbs: &'a [&'static str],
    /// Kind of the request and response body.
    body_kind: &'a str,
    /// Its group and version, if they differ from `gv`.
    body_group_version: Option<(&'static str, &'static str)>,
    /// The part of operation ids before the kind: `Namespaced` or nothing.
    scope: &'static str,
    /// The part of operation ids after the kind: the subresource, `ForAllNamespaces` or nothing.
    suffix: String,
}

impl Endpoint<'_> {
    /// Adds a path with those of `operations` whose verbs are served. A path without any is left out.
    fn add_path(&self, paths: &mut Map<String, Value>, path: &str, operations: &[Operation]) {
        let mut item = Map::new();
        for operation in operations {
            if self.verbs.contains(&operation.verb) {
                item.insert(operation.method.to_owned(), self.render(operation));
            }
        }
        if !item.is_empty() {
            item.insert("parameters".to_owned(), parameters(path));
            paths.insert(path.to_owned(), Value::Object(item));
        }
    }

    /// The OpenAPI description of an operation at this path.
    fn render(&self, operation: &Operation) -> Value {
        let gv = self.gv;
        let (group, version) = self.body_group_version.unwrap_or((&gv.group, &gv.version));
        let query: Vec<_> = operation.query.iter().map(query_parameter).collect();
        let description = operation
            .description
            .replace("{kind}", &self.kind.info.kind)
            .replace("{subresource}", &self.suffix.to_lowercase());
        let mut rendered = json!({
            "operationId": self.operation_id(operation),
            "description": description,
            "tags": [format!("{}_{}", gv.group.replace(['.', '-'], ""), gv.version)],
            "parameters": query,
            "responses": self.responses(operation),
            "x-kubernetes-action": operation.action,
            "x-kubernetes-group-version-kind": {"group": group, "version": version, "kind": self.body_kind},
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

    /// The id of an operation at this path, such as `deleteExampleComV1CollectionNamespacedNote`.
    fn operation_id(&self, operation: &Operation) -> String {
        let group_version: String = format!("{}.{}", self.gv.group, self.gv.version)
            .split(['.', '-'])
            .map(capitalised)
            .collect();
        let parts: [&str; 6] = [
            operation.id_verb,
            &group_version,
            operation.id_target,
            self.scope,
            &self.kind.info.kind,
            &self.suffix,
        ];
        parts.concat()
    }

    /// The responses of an operation, by status code.
    fn responses(&self, operation: &Operation) -> Map<String, Value> {
        let code = operation.success_code;
        let mut responses = Map::new();
        responses.insert("401".to_owned(), json!({"description": "Unauthorized"}));
        responses.insert(
            code.to_owned(),
            json!({
                "description": if code == "201" { "Created" } else { "OK" },
                "content": content(&JSON_AND_YAML, &self.schema(operation.response)),
            }),
        );
        responses
    }

    /// A reference to the schema of a request or response at this path.
    fn schema(&self, body: Body) -> Value {
        let kind = self.body_kind;
        let own_type =
            |name: &str| reference(&definition_name(&self.gv.group, &self.gv.version, name));
        match body {
            Body::Nothing => json!({}),
            Body::Object => match self.body_group_version {
                // It is a type of Kubernetes itself, such as `Scale`.
                Some((group, version)) => {
                    reference(&format!("io.k8s.api.{group}.{version}.{kind}"))
                },
                None => own_type(kind),
            },
            Body::List => own_type(&format!("{kind}List")),
            Body::Patch => meta("Patch"),
            Body::DeleteOptions => meta("DeleteOptions"),
            Body::Status => meta("Status"),
        }
    }
}

const JSON_AND_YAML: [&str; 2] = ["application/json", "application/yaml"];

/// The field `content` of a request or response, which has the same schema for each media type.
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
