//! A [`Grant`] is the proxy that a lease has now, with everything that a client needs to use it.
//!
//! A held lease builds a new grant whenever it gets another proxy. The grant's [`Pacer`] throttles its requests, and gives
//! each a *turn*, which is the permission to start.

use std::sync::Arc;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::lease::LeasedProxy;
use crawl_api::lease_report::LeaseBinding;
use crawl_api::proxy_credentials::Credentials;
use crawl_api::target;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::tally::Tally;
use crate::{Error, Lease, LeaseClient, Pacer, Turn};

/// One proxy, given to one lease. The debug format hides the password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    /// Name of the lease.
    pub lease: String,
    /// Identifies this grant in reports.
    pub binding: LeaseBinding,
    /// The `Proxy` object.
    pub proxy: LeasedProxy,
    /// Address of the proxy.
    pub endpoint: Endpoint,
    /// `None` if the proxy needs none.
    pub credentials: Option<Credentials>,
    /// Address that sites see, if known.
    pub exit_ip: Option<String>,
    /// Whether the lease can exchange its exit. That needs `spec.crawl`, and a proxy that is no gateway.
    pub can_rotate: bool,
    /// The name of the proxy's pool. It is empty if the proxy is in none.
    pub pool: String,
    /// The fallback pools that follow `pool`, for the last attempts at a page. They are in the namespace of the proxy.
    pub fallback_pools: Vec<String>,
    /// The host and port of the proxy's health check. If a CONNECT to a site fails, a CONNECT to this target shows
    /// whether the proxy or the site is at fault.
    pub probe_target: Option<String>,
    /// Whether a lease of this namespace has recently got a page from the host of the target.
    pub host_has_worked: bool,
    /// Whether the server has granted an exit that has recently failed, in order to test it. That happens only after an
    /// offer with `can_retry`. Until the exit has worked, send only requests that you can retry.
    pub is_on_trial: bool,
    /// Whether the proxy is a gateway, and the credentials have the ID of `spec.session`.
    pub has_vendor_session: bool,
    allowed_targets: Vec<String>,
    denied_targets: Vec<String>,
    pacing: Pacing,
}

/// The parts of a grant that count and pace its requests.
#[derive(Clone, Debug)]
struct Pacing {
    /// The running totals of the requests through this proxy.
    tally: Arc<Tally>,
    pacer: Option<Arc<Pacer>>,
    /// The turn of the request for which [`HeldLease::proxy`](crate::HeldLease::proxy) has returned this grant.
    turn: Turn,
}

/// The comparison of grants ignores this part, so that they are equal whichever request they are for.
impl PartialEq for Pacing {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Pacing {}

impl Grant {
    /// Builds the grant of a Bound lease. `url` is that of the proxy, with its credentials.
    pub(crate) fn new(client: &LeaseClient, lease: &Lease, url: &str) -> Result<Self, Error> {
        let invalid = |problem| Error::invalid_answer(lease.name(), problem);
        let status = lease.typed.status.clone().unwrap_or_default();
        let (binding, proxy) = (lease.typed.binding().zip(status.proxy))
            .ok_or_else(|| invalid("has no status.proxy or status.lastToken"))?;
        let (endpoint, credentials) =
            parse_url(url).ok_or_else(|| invalid("has an invalid proxyURL"))?;
        let spec = &lease.typed.spec;
        let is_fixed = status.exit_ip.is_some() || status.fixed_exit == Some(true);
        let pacer = new_pacer(client, lease, is_fixed);
        if let Some(pacer) = &pacer {
            pacer.adopt(status.pace);
        }
        Ok(Self {
            pacing: Pacing {
                tally: Arc::new(Tally::new(binding.clone())),
                pacer,
                turn: Turn::default(),
            },
            lease: lease.name().to_owned(),
            binding,
            proxy,
            endpoint,
            credentials,
            fallback_pools: pools_after(status.pool.as_ref(), &status.fallback_pools),
            pool: status.pool.unwrap_or_default(),
            exit_ip: status.exit_ip,
            can_rotate: is_fixed && spec.crawl.is_some(),
            probe_target: status.probe_target,
            host_has_worked: status.host_has_worked == Some(true),
            is_on_trial: status.on_trial == Some(true),
            has_vendor_session: status.vendor_session.is_some(),
            allowed_targets: status.allowed_targets,
            denied_targets: status.denied_targets,
        })
    }

    /// The URL for an HTTP client, with user name and password.
    pub fn url(&self) -> String {
        match &self.credentials {
            Some(credentials) => credentials.url(&self.endpoint),
            None => self.endpoint.to_string(),
        }
    }

    /// Whether the target lists of the proxy permit a host, as [`target::host`] returns it. The server checks only the
    /// target of the lease.
    pub fn allows(&self, host: &str) -> bool {
        target::is_allowed(Some(host), &self.allowed_targets, &self.denied_targets)
    }

    /// Returns the pacer, which makes requests wait for the rate of the site. There is none without a target, or with
    /// `keeps_pace: Some(false)`.
    pub fn pacer(&self) -> Option<&Arc<Pacer>> {
        self.pacing.pacer.as_ref()
    }

    /// Whether the lease has its own login at the proxy (`auth.perLease`), as the start of the user name shows.
    pub(crate) fn has_own_login(&self) -> bool {
        let prefix = format!("{}.{}.", self.binding.token, self.binding.proxy_uid);
        let login = self.credentials.as_ref();
        login.is_some_and(|it| it.username.starts_with(&prefix))
    }

    pub(crate) fn tally(&self) -> &Arc<Tally> {
        &self.pacing.tally
    }

    pub(crate) fn turn(&self) -> Turn {
        self.pacing.turn
    }

    /// Returns the grant for the request that has this turn. Turns differ only after a pause, so the grant is rarely copied.
    pub(crate) fn with_turn(mut self: Arc<Self>, turn: Turn) -> Arc<Self> {
        if turn != self.pacing.turn {
            Arc::make_mut(&mut self).pacing.turn = turn;
        }
        self
    }

    pub(crate) fn with_url(&self, url: &str) -> Result<Self, Error> {
        let (endpoint, credentials) = parse_url(url)
            .ok_or_else(|| Error::invalid_answer(&self.lease, "has an invalid proxyURL"))?;
        Ok(Self {
            endpoint,
            credentials,
            ..self.clone()
        })
    }

    /// Returns a copy with the fields of `lease` that can change while it keeps its proxy.
    pub(crate) fn updated(&self, lease: &Lease) -> Self {
        let status = lease.typed.status.clone().unwrap_or_default();
        Self {
            fallback_pools: pools_after(status.pool.as_ref(), &status.fallback_pools),
            allowed_targets: status.allowed_targets,
            denied_targets: status.denied_targets,
            ..self.clone()
        }
    }
}

/// Creates the pacer for the site of a lease, if the lease has `keepsPace`.
fn new_pacer(client: &LeaseClient, lease: &Lease, can_pause: bool) -> Option<Arc<Pacer>> {
    let spec = &lease.typed.spec;
    if spec.keeps_pace != Some(true) {
        return None;
    }
    let host = target::host(spec.target.as_deref()?).ok()?;
    let clock = Arc::clone(&client.clock);
    let domain = target::domain_of(&host);
    let wake = Arc::clone(&client.outbox.wake);
    Some(client.sites.lock().add(domain, clock, wake, can_pause))
}

/// Returns the pools that follow the one that serves the lease, or all of them if that is not in the list.
fn pools_after(serving: Option<&String>, pools: &[String]) -> Vec<String> {
    pools
        .rsplit(|pool| Some(pool) == serving)
        .next()
        .unwrap_or_default()
        .to_vec()
}

fn parse_url(text: &str) -> Option<(Endpoint, Option<Credentials>)> {
    let url = Url::parse(text).ok()?;
    let schemes = [Scheme::Http, Scheme::Https, Scheme::Socks5];
    let endpoint = Endpoint {
        scheme: schemes.into_iter().find(|s| s.as_str() == url.scheme())?,
        host: url.host_str()?.trim_matches(['[', ']']).to_owned(),
        port: url.port_or_known_default()?,
    };
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let has_credentials = !url.username().is_empty() || url.password().is_some();
    let credentials = has_credentials.then(|| Credentials {
        username: decode(url.username()),
        password: decode(url.password().unwrap_or_default()),
    });
    Some((endpoint, credentials))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_that_the_server_writes_is_read_back() {
        for (scheme, host, port) in [
            (Scheme::Http, "203.0.113.7", 80),
            (Scheme::Https, "proxy.example.com", 443),
            (Scheme::Socks5, "2001:db8::7", 1080),
        ] {
            let host = host.to_owned();
            let endpoint = Endpoint { scheme, host, port };
            let plain = parse_url(&endpoint.to_string());
            assert_eq!(plain, Some((endpoint.clone(), None)));
            for (username, password) in [("a@b", "p:/%40 ü#"), ("token", "")] {
                let credentials = Credentials {
                    username: username.into(),
                    password: password.into(),
                };
                let parsed = parse_url(&credentials.url(&endpoint));
                assert_eq!(parsed, Some((endpoint.clone(), Some(credentials))));
            }
        }
    }
}
