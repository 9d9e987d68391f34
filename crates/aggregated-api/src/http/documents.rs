//! Serves the discovery and OpenAPI documents, which tell clients what the API has.
//!
//! They are built once at the start. The large ones have an `ETag`, so that clients need not download them again.
//!
//! | path | document |
//! |---|---|
//! | `/` | all paths of the server |
//! | `/apis` | all groups; with *aggregated discovery*, if the client asks for it, also their resources |
//! | `/apis/GROUP`, `/apis/GROUP/VERSION` | the versions of one group, or the resources of one version |
//! | `/openapi/v2` | the schemas of all versions |
//! | `/openapi/v3` | an index with the URL of each version's document |
//! | `/openapi/v3/apis/GROUP/VERSION` | the schemas of one version |

use std::collections::HashMap;

use axum::body::Body;
use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, EXPIRES, HOST, HeaderValue, IF_NONE_MATCH,
    LAST_MODIFIED, LOCATION, VARY,
};
use http::{HeaderMap, Method, Response, StatusCode};
use jiff::{Span, Timestamp, tz::TimeZone};
use serde_json::{Value, json};

use super::compress::{accepts_gzip, gzip};
use super::response::{HandlerResult, json_bytes, raw_json, value};
use super::router::AuthorizedRequest;
use crate::codec::negotiate::{accept_header, wants_aggregated_discovery};
use crate::error::ApiError;
use crate::options::Query;
use crate::schema::discovery::{
    GroupDiscovery, GroupVersionDiscovery, aggregated_list, etag, group_list,
};
use crate::schema::openapi;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// An encoded document with its entity tag, which is a hash of it.
struct Document {
    body: Bytes,
    etag: String,
}

impl Document {
    fn new(value: &Value) -> Self {
        let body = Bytes::from(value.to_string());
        Self {
            etag: etag(&body),
            body,
        }
    }

    /// A document with a final newline, which the entity tag does not include.
    fn with_newline(value: &Value) -> Self {
        let Self { body, etag } = Self::new(value);
        Self {
            body: [&body[..], b"\n"].concat().into(),
            etag,
        }
    }
}

/// All discovery and OpenAPI documents of a server.
pub(super) struct Documents {
    versions: Vec<GroupVersionDiscovery>,
    /// `APIGroup` and `APIResourceList` by path. They stay unencoded, because each client chooses their format.
    unaggregated: HashMap<String, Value>,
    /// The document of aggregated discovery, which has all groups with their resources.
    aggregated: Document,
    openapi_v2: Document,
    /// Compressed once, because every kube-apiserver reads this large document.
    openapi_v2_gzip: Option<Bytes>,
    /// The document of each version, by path.
    openapi_v3: HashMap<String, Document>,
    openapi_v3_index: Document,
    /// When the documents were built, for `Last-Modified`.
    created: Timestamp,
    /// The document that lists all paths of the server.
    paths: Value,
}

impl Documents {
    /// `other_paths` are added to the list of all paths.
    pub(super) fn new(
        versions: Vec<GroupVersionDiscovery>,
        other_paths: Vec<String>,
        created: Timestamp,
    ) -> Self {
        let groups = GroupDiscovery::all(&versions);
        let mut unaggregated: HashMap<_, _> = groups
            .iter()
            .map(|group| (format!("/apis/{}", group.name()), group.document()))
            .collect();
        let mut openapi_v3 = HashMap::new();
        let mut index = serde_json::Map::new();
        for gv in &versions {
            let path = format!("apis/{}/{}", gv.group, gv.version);
            unaggregated.insert(format!("/{path}"), gv.resource_list());
            let document = Document::new(&openapi::v3(gv));
            index.insert(
                path.clone(),
                json!({"serverRelativeURL": format!("/openapi/v3/{path}?hash={}", document.etag)}),
            );
            openapi_v3.insert(format!("/openapi/v3/{path}"), document);
        }
        let mut paths = other_paths;
        paths.extend(["/apis", "/openapi/v2", "/openapi/v3"].map(ToOwned::to_owned));
        paths.extend(unaggregated.keys().chain(openapi_v3.keys()).cloned());
        paths.sort();
        let openapi_v2 = Document::new(&openapi::v2(&versions));
        Self {
            unaggregated,
            aggregated: Document::with_newline(&aggregated_list(&groups)),
            openapi_v2_gzip: gzip(&openapi_v2.body).ok(),
            openapi_v2,
            openapi_v3,
            openapi_v3_index: Document::new(&json!({"paths": index})),
            created,
            paths: json!({"paths": paths}),
            versions,
        }
    }

    /// Whether the server knows this path.
    pub(super) fn has(&self, path: &str) -> bool {
        matches!(path, "/" | "/index.html")
            || self.paths["paths"].as_array().is_some_and(|paths| {
                paths
                    .iter()
                    .any(|known| known == path.trim_end_matches('/'))
            })
    }

    /// Responds with the document at the request's path, or with 404. The body of the 404 is a `Status` if the path is in a
    /// served group, and otherwise the list of all paths.
    pub(super) fn respond(&self, request: &AuthorizedRequest, now: Timestamp) -> HandlerResult {
        let info = &request.info;
        let headers = &request.parts.headers;
        match info.path.as_str() {
            "/" | "/index.html" => Ok(raw_json(StatusCode::OK, &self.paths)),
            "/openapi/v2" => Ok(self.respond_with_openapi_v2(headers)),
            "/openapi/v3" => Ok(self.respond_with_openapi(&self.openapi_v3_index, headers)),
            path => {
                if let Some(document) = self.openapi_v3.get(path) {
                    return Ok(self.respond_with_openapi_v3(
                        path,
                        document,
                        headers,
                        &info.query,
                        now,
                    ));
                }
                match path.trim_end_matches('/') {
                    "/apis" => {
                        only_get(&info.method)?;
                        self.respond_with_groups(request)
                    },
                    path => self.respond_with_group_or_version(path, request),
                }
            },
        }
    }

    /// Responds with the discovery document of one group or version, or with 404.
    fn respond_with_group_or_version(
        &self,
        path: &str,
        request: &AuthorizedRequest,
    ) -> HandlerResult {
        if let Some(document) = self.unaggregated.get(path) {
            only_get(&request.info.method)?;
            return value(StatusCode::OK, document, request.representation.clone()?);
        }
        let is_in_served_group = path
            .rsplit_once('/')
            .is_some_and(|(group, _)| group != "/apis" && self.unaggregated.contains_key(group));
        if is_in_served_group {
            return Err(ApiError::unknown_resource());
        }
        Ok(raw_json(StatusCode::NOT_FOUND, &self.paths))
    }

    /// Responds to `/apis`: with all groups and their resources if the client asks for aggregated discovery, and otherwise
    /// with the list of groups.
    fn respond_with_groups(&self, request: &AuthorizedRequest) -> HandlerResult {
        let headers = &request.parts.headers;
        if wants_aggregated_discovery(headers) {
            let mut response = document_response(&self.aggregated, headers);
            let out = response.headers_mut();
            out.insert(VARY, HeaderValue::from_static("Accept"));
            out.insert(CACHE_CONTROL, HeaderValue::from_static("public"));
            // A 304 has no body, and must not get a content type.
            if out.contains_key(CONTENT_TYPE) {
                out.insert(CONTENT_TYPE, HeaderValue::from_static(AGGREGATED));
            }
            return Ok(response);
        }
        let representation = request.representation.clone()?;
        let authority = request
            .parts
            .uri
            .authority()
            .map(http::uri::Authority::as_str);
        let host = headers.get(HOST).and_then(|host| host.to_str().ok());
        let address = authority.or(host).unwrap_or_default();
        let list = group_list(&GroupDiscovery::all(&self.versions), address);
        value(StatusCode::OK, &list, representation)
    }

    /// Responds with the document of all versions, compressed if the client accepts gzip.
    fn respond_with_openapi_v2(&self, headers: &HeaderMap) -> Response<Body> {
        let mut response = if accepts_json(headers) {
            self.respond_with_openapi(&self.openapi_v2, headers)
        } else {
            not_acceptable()
        };
        if accepts_gzip(headers)
            && response.status() == StatusCode::OK
            && let Some(packed) = &self.openapi_v2_gzip
        {
            *response.body_mut() = Body::from(packed.clone());
            response
                .headers_mut()
                .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        let out = response.headers_mut();
        out.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
        out.append(VARY, HeaderValue::from_static("Accept"));
        response
    }

    /// Responds with the document of one version. If the URL has the document's hash, the client may cache it for ever. An
    /// outdated hash is redirected to the current one.
    fn respond_with_openapi_v3(
        &self,
        path: &str,
        document: &Document,
        headers: &HeaderMap,
        query: &Query,
        now: Timestamp,
    ) -> Response<Body> {
        let hash = query.get("hash").filter(|hash| !hash.is_empty());
        let mut response = if !accepts_json(headers) {
            not_acceptable()
        } else if hash.is_some_and(|hash| hash != document.etag) {
            redirect(path, &document.etag)
        } else {
            let mut response = self.respond_with_openapi(document, headers);
            if hash.is_some() {
                let out = response.headers_mut();
                out.insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
                // A year, which is the maximum of HTTP.
                insert_date(out, EXPIRES, now + Span::new().hours(365 * 24));
            }
            response
        };
        response
            .headers_mut()
            .insert(VARY, HeaderValue::from_static("Accept"));
        response
    }

    /// An OpenAPI document with `Last-Modified`.
    fn respond_with_openapi(&self, document: &Document, headers: &HeaderMap) -> Response<Body> {
        let mut response = document_response(document, headers);
        if response.status() == StatusCode::OK {
            insert_date(response.headers_mut(), LAST_MODIFIED, self.created);
        }
        response
    }
}

/// Fails with 405 for any method but GET.
pub(super) fn only_get(method: &Method) -> Result<(), ApiError> {
    if method == Method::GET {
        Ok(())
    } else {
        Err(ApiError::method_not_allowed())
    }
}

fn insert_date(headers: &mut HeaderMap, name: http::HeaderName, at: Timestamp) {
    let text = at
        .to_zoned(TimeZone::UTC)
        .strftime("%a, %d %b %Y %H:%M:%S GMT");
    if let Ok(date) = HeaderValue::from_str(&text.to_string()) {
        headers.insert(name, date);
    }
}

fn accepts_json(headers: &HeaderMap) -> bool {
    let accept = accept_header(headers);
    accept.is_empty()
        || accept.split(',').any(|clause| {
            let media = clause.split(';').next().unwrap_or_default().trim();
            matches!(media, "application/json" | "*/*" | "application/*")
        })
}

/// 406 without a body, as in `kube-openapi/pkg/handler3`.
fn not_acceptable() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NOT_ACCEPTABLE;
    response
}

/// The document, or 304 if the client has it.
fn document_response(document: &Document, headers: &HeaderMap) -> Response<Body> {
    let quoted = format!("\"{}\"", document.etag);
    let client_has_it = headers
        .get(IF_NONE_MATCH)
        .and_then(|v| v.to_str().ok())
        .is_some_and(|tags| tags.split(',').any(|tag| tag.trim() == quoted));
    let mut response = if client_has_it {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        json_bytes(StatusCode::OK, document.body.clone())
    };
    if let Ok(tag) = HeaderValue::from_str(&quoted) {
        response.headers_mut().insert(ETAG, tag);
    }
    response
}

fn redirect(path: &str, etag: &str) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(location) = HeaderValue::from_str(&format!("{path}?hash={etag}")) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}
