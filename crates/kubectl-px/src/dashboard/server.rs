//! The dashboard's HTTP server on loopback. It serves the files of the page and the JSON under
//! `api/`. Every path begins with a random *token*, which only the printed URL has, so that other
//! users of the machine cannot read the data.

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::spawn_local;
use uuid::Uuid;

use super::cluster::Cluster;
use super::question::Question;
use crate::terminal::print_warning;

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, content type and content.
const FILES: [(&str, &str, &str); 16] = [
    ("", HTML, include_str!("page/index.html")),
    ("icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("style.css", "text/css", include_str!("page/style.css")),
    ("app.js", SCRIPT, include_str!("page/app.js")),
    ("chart.js", SCRIPT, include_str!("page/chart.js")),
    ("dom.js", SCRIPT, include_str!("page/dom.js")),
    ("ends.js", SCRIPT, include_str!("page/ends.js")),
    ("exits.js", SCRIPT, include_str!("page/exits.js")),
    ("leases.js", SCRIPT, include_str!("page/leases.js")),
    ("overview.js", SCRIPT, include_str!("page/overview.js")),
    ("proxies.js", SCRIPT, include_str!("page/proxies.js")),
    ("scalers.js", SCRIPT, include_str!("page/scalers.js")),
    ("sites.js", SCRIPT, include_str!("page/sites.js")),
    ("usage.js", SCRIPT, include_str!("page/usage.js")),
    ("widgets.js", SCRIPT, include_str!("page/widgets.js")),
    ("why.js", SCRIPT, include_str!("page/why.js")),
];

/// With Trusted Types and no policy, the browser refuses to parse any string as HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

type Reply = Response<Full<Bytes>>;

pub(super) struct Server {
    cluster: Rc<Cluster>,
    /// The secret first segment of every path. It is not a cookie, because the browser would also
    /// send a cookie to other ports of this machine.
    token: String,
}

impl Server {
    pub(super) fn new(cluster: Rc<Cluster>) -> Self {
        let token = Uuid::new_v4().simple().to_string();
        Self { cluster, token }
    }

    pub(super) fn token(&self) -> &str {
        &self.token
    }

    pub(super) async fn serve(self, listener: TcpListener) -> ! {
        let server = Rc::new(self);
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    print_warning(&format!("cannot accept a connection: {error}"));
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    continue;
                },
            };
            let server = Rc::clone(&server);
            let service = service_fn(move |request| {
                let server = Rc::clone(&server);
                async move { Ok::<_, Infallible>(Box::pin(server.respond(request)).await) }
            });
            // The result of the connection is ignored. It fails when its page is closed, which
            // concerns nobody else.
            let mut builder = http1::Builder::new();
            builder.timer(TokioTimer::new());
            spawn_local(builder.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond<B>(&self, request: Request<B>) -> Reply {
        let (request, _) = request.into_parts();
        if !request.headers.get(header::HOST).is_some_and(is_loopback) {
            let text = "Open the dashboard as 127.0.0.1 or localhost.";
            return refuse(StatusCode::FORBIDDEN, text);
        }
        let path = request.uri.path().trim_start_matches('/').split_once('/');
        let Some((_, path)) = path.filter(|(token, _)| equals_in_constant_time(token, &self.token))
        else {
            let text = "Open the whole URL that kubectl px dashboard has printed, with its last slash. Each start has another one.";
            return refuse(StatusCode::FORBIDDEN, text);
        };
        if request.method != Method::GET && request.method != Method::HEAD {
            let mut reply = refuse(
                StatusCode::METHOD_NOT_ALLOWED,
                "The dashboard is read-only.",
            );
            let allowed = HeaderValue::from_static("GET, HEAD");
            reply.headers_mut().insert(header::ALLOW, allowed);
            return reply;
        }
        let query = request.uri.query().unwrap_or_default();
        match path {
            "api/overview" => json(&self.cluster.overview().await),
            "api/leases" => json(&self.cluster.leases().await),
            "api/proxies" => json(&self.cluster.proxies().await),
            "api/exits" => json(&self.cluster.exits(query).await),
            "api/ends" => json(&self.cluster.ends().await),
            "api/scalers" => json(&self.cluster.scalers().await),
            "api/rates" => json(&self.cluster.rates(query)),
            "api/usage" => json(&self.cluster.usage(query.parse().unwrap_or(0)).await),
            "api/why" => match Question::of_query(query) {
                Ok(question) => json(&self.cluster.why(question).await),
                Err(problem) => refuse(StatusCode::BAD_REQUEST, &problem),
            },
            _ => match FILES.into_iter().find(|(name, ..)| *name == path) {
                Some((_, content_type, content)) => reply(content_type, content),
                None => refuse(StatusCode::NOT_FOUND, "There is no such page."),
            },
        }
    }
}

/// Whether the header `Host` names this machine. A web site can make its own name resolve to
/// 127.0.0.1, but the browser still sends that name. Any port is fine: ssh may forward another one.
fn is_loopback(host: &HeaderValue) -> bool {
    Authority::try_from(host.as_bytes())
        .is_ok_and(|host| matches!(host.host(), "127.0.0.1" | "localhost" | "[::1]"))
}

/// Compares two texts in a time that does not depend on where they differ, so that the token cannot
/// be guessed from it.
fn equals_in_constant_time(a: &str, b: &str) -> bool {
    let differences = a.bytes().zip(b.bytes()).map(|(a, b)| a ^ b);
    a.len() == b.len() && differences.fold(0, |all, one| all | one) == 0
}

fn reply(content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut reply = Response::new(Full::new(body.into()));
    for (name, value) in HEADERS.into_iter().chain([("content-type", content_type)]) {
        let value = HeaderValue::from_static(value);
        reply.headers_mut().insert(name, value);
    }
    reply
}

fn json(value: &Value) -> Reply {
    reply("application/json", value.to_string())
}

fn refuse(status: StatusCode, text: &str) -> Reply {
    let mut reply = reply("text/plain; charset=utf-8", format!("{text}\n"));
    *reply.status_mut() = status;
    reply
}
