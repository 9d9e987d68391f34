//! Chooses the format of a response from the `Accept` header and the query, as
//! `k8s.io/apiserver/pkg/endpoints/handlers/negotiation` does. It also reads the format of a request's body.

use std::borrow::Cow;

use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};

use super::decode::Format;
use super::protobuf;
use crate::error::ApiError;
use crate::options::Query;

/// How the body of a response is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Representation {
    pub(crate) format: Format,
    /// The whole object, its metadata or a table.
    pub(crate) view: View,
    /// Whether JSON is indented.
    pub(crate) pretty: bool,
    /// What each row of a table contains of its object.
    pub(crate) include: IncludeObject,
}

impl Representation {
    /// Whether the client asks for the format in which the cache has objects.
    pub(crate) fn is_compact_json(self) -> bool {
        self.format == Format::Json && !self.pretty
    }
}

/// The part of an object or list that a response contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    Whole,
    Table(MetaVersion),
    /// `meta.k8s.io` `PartialObjectMetadata`, or its list for a list.
    Metadata(MetaVersion),
}

/// How much of its object a table row contains (`includeObject`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    None,
    Metadata,
    Object,
}

/// A version of the group `meta.k8s.io`. Tables and metadata are the same in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetaVersion {
    V1,
    V1Beta1,
}

impl MetaVersion {
    pub(crate) fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "meta.k8s.io/v1",
            Self::V1Beta1 => "meta.k8s.io/v1beta1",
        }
    }
}

/// What a successful response contains. It determines which [`View`]s a client can request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    Object,
    List,
    Watch,
    /// The body of a subresource. A client can request a table, but then gets 406 from the handler.
    Subresource,
    /// Anything else, such as discovery. It has only the whole view.
    Plain,
}

/// The result of content negotiation, which happens once per request.
#[derive(Clone, Debug)]
pub(crate) struct Negotiated {
    /// Representation of a successful response, or the error if the client accepts none.
    pub(crate) success: Result<Representation, ApiError>,
    /// Representation of an error response. It is `None` if the client accepts none, and so gets JSON.
    pub(crate) error: Option<Representation>,
}

impl Negotiated {
    /// Reads `Accept` and the query.
    pub(crate) fn new(headers: &HeaderMap, query: &Query, kind: ResponseKind) -> Self {
        let success = negotiate(headers, query, kind);
        let error = match &success {
            // Negotiating again would give the same result. That is not true for a watch, whose errors can be YAML
            // although its events cannot.
            Ok(chosen) if chosen.view == View::Whole && kind != ResponseKind::Watch => {
                Some(*chosen)
            },
            _ => negotiate(headers, query, ResponseKind::Plain).ok(),
        };
        Self { success, error }
    }
}

/// One of the media types in an `Accept` header.
struct Clause<'a> {
    media: &'a str,
    quality: f32,
    parameters: Vec<(&'a str, Cow<'a, str>)>,
}

impl Clause<'_> {
    fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(k, _)| *k == name)
            .map(|(_, v)| v.as_ref())
    }
}

/// Parses an `Accept` header, and sorts its clauses by the client's preference.
fn clauses(accept: &str) -> Vec<Clause<'_>> {
    let mut clauses: Vec<_> = accept
        .split(',')
        .map(str::trim)
        .filter(|clause| !clause.is_empty())
        .map(|clause| {
            let mut parts = clause.split(';').map(str::trim);
            let media = parts.next().unwrap_or_default();
            let parameters: Vec<_> = parts
                .filter_map(|part| part.split_once('='))
                .map(|(k, v)| (k.trim(), Cow::Borrowed(v.trim().trim_matches('"'))))
                .collect();
            let quality = parameters
                .iter()
                .find(|(k, _)| *k == "q")
                .and_then(|(_, v)| v.parse().ok())
                .unwrap_or(1.0);
            Clause {
                media,
                quality,
                parameters,
            }
        })
        .collect();
    clauses.sort_by(|a, b| b.quality.total_cmp(&a.quality));
    clauses
}

/// All `Accept` header lines as one.
pub(crate) fn accept_header(headers: &HeaderMap) -> String {
    let lines: Vec<_> = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .collect();
    lines.join(",")
}

/// Chooses the representation of a response.
///
/// # Errors
/// 406 when the client accepts nothing that the server supports, or requests the metadata of a list for one object
/// or the reverse. 400 for an unknown `includeObject`.
fn negotiate(
    headers: &HeaderMap,
    query: &Query,
    kind: ResponseKind,
) -> Result<Representation, ApiError> {
    let include = include_object(query)?;
    let pretty = wants_indentation(headers, query);
    let accept = accept_header(headers);
    if accept.is_empty() {
        return Ok(Representation {
            format: Format::Json,
            view: View::Whole,
            pretty,
            include,
        });
    }
    for clause in clauses(&accept) {
        let format = match clause.media {
            "application/json" | "*/*" | "application/*" => Format::Json,
            "application/yaml" if kind != ResponseKind::Watch => Format::Yaml,
            protobuf::MEDIA_TYPE => Format::Protobuf,
            _ => continue,
        };
        if let Some(view) = view_of(&clause, kind)? {
            // Only metadata is available in protobuf.
            if format == Format::Protobuf && !matches!(view, View::Metadata(_)) {
                continue;
            }
            return Ok(Representation {
                format,
                view,
                pretty,
                include,
            });
        }
    }
    let accepted = if kind == ResponseKind::Watch {
        "application/json, application/json;stream=watch"
    } else {
        "application/json, application/yaml"
    };
    Err(ApiError::not_acceptable(format!(
        "only the following media types are accepted: {accepted}"
    )))
}

/// Whether JSON is indented. The parameter `pretty` decides. If it is absent, JSON is indented for curl, wget and
/// browsers, because people read their output.
fn wants_indentation(headers: &HeaderMap, query: &Query) -> bool {
    if let Some(text) = query.get("pretty").filter(|text| !text.is_empty()) {
        // These are the true values of Go's `strconv.ParseBool`.
        return matches!(text, "1" | "t" | "T" | "true" | "TRUE" | "True");
    }
    let agent = headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    ["curl", "Wget", "Mozilla/5.0"]
        .iter()
        .any(|program| agent.starts_with(program))
}

fn include_object(query: &Query) -> Result<IncludeObject, ApiError> {
    match query.get("includeObject").unwrap_or_default() {
        "" | "Metadata" => Ok(IncludeObject::Metadata),
        "None" => Ok(IncludeObject::None),
        "Object" => Ok(IncludeObject::Object),
        other => Err(ApiError::bad_request(format!(
            "unrecognized includeObject value: {other:?}"
        ))),
    }
}

/// The view that a clause requests. `None` if this kind of response does not have it.
fn view_of(clause: &Clause<'_>, kind: ResponseKind) -> Result<Option<View>, ApiError> {
    let Some(view) = clause.parameter("as") else {
        return Ok(Some(View::Whole));
    };
    let version = match (clause.parameter("g"), clause.parameter("v")) {
        (Some("meta.k8s.io"), Some("v1")) => MetaVersion::V1,
        (Some("meta.k8s.io"), Some("v1beta1")) => MetaVersion::V1Beta1,
        _ => return Ok(None),
    };
    match (view, kind) {
        (
            "Table",
            ResponseKind::Object
            | ResponseKind::List
            | ResponseKind::Watch
            | ResponseKind::Subresource,
        ) => Ok(Some(View::Table(version))),
        ("PartialObjectMetadata", ResponseKind::Object | ResponseKind::Watch)
        | ("PartialObjectMetadataList", ResponseKind::List) => Ok(Some(View::Metadata(version))),
        ("PartialObjectMetadata", ResponseKind::List) => Err(ApiError::not_acceptable(
            "you requested PartialObjectMetadata, but the requested object is a list",
        )),
        ("PartialObjectMetadataList", ResponseKind::Object) => Err(ApiError::not_acceptable(
            "you requested PartialObjectMetadataList, but the requested object is not a list",
        )),
        _ => Ok(None),
    }
}

/// Whether the client prefers aggregated discovery v2 to `APIGroupList`.
pub(crate) fn wants_aggregated_discovery(headers: &HeaderMap) -> bool {
    for clause in clauses(&accept_header(headers)) {
        if clause.media != "application/json" {
            continue;
        }
        match (
            clause.parameter("g"),
            clause.parameter("v"),
            clause.parameter("as"),
        ) {
            (Some("apidiscovery.k8s.io"), Some("v2"), Some("APIGroupDiscoveryList")) => {
                return true;
            },
            (None, None, None) => return false,
            _ => {},
        }
    }
    false
}

/// The media type of a request body, without parameters, lower case.
pub(crate) fn content_type(headers: &HeaderMap) -> String {
    headers
        .get(CONTENT_TYPE)
        .and_then(|v| v.to_str().ok())
        .and_then(|v| v.split(';').next())
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

/// The format of a create or update body.
///
/// # Errors
/// 415 for anything but JSON and YAML.
pub(crate) fn body_format(headers: &HeaderMap) -> Result<Format, ApiError> {
    match content_type(headers).as_str() {
        "" | "application/json" => Ok(Format::Json),
        "application/yaml" => Ok(Format::Yaml),
        _ => Err(ApiError::unsupported_media_type(&[
            "application/json",
            "application/yaml",
        ])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(accept: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, accept.parse().unwrap());
        headers
    }

    fn choose(accept: &str, kind: ResponseKind) -> Result<(Format, View), u16> {
        negotiate(&headers(accept), &Query::default(), kind)
            .map(|r| (r.format, r.view))
            .map_err(|e| e.code().as_u16())
    }

    #[test]
    fn clients_of_kubernetes_get_what_they_accept() {
        use Format::{Json, Protobuf, Yaml};
        use MetaVersion::{V1, V1Beta1};
        // This is what `kubectl get` accepts.
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        // This is what the garbage collector accepts.
        let gc = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
        for (accept, kind, expected) in [
            ("*/*", ResponseKind::List, Ok((Json, View::Whole))),
            (
                "application/vnd.kubernetes.protobuf,application/json",
                ResponseKind::Object,
                Ok((Json, View::Whole)),
            ),
            (
                "application/yaml",
                ResponseKind::Object,
                Ok((Yaml, View::Whole)),
            ),
            (table, ResponseKind::List, Ok((Json, View::Table(V1)))),
            (table, ResponseKind::Watch, Ok((Json, View::Table(V1)))),
            (gc, ResponseKind::List, Ok((Protobuf, View::Metadata(V1)))),
            (gc, ResponseKind::Object, Err(406)),
            (
                "application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json",
                ResponseKind::List,
                Ok((Json, View::Table(V1Beta1))),
            ),
            (
                "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
                ResponseKind::List,
                Err(406),
            ),
            (
                "application/json;as=Foo;g=x;v=y,application/json",
                ResponseKind::Object,
                Ok((Json, View::Whole)),
            ),
            ("text/html", ResponseKind::Object, Err(406)),
            ("application/yaml", ResponseKind::Watch, Err(406)),
            (
                "application/yaml;q=0.5, application/json",
                ResponseKind::Object,
                Ok((Json, View::Whole)),
            ),
        ] {
            assert_eq!(choose(accept, kind), expected, "{accept}");
        }
    }

    #[test]
    fn only_clients_that_accept_v2_get_aggregated_discovery() {
        for (accept, expected) in [
            (
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json",
                true,
            ),
            (
                "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList;profile=nopeer",
                true,
            ),
            (
                "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json",
                false,
            ),
            ("application/json", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            assert_eq!(wants_aggregated_discovery(&headers), expected, "{accept}");
        }
    }
}
