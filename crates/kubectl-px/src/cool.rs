//! `kubectl px cool`: starts cooldowns for the exits of proxies. [`forgive`] ends them.

mod forgive;

use std::process::ExitCode;
use std::time::Duration;

use crawl_api::cooldown::{ProxyCooldown, ProxyCooldownSpec};
use crawl_api::lease::LEASE_GROUP;
use crawl_api::proxy::Proxy;
use crawl_api::{site, target};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

pub(crate) use self::forgive::Forgive;
use crate::batches;
use crate::duration::parse_timeout;
use crate::error::Error;
use crate::lease::flags::check_site;
use crate::selection::Selection;
use crate::session::{KubeFlags, Session, patch_params, post_params};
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

impl Cool {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.create().await)
    }

    async fn create(&self) -> Result<(), Error> {
        let (session, proxies) = self.selection.read(&self.kube).await?;
        let until = SystemClock::new().now() + Duration::from_secs(self.duration.into());
        let api: Api<ProxyCooldown> = session.api();
        let create = async |proxy: &Proxy| {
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
            let request = async || api.create(&params, &cooldown).await;
            match session.request_for(PLURAL, "create", request).await {
                Ok(created) => Ok(format!("{} created\n", qualified_name(&created))),
                Err(error) => match error.existing_name() {
                    Some(name) => prolong(&session, name, until).await,
                    None => Err(error),
                },
            }
        };
        let report = |line: String| print(&line);
        batches::send(&proxies, create, report).await?;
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

/// Lets an exit's present cooldown for the site last at least `until`, and returns the line to print.
async fn prolong(session: &Session, name: &str, until: Timestamp) -> Result<String, Error> {
    let present: ProxyCooldown = session.get(name).await?;
    if present.spec.until.0 >= until {
        return Ok(format!(
            "{} already lasts longer\n",
            qualified_name(&present)
        ));
    }
    let api: Api<ProxyCooldown> = session.api();
    let patch = Patch::Merge(json!({"spec": {"until": Time(until)}}));
    let params = patch_params();
    let request = async || api.patch(name, &params, &patch).await;
    session.request_for(PLURAL, "patch", request).await?;
    Ok(format!("{} prolonged\n", qualified_name(&present)))
}

fn qualified_name(cooldown: &ProxyCooldown) -> String {
    format!("proxycooldown.{LEASE_GROUP}/{}", cooldown.name_any())
}
