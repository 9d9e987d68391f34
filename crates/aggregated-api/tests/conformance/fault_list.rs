//! The deliberate faults with which the conformance cases are themselves tested. Each spoils our
//! server's requests or responses in one way, and at least one of the cases that it names must then
//! fail.
//!
//! An entry has the fault's name, its description, the ids of those cases, and the function that
//! does the damage.

use http::header::{ACCEPT, ACCEPT_ENCODING, IF_NONE_MATCH, LOCATION};
use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};

use crate::faults::{
    Damage, Fault, as_text, has_type, lose, lose_cache_control, lose_etag, lose_retry_after,
    remove, replace, with_charset, without_parameter,
};

macro_rules! fault {
    ($name:literal, $what:literal, [$($case:literal),+], $kind:expr) => {
        Fault {
            name: $name,
            what: $what,
            cases: &[$($case),+],
            kind: $kind,
        }
    };
}

pub(crate) const FAULTS: &[Fault] = &[
    // Status and headers.
    fault!(
        "code",
        "404 becomes 400",
        ["get-missing"],
        Damage::Head(|head| {
            if head.status == StatusCode::NOT_FOUND {
                head.status = StatusCode::BAD_REQUEST;
            }
        })
    ),
    fault!(
        "created",
        "201 becomes 200",
        ["create-answers-201"],
        Damage::Head(|head| {
            if head.status == StatusCode::CREATED {
                head.status = StatusCode::OK;
            }
        })
    ),
    fault!(
        "text",
        "JSON is called text",
        ["get-one"],
        Damage::Head(as_text)
    ),
    fault!(
        "charset",
        "the content type gets a charset",
        ["get-one"],
        Damage::Head(with_charset)
    ),
    fault!(
        "cachecontrol",
        "Cache-Control is lost",
        ["get-one"],
        Damage::Head(lose_cache_control)
    ),
    fault!(
        "etag",
        "the ETag is lost",
        ["discovery-etag"],
        Damage::Head(lose_etag)
    ),
    fault!(
        "retryafter",
        "Retry-After is lost",
        ["get-future-version"],
        Damage::Head(lose_retry_after)
    ),
    fault!(
        "auditid",
        "the Audit-Id is lost",
        ["audit-id-is-echoed"],
        Damage::Head(|head| {
            lose(head, "audit-id");
        })
    ),
    fault!(
        "vary",
        "Vary is lost",
        ["discovery-etag"],
        Damage::Head(|head| lose(head, "vary"))
    ),
    fault!(
        "sniff",
        "X-Content-Type-Options is lost",
        ["forbidden"],
        Damage::Head(|head| {
            lose(head, "x-content-type-options");
        })
    ),
    fault!(
        "warning",
        "warnings are lost",
        ["warnings-pass"],
        Damage::Head(|head| {
            lose(head, "warning");
        })
    ),
    fault!(
        "plain",
        "nothing is compressed",
        ["gzip-long"],
        Damage::Request(|parts| {
            parts.headers.remove(ACCEPT_ENCODING);
        })
    ),
    fault!(
        "location",
        "every answer has a Location",
        ["no-redirects"],
        Damage::Head(|head| {
            head.headers.insert(LOCATION, HeaderValue::from_static("/"));
        })
    ),
    // Bodies of errors.
    fault!(
        "reason",
        "a Status loses its reason",
        ["get-missing"],
        Damage::Body(|body| {
            remove(body, "", "reason");
        })
    ),
    fault!(
        "details",
        "a Status loses its details",
        ["get-missing"],
        Damage::Body(|body| {
            remove(body, "", "details");
        })
    ),
    fault!(
        "bodycode",
        "a Status tells another code",
        ["get-missing"],
        Damage::Body(|body| {
            replace(body, "/code", json!(500));
        })
    ),
    fault!(
        "causes",
        "details lose their causes",
        ["list-match-without-version"],
        Damage::Body(|body| {
            remove(body, "/details", "causes");
        })
    ),
    // Bodies of reads.
    fault!(
        "nullitems",
        "an empty list is null",
        ["list-empty"],
        Damage::Body(|body| {
            if body.pointer("/items") == Some(&json!([])) {
                replace(body, "/items", Value::Null);
            }
        })
    ),
    fault!(
        "nolistversion",
        "a list has no resourceVersion",
        ["list-empty"],
        Damage::Body(|body| {
            if body.get("items").is_some() {
                remove(body, "/metadata", "resourceVersion");
            }
        })
    ),
    fault!(
        "stalelist",
        "a list's resourceVersion is old",
        ["list-envelope"],
        Damage::Body(|body| {
            if body.get("items").is_some() {
                replace(body, "/metadata/resourceVersion", json!("1"));
            }
        })
    ),
    fault!(
        "staleobject",
        "an object's resourceVersion is old",
        ["version-grows"],
        Damage::Body(|body| {
            if body.get("spec").is_some() {
                replace(body, "/metadata/resourceVersion", json!("1"));
            }
        })
    ),
    fault!(
        "nocontinue",
        "a page loses its continue token",
        ["list-pages"],
        Damage::Body(|body| {
            remove(body, "/metadata", "continue");
        })
    ),
    fault!(
        "remaining",
        "a page loses remainingItemCount",
        ["list-pages"],
        Damage::Body(|body| {
            remove(body, "/metadata", "remainingItemCount");
        })
    ),
    fault!(
        "order",
        "a list is in reverse order",
        ["list-envelope"],
        Damage::Body(|body| {
            if let Some(Value::Array(items)) = body.get_mut("items") {
                items.reverse();
            }
        })
    ),
    fault!(
        "owner",
        "ownerReferences are lost",
        ["metadata-keeps-owners"],
        Damage::Body(|body| {
            remove(body, "/metadata", "ownerReferences");
            remove(body, "/items/0/metadata", "ownerReferences");
        })
    ),
    fault!(
        "kind",
        "an object has no kind",
        ["get-one"],
        Damage::Body(|body| {
            remove(body, "", "kind");
        })
    ),
    fault!(
        "partialkind",
        "metadata are given the whole kind",
        ["metadata-of-one"],
        Damage::Body(|body| {
            if body["kind"] == "PartialObjectMetadata" {
                replace(body, "/kind", json!("Flunder"));
            }
        })
    ),
    fault!(
        "tablerows",
        "an empty table has null rows",
        ["table-empty"],
        Damage::Body(|body| {
            if body.pointer("/rows") == Some(&json!([])) {
                replace(body, "/rows", Value::Null);
            }
        })
    ),
    fault!(
        "rowobject",
        "rows carry no object",
        ["table-of-list"],
        Damage::Body(|body| {
            remove(body, "/rows/0", "object");
        })
    ),
    // Discovery and OpenAPI.
    fault!(
        "verbs",
        "verbs are not sorted",
        ["discovery-resources"],
        Damage::Body(|body| {
            if let Some(Value::Array(verbs)) = body.pointer_mut("/resources/0/verbs") {
                verbs.reverse();
            }
        })
    ),
    fault!(
        "singular",
        "singularName is left out",
        ["discovery-resources"],
        Damage::Body(|body| {
            remove(body, "/resources/0", "singularName");
        })
    ),
    fault!(
        "openapipatch",
        "OpenAPI has no PATCH operation",
        ["openapi-v3-patch"],
        Damage::Body(|body| {
            if let Some(Value::Object(paths)) = body.get_mut("paths") {
                for path in paths.values_mut().filter_map(Value::as_object_mut) {
                    path.remove("patch");
                }
            }
        })
    ),
    fault!(
        "openapikey",
        "keys of the index begin with a slash",
        ["openapi-v3-index"],
        Damage::Body(|body| {
            if let Some(Value::Object(paths)) = body.get_mut("paths") {
                *paths = std::mem::take(paths)
                    .into_iter()
                    .map(|(path, value)| (format!("/{path}"), value))
                    .collect();
            }
        })
    ),
    // Requests.
    fault!(
        "nolabels",
        "the label selector is ignored",
        ["label-selectors"],
        Damage::Request(|parts| {
            without_parameter(parts, "labelSelector");
        })
    ),
    fault!(
        "nofields",
        "the field selector is ignored",
        ["field-selectors"],
        Damage::Request(|parts| {
            without_parameter(parts, "fieldSelector");
        })
    ),
    fault!(
        "nolimit",
        "the limit is ignored",
        ["list-pages"],
        Damage::Request(|parts| {
            without_parameter(parts, "limit");
        })
    ),
    fault!(
        "norestart",
        "the continue token is ignored",
        ["list-pages"],
        Damage::Request(|parts| {
            without_parameter(parts, "continue");
        })
    ),
    fault!(
        "noexact",
        "resourceVersionMatch is ignored",
        ["list-exact"],
        Damage::Request(|parts| {
            without_parameter(parts, "resourceVersionMatch");
        })
    ),
    fault!(
        "nowatchlist",
        "sendInitialEvents is ignored",
        ["watchlist"],
        Damage::Request(|parts| {
            without_parameter(parts, "sendInitialEvents");
            without_parameter(parts, "resourceVersionMatch");
        })
    ),
    fault!(
        "noaccept",
        "Accept is ignored",
        ["metadata-of-one"],
        Damage::Request(|parts| {
            parts.headers.remove(ACCEPT);
        })
    ),
    fault!(
        "nonematch",
        "If-None-Match is ignored",
        ["discovery-etag"],
        Damage::Request(|parts| {
            parts.headers.remove(IF_NONE_MATCH);
        })
    ),
    fault!(
        "anybody",
        "everybody is an administrator",
        ["forbidden"],
        Damage::Request(|parts| {
            parts
                .headers
                .insert("x-remote-group", HeaderValue::from_static("system:masters"));
        })
    ),
    // Events.
    fault!(
        "nobookmark",
        "bookmarks are not sent",
        ["watchlist"],
        Damage::Events(|_, event| {
            if has_type(&event, "BOOKMARK") {
                Vec::new()
            } else {
                vec![event]
            }
        })
    ),
    fault!(
        "noannotation",
        "the last initial bookmark is like any other",
        ["watchlist"],
        Damage::Events(|_, mut event| {
            remove(&mut event, "/object/metadata", "annotations");
            vec![event]
        })
    ),
    fault!(
        "bookmarkkind",
        "a bookmark has no kind",
        ["watchlist"],
        Damage::Events(|_, mut event| {
            if has_type(&event, "BOOKMARK") {
                remove(&mut event, "/object", "kind");
            }
            vec![event]
        })
    ),
    fault!(
        "dropped",
        "a MODIFIED event is dropped",
        ["watch-from-version"],
        Damage::Events(|_, event| {
            if has_type(&event, "MODIFIED") {
                Vec::new()
            } else {
                vec![event]
            }
        })
    ),
    fault!(
        "twice",
        "events are sent twice",
        ["watch-from-version"],
        Damage::Events(|_, event| { vec![event.clone(), event] })
    ),
    fault!(
        "swapped",
        "two events change places",
        ["watch-from-version"],
        Damage::Events(|earlier_events, event| {
            if earlier_events.is_empty() {
                earlier_events.push(event);
                return Vec::new();
            }
            let first = earlier_events.pop();
            std::iter::once(event).chain(first).collect()
        })
    ),
    fault!(
        "oldversion",
        "DELETED carries the version before",
        ["watch-deleted-version"],
        Damage::Events(|earlier_events, event| {
            let mut sent = event.clone();
            if has_type(&event, "DELETED")
                && let Some(version) = earlier_events
                    .first()
                    .and_then(|last| last.pointer("/object/metadata/resourceVersion"))
            {
                replace(
                    &mut sent,
                    "/object/metadata/resourceVersion",
                    version.clone(),
                );
            }
            *earlier_events = vec![event];
            vec![sent]
        })
    ),
    fault!(
        "notgone",
        "leaving a selector is MODIFIED",
        ["selector-transitions"],
        Damage::Events(|_, mut event| {
            if has_type(&event, "DELETED") {
                replace(&mut event, "/type", json!("MODIFIED"));
            }
            vec![event]
        })
    ),
    fault!(
        "eventowner",
        "events lose ownerReferences",
        ["watch-metadata-keeps-owners"],
        Damage::Events(|_, mut event| {
            remove(&mut event, "/object/metadata", "ownerReferences");
            vec![event]
        })
    ),
    fault!(
        "errorcode",
        "an ERROR event has no code",
        ["watch-too-old"],
        Damage::Events(|_, mut event| {
            if has_type(&event, "ERROR") {
                remove(&mut event, "/object", "code");
            }
            vec![event]
        })
    ),
    fault!(
        "silenterror",
        "an ERROR event is left out",
        ["watch-too-old"],
        Damage::Events(|_, event| {
            if has_type(&event, "ERROR") {
                Vec::new()
            } else {
                vec![event]
            }
        })
    ),
];
