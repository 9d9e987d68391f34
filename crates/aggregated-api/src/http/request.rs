//! Reads the verb, resource, namespace and name of a request from its method and URL, as
//! `k8s.io/apiserver/pkg/endpoints/request` does.

use http::{Method, Uri};
use percent_encoding::percent_decode_str;
use runtime_kit::names::path_segment_errors;
use tokio_util::sync::CancellationToken;

use crate::auth::Attributes;
use crate::codec::negotiate::ResponseKind;
use crate::options::{FieldSelector, ListOptions, Query};
use crate::registry::resource::SCALE;

/// The path segment that marks a batch, in the place of an object's name. It is not a valid DNS name, so by default no object
/// can have it.
const BATCH_NAME: &str = "_batch";

/// Cancelled when the server shuts down, so that watches end. In the extensions of every request.
#[derive(Clone, Debug)]
pub struct ShutdownToken(pub CancellationToken);

/// In the extensions of a response whose size is not known, but which is no watch. So its client has
/// only a limited time to read it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FiniteStream;

/// A request for an API object or collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ResourceRequest {
    /// Verb, as in RBAC rules. Empty for an HTTP method that has none, such as OPTIONS.
    pub(crate) verb: &'static str,
    pub(crate) group: String,
    pub(crate) version: String,
    /// Namespace, empty when the path has none.
    pub(crate) namespace: String,
    /// Whether the path has a namespace.
    pub(crate) namespaced: bool,
    pub(crate) resource: String,
    /// Object name, empty for a collection.
    pub(crate) name: String,
    /// Subresource, empty for the main resource. Includes all further segments of the path.
    pub(crate) subresource: String,
    /// Whether the path has the deprecated prefix `watch/`.
    pub(crate) watch_prefix: bool,
}

/// A parsed request. In the extensions of every request.
#[derive(Clone, Debug)]
pub(crate) struct RequestInfo {
    pub(crate) method: Method,
    /// Decoded path.
    pub(crate) path: String,
    /// Decoded query.
    pub(crate) query: Query,
    /// The API object or collection. `None` for other paths, such as discovery.
    pub(crate) resource: Option<ResourceRequest>,
}

impl RequestInfo {
    pub(crate) fn parse(method: &Method, uri: &Uri) -> Self {
        let path = percent_decode_str(uri.path())
            .decode_utf8_lossy()
            .into_owned();
        let query = Query::parse(uri.query().unwrap_or_default());
        Self {
            resource: ResourceRequest::parse(method, &path, &query),
            method: method.clone(),
            path,
            query,
        }
    }

    /// The verb, as in RBAC rules. Empty if the request is not for an API object or collection.
    pub(crate) fn verb(&self) -> &'static str {
        self.resource.as_ref().map_or("", |request| request.verb)
    }

    /// The kind of the response's body, which decides the formats that the client can ask for.
    pub(crate) fn response_kind(&self) -> ResponseKind {
        let Some(request) = &self.resource else {
            return ResponseKind::Plain;
        };
        match (request.verb, request.subresource.as_str()) {
            ("watch", _) => ResponseKind::Watch,
            ("list" | "deletecollection", _) => ResponseKind::List,
            ("create", subresource) if !subresource.is_empty() => ResponseKind::Subresource,
            ("create" | "delete", _) => ResponseKind::Object,
            (_, SCALE) => ResponseKind::Plain,
            _ => ResponseKind::Object,
        }
    }

    /// The attributes for the authorizer.
    pub(crate) fn attributes(&self) -> Attributes {
        let Some(request) = &self.resource else {
            return Attributes::NonResource {
                verb: self.method.as_str().to_lowercase(),
                path: self.path.clone(),
            };
        };
        let mut name = request.name.clone();
        // A list or watch of one name is authorized for that name. As in kube-apiserver, that does not hold for the prefix
        // `watch/`.
        let reads_collection = name.is_empty() && matches!(request.verb, "list" | "watch");
        if reads_collection
            && !request.watch_prefix
            && let Some(selected) = selected_name(&self.query)
        {
            name = selected;
        }
        request.attributes(name)
    }
}

impl ResourceRequest {
    /// The attributes for the authorizer, with this name.
    pub(crate) fn attributes(&self, name: String) -> Attributes {
        let subresource = self.subresource.split('/').next();
        Attributes::Resource {
            verb: self.verb.to_owned(),
            group: self.group.clone(),
            version: self.version.clone(),
            resource: self.resource.clone(),
            subresource: subresource.unwrap_or_default().to_owned(),
            namespace: self.namespace.clone(),
            name,
        }
    }

    /// Whether this is a batch: a POST to `RESOURCE/_batch/SUBRESOURCE`, which has many requests in its body.
    pub(crate) fn is_batch(&self) -> bool {
        self.verb == "create" && self.name == BATCH_NAME && !self.subresource.is_empty()
    }

    /// Parses `/apis/GROUP/VERSION[/watch][/namespaces/NAMESPACE]/RESOURCE[/NAME[/SUBRESOURCE]]`. Returns `None` for any other
    /// path.
    fn parse(method: &Method, path: &str, query: &Query) -> Option<Self> {
        let parts: Vec<_> = path.trim_matches('/').split('/').collect();
        let ["apis", group, version, rest @ ..] = parts.as_slice() else {
            return None;
        };
        let (watch_prefix, rest) = match rest {
            ["watch", rest @ ..] => (true, rest),
            rest => (false, rest),
        };
        let (namespace, namespaced, rest) = match rest {
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, true, rest),
            rest => ("", false, rest),
        };
        let [resource, rest @ ..] = rest else {
            return None;
        };
        let name = rest.first().copied().unwrap_or_default();
        let subresource = rest.get(1..).unwrap_or_default().join("/");
        let is_collection = name.is_empty();
        // As in kube-apiserver, a GET of a name is never a watch.
        let is_watch = is_collection && query.flag("watch");
        let verb = match *method {
            // As in kube-apiserver, this holds for every method. The handler then refuses all but GET.
            _ if watch_prefix => "watch",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE if is_collection => "deletecollection",
            Method::DELETE => "delete",
            Method::GET | Method::HEAD if is_watch => "watch",
            Method::GET | Method::HEAD if is_collection => "list",
            Method::GET | Method::HEAD => "get",
            _ => "",
        };
        Some(Self {
            verb,
            group: (*group).to_owned(),
            version: (*version).to_owned(),
            namespace: namespace.to_owned(),
            namespaced,
            resource: (*resource).to_owned(),
            name: name.to_owned(),
            subresource,
            watch_prefix,
        })
    }
}

/// The only name that a field selector selects; `None` if an option of the query is invalid.
fn selected_name(query: &Query) -> Option<String> {
    ListOptions::check_syntax(query).ok()?;
    let fields = FieldSelector::parse(query.get("fieldSelector")?).ok()?;
    let name = fields.exact_name()?;
    path_segment_errors(name)
        .is_empty()
        .then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(method: &Method, uri: &str) -> RequestInfo {
        RequestInfo::parse(method, &uri.parse().unwrap())
    }

    fn summary(info: &RequestInfo) -> String {
        match &info.resource {
            None => "other".to_owned(),
            Some(r) => {
                format!(
                    "{} {}/{} ns={} name={} sub={}",
                    r.verb, r.group, r.resource, r.namespace, r.name, r.subresource
                )
            },
        }
    }

    /// The paths have the group `g`, the resource `ks`, the namespace `n` and the object `x`.
    #[test]
    fn paths_and_methods_become_verbs_and_resources() {
        for (method, uri, expected) in [
            (Method::GET, "/apis", "other"),
            (Method::GET, "/apis/g/v1", "other"),
            (Method::GET, "/healthz", "other"),
            (Method::GET, "/apis/g/v1/ks", "list g/ks ns= name= sub="),
            (
                Method::GET,
                "/apis/g/v1/ks?watch=true",
                "watch g/ks ns= name= sub=",
            ),
            (
                Method::GET,
                "/apis/g/v1/ks?watch=0",
                "list g/ks ns= name= sub=",
            ),
            (
                Method::GET,
                "/apis/g/v1/watch/namespaces/n/ks",
                "watch g/ks ns=n name= sub=",
            ),
            (
                Method::GET,
                "/apis/g/v1/watch/namespaces/n/ks/x",
                "watch g/ks ns=n name=x sub=",
            ),
            (
                Method::DELETE,
                "/apis/g/v1/watch/namespaces/n/ks/x",
                "watch g/ks ns=n name=x sub=",
            ),
            (
                Method::GET,
                "/apis/g/v1/namespaces/n/ks/x?watch=true",
                "get g/ks ns=n name=x sub=",
            ),
            (
                Method::GET,
                "/apis/g/v1/namespaces/n/ks/x",
                "get g/ks ns=n name=x sub=",
            ),
            (
                Method::POST,
                "/apis/g/v1/namespaces/n/ks/x/renew",
                "create g/ks ns=n name=x sub=renew",
            ),
            (
                Method::PUT,
                "/apis/g/v1/namespaces/n/ks/x",
                "update g/ks ns=n name=x sub=",
            ),
            (
                Method::DELETE,
                "/apis/g/v1/namespaces/n/ks",
                "deletecollection g/ks ns=n name= sub=",
            ),
            (
                Method::DELETE,
                "/apis/g/v1/namespaces/n/ks/x",
                "delete g/ks ns=n name=x sub=",
            ),
        ] {
            assert_eq!(summary(&parse(&method, uri)), expected, "{method} {uri}");
        }
    }

    // Outcomes of `NewRequestInfo` of k8s.io/apiserver/pkg/endpoints/request/requestinfo.go.
    #[test]
    fn a_list_or_watch_of_one_name_is_authorized_for_that_name() {
        let collection = "/apis/g/v1/namespaces/n/ks";
        let one = "fieldSelector=metadata.name%3Dx";
        // `expected` is the verb and the name that are authorized. An invalid option or name leaves the name empty.
        for (method, path, query, expected) in [
            (
                Method::GET,
                collection,
                format!("watch=1&{one}"),
                ("watch", "x"),
            ),
            (Method::GET, collection, one.to_owned(), ("list", "x")),
            (
                Method::GET,
                collection,
                format!("{one}&limit=a"),
                ("list", ""),
            ),
            (Method::GET, collection, format!("{one}%2Fy"), ("list", "")),
            (
                Method::DELETE,
                collection,
                one.to_owned(),
                ("deletecollection", ""),
            ),
            (
                Method::GET,
                "/apis/g/v1/watch/namespaces/n/ks",
                one.to_owned(),
                ("watch", ""),
            ),
        ] {
            let info = parse(&method, &format!("{path}?{query}"));
            let Attributes::Resource { verb, name, .. } = info.attributes() else {
                panic!("a resource request");
            };
            assert_eq!((verb.as_str(), name.as_str()), expected, "{query:?}");
        }
    }

    #[test]
    fn paths_below_a_subresource_are_authorized_as_the_subresource() {
        let path = "/apis/g/v1/namespaces/n/ks/x/status/more";
        let info = parse(&Method::GET, path);
        let Attributes::Resource { subresource, .. } = info.attributes() else {
            panic!("a resource request");
        };
        assert_eq!(subresource, "status");
    }
}
