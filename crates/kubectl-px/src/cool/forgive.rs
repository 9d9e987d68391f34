//! `kubectl px forgive`: ends the cooldowns of the selected proxies.
//!
//! A team can put only a part of a shared pool into cooldown for everybody. The cooldowns of its
//! further bans are in its own namespace, so the command looks there too.

use std::collections::{BTreeSet, HashSet};
use std::net::Ipv6Addr;
use std::process::ExitCode;

use crawl_api::cooldown::{ProxyCooldown, exits_covering};
use crawl_api::proxy::Proxy;
use crawl_api::usage::{PoolUsage, first_day};
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use runtime_kit::{Clock, SystemClock};

use super::{PLURAL, qualified_name};
use crate::batches;
use crate::error::Error;
use crate::lease::flags::check_site;
use crate::selection::Selection;
use crate::session::{KubeFlags, Session};
use crate::terminal::{exit_code, print, print_to_stderr, print_warning};
use crate::usage_rows::rows_since;

/// The days on which a ban can have been reported whose cooldown still lasts.
const DAYS_OF_BANS: u8 = 2;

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

impl Forgive {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(Box::pin(self.forgive()).await)
    }

    async fn forgive(&self) -> Result<(), Error> {
        let (session, proxies) = self.selection.read(&self.kube).await?;
        let exits = Exits::of(&proxies);
        let found = self.find(&session, &exits).await?;
        let mut ended = delete(&session, &found, "").await?;
        for team in self.refused_teams(&session, &proxies).await? {
            let of_team = session.in_namespace(&team);
            match Box::pin(self.end_own_bans(&of_team, &exits)).await {
                Err(error) if error.is_forbidden() => print_warning(&format!(
                    "namespace {team} may have further cooldowns that apply only to itself. To end those too, you need \
                     the role crawl-lease-manager there"
                )),
                number => ended += number?,
            }
        }
        if ended == 0 {
            print_to_stderr("No cooldowns found for these proxies.");
        }
        Ok(())
    }

    /// The cooldowns of the session's namespace for these exits and the chosen site.
    async fn find(&self, session: &Session, exits: &Exits) -> Result<Vec<ProxyCooldown>, Error> {
        let mut found = session
            .list(&ListParams::default())
            .await?
            .skip_unreadable();
        let target = self.target.as_deref();
        found.retain(|cooldown| {
            exits.are_cooled_by(cooldown) && target.is_none_or(|it| is_for_site(cooldown, it))
        });
        Ok(found)
    }

    /// Ends the cooldowns that a team's crawlers have reported for the team alone. Those that
    /// somebody has set by hand stay, and so do those of the team's own proxies.
    async fn end_own_bans(&self, team: &Session, exits: &Exits) -> Result<usize, Error> {
        let mut found = self.find(team, exits).await?;
        found.retain(|cooldown| {
            let status = cooldown.status.as_ref();
            status.is_some_and(|it| !it.shared && it.reporter_namespace.is_some())
        });
        delete(team, &found, &format!(" from {} namespace", team.namespace)).await
    }

    /// The other namespaces that the chosen site has recently refused through the proxies' pools.
    async fn refused_teams(
        &self,
        session: &Session,
        proxies: &[Proxy],
    ) -> Result<BTreeSet<String>, Error> {
        let usages = match session.list::<PoolUsage>(&ListParams::default()).await {
            Err(error) if error.is_forbidden() => {
                print_warning(
                    "the cooldowns that other namespaces have only for themselves stay, because you may not list poolusages",
                );
                Vec::new()
            },
            listing => listing?.skip_unreadable(),
        };
        let pools: HashSet<_> = proxies
            .iter()
            .filter_map(|proxy| Some(&proxy.pool()?.name))
            .collect();
        let since = first_day(DAYS_OF_BANS, SystemClock::new().now());
        let mut teams = BTreeSet::new();
        for (_, row) in rows_since(&[], &usages, since) {
            let is_in_pool = row.pool.as_ref().is_some_and(|pool| pools.contains(pool));
            let sites = self.target.as_ref().zip(row.site.as_ref());
            let is_for_site = sites.is_none_or(|(target, site)| is_in_domain(target, site));
            if is_in_pool && is_for_site && row.total.refusals > 0 {
                teams.insert(row.namespace.clone());
            }
        }
        teams.remove(&session.namespace);
        Ok(teams)
    }
}

/// Deletes cooldowns, prints each with `suffix`, and returns their number. One that has ended by
/// itself meanwhile is left out.
async fn delete(
    session: &Session,
    cooldowns: &[ProxyCooldown],
    suffix: &str,
) -> Result<usize, Error> {
    let api: Api<ProxyCooldown> = session.api();
    let params = DeleteParams::default();
    let delete = async |cooldown: &ProxyCooldown| {
        let name = cooldown.name_any();
        let request = async || api.delete(&name, &params).await;
        match session.request_for(PLURAL, "delete", request).await {
            Err(error) if error.is_object_missing() => Ok(None),
            result => result.map(|_| Some(qualified_name(cooldown))),
        }
    };
    let mut deleted = 0;
    let report = |name: Option<String>| {
        let Some(name) = name else { return Ok(()) };
        deleted += 1;
        print(&format!("{name} deleted{suffix}\n"))
    };
    batches::send(cooldowns, delete, report).await?;
    Ok(deleted)
}

/// What a cooldown can name of some proxies.
struct Exits {
    /// Their exit IPs, and the /64 of each IPv6 address.
    addresses: HashSet<String>,
    uids: HashSet<String>,
}

impl Exits {
    fn of(proxies: &[Proxy]) -> Self {
        let exit_ips = proxies.iter().filter_map(Proxy::exit_ip);
        Self {
            addresses: exit_ips.flat_map(exits_covering).collect(),
            uids: proxies.iter().filter_map(ResourceExt::uid).collect(),
        }
    }

    /// Whether a cooldown applies to one of the proxies: to its address, or else to its UID.
    fn are_cooled_by(&self, cooldown: &ProxyCooldown) -> bool {
        let spec = &cooldown.spec;
        match (spec.exit(), &spec.proxy_uid) {
            (Some(exit), _) => self.addresses.contains(&exit),
            (None, Some(uid)) => self.uids.contains(uid),
            (None, None) => false,
        }
    }
}

/// Whether a cooldown is for the site of `target`, which is a host or a URL.
fn is_for_site(cooldown: &ProxyCooldown, target: &str) -> bool {
    let domain = cooldown.spec.domain();
    domain.is_some_and(|domain| is_in_domain(target, &domain))
}

/// Whether a host or a URL belongs to a registrable domain, or to one of its subdomains.
fn is_in_domain(target: &str, domain: &str) -> bool {
    let authority = authority_of(target);
    // An IPv6 address is a site of its own. In a URL, it stands in brackets.
    let in_brackets = authority.split(['[', ']']).nth(1);
    if let Ok(ip) = in_brackets.unwrap_or(authority).parse::<Ipv6Addr>() {
        return ip.to_string() == domain;
    }
    let host = authority
        .split(':')
        .next()
        .unwrap_or_default()
        .trim_end_matches('.')
        .to_ascii_lowercase();
    let subdomain = host.strip_suffix(domain);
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
    use crawl_api::cooldown::ProxyCooldownSpec;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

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
