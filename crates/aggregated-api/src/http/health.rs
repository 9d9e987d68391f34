//! Serves `/healthz`, `/livez` and `/readyz`, with the texts of `k8s.io/apiserver/pkg/server/healthz`.

use std::sync::Arc;

use axum::body::Body;
use http::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Response, StatusCode};

use crate::options::Query;

/// A check of `/readyz`. An error is the reason why the server is not ready.
pub type ReadyCheck = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Name of the check that always passes.
const PING: &str = "ping";
const ENDPOINTS: [&str; 3] = ["healthz", "livez", "readyz"];

/// The checks of a server. `/livez` and `/healthz` have only `ping`.
pub(super) struct Health {
    /// All checks with their names, in this order: `ping`, the other required checks, and the role checks. [`Self::can_serve`]
    /// and [`Self::checks_of`] rely on that order, because each takes the start of the list.
    checks: Vec<(String, ReadyCheck)>,
    /// The number of checks, from the first one, that must pass before the server handles requests.
    required: usize,
}

impl Health {
    /// All `checks` must pass before the server handles requests. `role_checks` only say whether this replica should get
    /// requests, so they affect nothing but `/readyz`.
    pub(super) fn new(
        checks: Vec<(String, ReadyCheck)>,
        role_checks: Vec<(String, ReadyCheck)>,
    ) -> Self {
        let ping: ReadyCheck = Arc::new(|| Ok(()));
        // The first check is `ping`.
        let required = 1 + checks.len();
        let checks = std::iter::once((PING.to_owned(), ping))
            .chain(checks)
            .chain(role_checks)
            .collect();
        Self { checks, required }
    }

    /// Whether the server can handle requests.
    pub(super) fn can_serve(&self) -> bool {
        self.checks
            .iter()
            .take(self.required)
            .all(|(_, check)| check().is_ok())
    }

    /// The paths of the three endpoints and of each of their checks, such as `/readyz/ping`.
    pub(super) fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for endpoint in ENDPOINTS {
            paths.push(format!("/{endpoint}"));
            for (name, _) in self.checks_of(endpoint) {
                paths.push(format!("/{endpoint}/{name}"));
            }
        }
        paths
    }

    /// The checks of an endpoint: all for `readyz`, and otherwise only `ping`.
    fn checks_of(&self, endpoint: &str) -> &[(String, ReadyCheck)] {
        if endpoint == "readyz" {
            &self.checks
        } else {
            self.checks.get(..1).unwrap_or_default()
        }
    }

    /// Responds for a whole endpoint, such as `/readyz`, or for a single check, such as `/readyz/ping`. Returns `None` for
    /// any other path.
    pub(super) fn respond(&self, path: &str, query: &Query) -> Option<Response<Body>> {
        let relative = path.strip_prefix('/')?;
        let (endpoint, check_name) = match relative.split_once('/') {
            Some((endpoint, check_name)) => (endpoint, Some(check_name)),
            None => (relative, None),
        };
        if !ENDPOINTS.contains(&endpoint) {
            return None;
        }
        let checks = self.checks_of(endpoint);
        match check_name {
            None => Some(run_all(endpoint, checks, query)),
            Some(name) => find_check(checks, name).map(run_one),
        }
    }
}

fn find_check<'a>(checks: &'a [(String, ReadyCheck)], wanted: &str) -> Option<&'a ReadyCheck> {
    let (_, check) = checks.iter().find(|(name, _)| name == wanted)?;
    Some(check)
}

/// Runs a single check. The response has the reason of a failure.
fn run_one(check: &ReadyCheck) -> Response<Body> {
    match check() {
        Ok(()) => text(StatusCode::OK, "ok".to_owned()),
        Err(why) => failed(format!("internal server error: {why}\n")),
    }
}

/// Runs all checks of an endpoint. The request needs no authorization, so the reasons of failures go only to the log.
fn run_all(endpoint: &str, checks: &[(String, ReadyCheck)], query: &Query) -> Response<Body> {
    let excluded: Vec<_> = query.all("exclude").collect();
    let mut lines = String::new();
    let mut has_failed = false;
    for (name, check) in checks {
        let line = if excluded.contains(&name.as_str()) {
            format!("[+]{name} excluded: ok\n")
        } else if let Err(why) = check() {
            tracing::info!(check = name, why, "{endpoint} check failed");
            has_failed = true;
            format!("[-]{name} failed: reason withheld\n")
        } else {
            format!("[+]{name} ok\n")
        };
        lines.push_str(&line);
    }
    if let Some(warning) = warning_of_unknown(checks, &excluded) {
        lines.push_str(&warning);
    }
    if has_failed {
        return failed(format!("{lines}{endpoint} check failed\n"));
    }
    if query.get("verbose").is_none() {
        return text(StatusCode::OK, "ok".to_owned());
    }
    text(StatusCode::OK, format!("{lines}{endpoint} check passed\n"))
}

/// The line that names those of the `excluded` checks which do not exist, if there are any.
fn warning_of_unknown(checks: &[(String, ReadyCheck)], excluded: &[&str]) -> Option<String> {
    let mut unknown: Vec<_> = excluded
        .iter()
        .filter(|name| find_check(checks, name).is_none())
        .map(|name| format!("{name:?}"))
        .collect();
    if unknown.is_empty() {
        return None;
    }
    unknown.sort();
    unknown.dedup();
    let names = unknown.join(",");
    Some(format!(
        "warn: some health checks cannot be excluded: no matches for {names}\n"
    ))
}

fn failed(body: String) -> Response<Body> {
    text(StatusCode::INTERNAL_SERVER_ERROR, body)
}

/// Plain text; the header `X-Content-Type-Options` keeps browsers from guessing another type.
pub(super) fn text(status: StatusCode, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    /// The status and body of the response from a server whose check "store" fails.
    async fn ask(path: &str, query: &str) -> Option<(u16, String)> {
        let failing: ReadyCheck = Arc::new(|| Err("not yet".to_owned()));
        let health = Health::new(vec![("store".to_owned(), failing)], Vec::new());
        let response = health.respond(path, &Query::parse(query))?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        Some((status, String::from_utf8(body.to_vec()).unwrap()))
    }

    #[test]
    fn a_failed_role_check_does_not_prevent_serving() {
        let failing = || -> ReadyCheck { Arc::new(|| Err("not yet".to_owned())) };
        let waiting = Health::new(vec![("store".to_owned(), failing())], Vec::new());
        assert!(!waiting.can_serve());
        let standby = Health::new(Vec::new(), vec![("role".to_owned(), failing())]);
        assert!(standby.can_serve());
        let readyz = standby.respond("/readyz", &Query::parse("")).unwrap();
        assert_eq!(readyz.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    /// The expected texts are those of `handleRootHealth` and `adaptCheckToHandler` in `k8s.io/apiserver`.
    #[tokio::test]
    async fn a_failed_check_affects_only_readyz() {
        for (path, query, expected) in [
            ("/healthz", "", Some((200, "ok"))),
            (
                "/livez",
                "verbose",
                Some((200, "[+]ping ok\nlivez check passed\n")),
            ),
            (
                "/readyz",
                "",
                Some((
                    500,
                    "[+]ping ok\n[-]store failed: reason withheld\nreadyz check failed\n",
                )),
            ),
            ("/readyz", "exclude=store", Some((200, "ok"))),
            (
                "/readyz",
                "verbose&exclude=store&exclude=x",
                Some((
                    200,
                    "[+]ping ok\n[+]store excluded: ok\nwarn: some health checks cannot be excluded: no matches for \"x\"\nreadyz check passed\n",
                )),
            ),
            ("/readyz/ping", "", Some((200, "ok"))),
            (
                "/readyz/store",
                "",
                Some((500, "internal server error: not yet\n")),
            ),
            ("/livez/store", "", None),
            ("/livez/", "", None),
            ("/health", "", None),
        ] {
            let expected = expected.map(|(status, body)| (status, body.to_owned()));
            assert_eq!(ask(path, query).await, expected, "{path}?{query}");
        }
    }
}
