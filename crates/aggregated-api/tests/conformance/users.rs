//! The users as whom a conformance case can send a request, with their headers and certificates.
//!
//! Through kube-apiserver, an ordinary user has a client certificate. On the direct route, the
//! request has the certificate of the *front proxy*, which is kube-apiserver, and names the user in
//! headers. Further names stand for wrong or unusual credentials.

use anyhow::bail;
use devcluster::{Authority, CertPair, Cluster, FRONT_PROXY_NAME};

use crate::case::Route;

/// An ordinary user of the cluster.
struct User {
    /// What the cases call this user.
    alias: &'static str,
    name: &'static str,
    groups: &'static [&'static str],
}

static USERS: [User; 5] = [
    User {
        alias: "admin",
        name: "admin",
        groups: &["system:masters"],
    },
    User {
        alias: "bob",
        name: "bob",
        groups: &["people"],
    },
    User {
        alias: "reader",
        name: "reader",
        groups: &["readers"],
    },
    User {
        alias: "oneName",
        name: "one-name",
        groups: &["people"],
    },
    User {
        alias: "noGroups",
        name: "system:kube-aggregator",
        groups: &[],
    },
];

fn ordinary_user(alias: &str) -> Option<&'static User> {
    USERS.iter().find(|user| user.alias == alias)
}

/// The headers that say who sends a request.
pub(crate) fn headers(route: Route, user: &str) -> Vec<(&'static str, String)> {
    match ordinary_user(user) {
        Some(User { name, groups, .. }) if route == Route::Direct => {
            let groups = groups
                .iter()
                .map(|group| ("x-remote-group", (*group).to_owned()));
            std::iter::once(("x-remote-user", (*name).to_owned()))
                .chain(groups)
                .collect()
        },
        None if user == "badToken" => vec![("authorization", "Bearer bad".to_owned())],
        Some(_) | None => Vec::new(),
    }
}

/// The client certificate of a user. The cluster trusts `next_ca` only after a case has added it.
pub(crate) fn certificate(
    cluster: &Cluster,
    next_ca: &Authority,
    route: Route,
    user: &str,
) -> anyhow::Result<Option<CertPair>> {
    let users = cluster.client_ca();
    let proxies = cluster.request_header_ca();
    if let Some(User { name, groups, .. }) = ordinary_user(user) {
        let pair = match route {
            Route::Aggregated => users.client(name, groups),
            Route::Direct => proxies.client(FRONT_PROXY_NAME, &[]),
        };
        return Ok(Some(pair?));
    }
    let pair = match user {
        "frontProxy" => proxies.client(FRONT_PROXY_NAME, &[]),
        "anonymous" | "badToken" => return Ok(None),
        "bobsCertificate" => users.client("bob", &["people", "team"]),
        "userNamedLikeTheProxy" => users.client(FRONT_PROXY_NAME, &[]),
        "proxyOfAnotherName" => proxies.client("another-proxy", &[]),
        "proxyOfAnUnknownCa" => Authority::new("unknown")?.client(FRONT_PROXY_NAME, &[]),
        "nextProxy" => next_ca.client("next-proxy", &[]),
        _ => bail!("there is no user {user}"),
    };
    Ok(Some(pair?))
}
