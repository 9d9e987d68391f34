//! `kubectl px cool` and `kubectl px forgive`: start and end cooldowns for the exits of proxies.

use std::net::Ipv6Addr;
use std::process::ExitCode;
use std::time::Duration;

use crawl_api::cooldown::{ProxyCooldown, ProxyCooldownSpec, exits_covering};
use crawl_api::lease::LEASE_GROUP;
use crawl_api::proxy::Proxy;
use crawl_api::{site, target};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use runtime_kit::{Clock, SystemClock};

use crate::duration::parse_timeout;
use crate::error::Error;
use crate::lease::flags::check_site;
use crate::selection::Selection;
use crate::session::{KubeFlags, post_params};
use crate::terminal::{exit_code, print, print_to_stderr};

const PLURAL: &str = "proxycooldowns";

#[derive(Debug, clap::Args)]
pub(crate) struct Cool {
    #[command(flatten)]
    selection: Selection,

    /// Site, as a host name or URL. Default: all sites.
    #[arg(long = "site", value_name = "HOST", value_parser = check_site)]
    target: Option<String>,

    /// How long the cooldown lasts, for example 30m or 12h.
    #[arg(long = "for", value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_timeout)]
    duration: u32,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Forgive {
    #[command(flatten)]
    selection: Selection,

    /// Site, as a host name or URL. Default: every site for which the exits are in cooldown.
    #[arg(long = "site", value_name = "HOST", value_parser = check_site)]
    target: Option<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Cool {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.create().await)
    }

    async fn create(&self) -> Result<(), Error> {
        let (session, proxies) = self.selection.read(&self.kube).await?;
        let until = SystemClock::new().now() + Duration::from_secs(self.duration.into());
        let api: Api<ProxyCooldown> = session.api();
        for proxy in proxies {
            let exit_ip = proxy.exit_ip().map(ToOwned::to_owned);
            // A cooldown names the exit IP, or the proxy's UID if that address is unknown.
            let spec = ProxyCooldownSpec {
                proxy_uid: exit_ip.is_none().then(|| proxy.uid()).flatten(),
                exit_ip,
                target: self.target.clone(),
                ..ProxyCooldownSpec::new(Time(until))
            };
            // The server chooses the name, and covers the whole /64 if the pool counts that as one exit.
            let cooldown = ProxyCooldown::new("", spec);
            let params = post_params();
            let created = session
                .request_for(PLURAL, "create", async || {
                    api.create(&params, &cooldown).await
                })
                .await?;
            print(&format!("{} created\n", qualified_name(&created)))?;
        }
        if self.selection.is_group()
            && let Some(Ok(domain)) = self.target.as_deref().map(target::registrable)
        {
            print_to_stderr(&format!(
                "These cooldowns cover only the exits that exist now. To keep later ones from the site too, set \
                 spec.blocked in the ProxySite {}, see docs/sites/rate-limits.md.",
                site::name_of(&domain)
            ));
        }
        Ok(())
    }
}

impl Forgive {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.delete().await)
    }

    async fn delete(&self) -> Result<(), Error> {
        let (session, proxies) = self.selection.read(&self.kube).await?;
        let api: Api<ProxyCooldown> = session.api();
        let params = ListParams::default();
        let mut found = session.list(&params).await?.skip_unreadable();
        found.retain(|cooldown| {
            let target = self.target.as_deref();
            let applies = |proxy| applies_to_proxy(cooldown, proxy);
            proxies.iter().any(applies) && target.is_none_or(|target| is_for_site(cooldown, target))
        });
        if found.is_empty() {
            print_to_stderr("No cooldowns found for these proxies.");
        }
        for cooldown in found {
            let name = cooldown.name_any();
            let params = DeleteParams::default();
            session
                .request_for(PLURAL, "delete", async || api.delete(&name, &params).await)
                .await?;
            print(&format!("{} deleted\n", qualified_name(&cooldown)))?;
        }
        Ok(())
    }
}

fn qualified_name(cooldown: &ProxyCooldown) -> String {
    format!("proxycooldown.{LEASE_GROUP}/{}", cooldown.name_any())
}

/// Whether a cooldown applies to a proxy: to its exit IP or its /64, or else to its UID.
fn applies_to_proxy(cooldown: &ProxyCooldown, proxy: &Proxy) -> bool {
    let spec = &cooldown.spec;
    let mut covering = proxy.exit_ip().into_iter().flat_map(exits_covering);
    match spec.exit() {
        Some(exit) => covering.any(|other| other == exit),
        None => spec.proxy_uid.is_some() && spec.proxy_uid == proxy.uid(),
    }
}

/// Whether a cooldown is for the site of `target`, which is a host or a URL. A cooldown covers a
/// registrable domain with all its subdomains.
fn is_for_site(cooldown: &ProxyCooldown, target: &str) -> bool {
    let Some(domain) = &cooldown.spec.domain() else {
        return false;
    };
    let authority = authority_of(target);
    // An IPv6 address is a site of its own. In a URL, it stands in brackets.
    let in_brackets = authority.split(['[', ']']).nth(1);
    if let Ok(ip) = in_brackets.unwrap_or(authority).parse::<Ipv6Addr>() {
        return ip.to_string() == *domain;
    }
    let host = authority
        .split(':')
        .next()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_ascii_lowercase();
    let subdomain = host.strip_suffix(domain.as_str());
    subdomain.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// The host and port of a URL, whose scheme may be missing.
fn authority_of(url: &str) -> &str {
    let without_query = url.trim().split(['?', '#']).next().unwrap_or_default();
    let mut parts = without_query.split('/').filter(|part| !part.is_empty());
    let is_scheme = |part: &str| part.ends_with(':') && !part.ends_with("::");
    parts.find(|part| !is_scheme(part)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cooldown_is_found_by_any_host_of_its_site() {
        let spec = ProxyCooldownSpec {
            exit_ip: Some("203.0.113.7".into()),
            target: Some("www.example.com".into()),
            ..ProxyCooldownSpec::new(Time(SystemClock::new().now()))
        };
        let mut cooldown = ProxyCooldown::new("a", spec);
        for target in [
            "example.com",
            "https://Shop.example.com:8443/x",
            "*.example.com./a?b=http://c",
        ] {
            assert!(is_for_site(&cooldown, target), "{target}");
        }
        assert!(!is_for_site(&cooldown, "notexample.com"));
        cooldown.spec.target = Some("2001:db8::7".into());
        assert!(is_for_site(&cooldown, "2001:DB8::7"));
        assert!(is_for_site(&cooldown, "http://[2001:db8::7]:80/"));
        cooldown.spec.target = None;
        assert!(
            !is_for_site(&cooldown, "example.com"),
            "it is for all sites"
        );
    }
}
