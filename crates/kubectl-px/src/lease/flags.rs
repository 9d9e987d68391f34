//! The flags that describe a lease, and the manifest that is built from them.

use crawl_api::endpoint::Scheme;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION, ProxyLeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::DynamicObject;
use serde_json::{Map, Value, json};

use super::label_selector::parse_selector;
use crate::duration::{parse_ttl, parse_wait};
use crate::error::Error;
use crate::forwarding_flags::parse_flag;
use crate::pool_flags::PoolFlags;

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Lease options")]
pub(crate) struct LeaseFlags {
    /// Name of the lease. The same name with the same flags returns the same lease.
    #[arg(value_name = "NAME", help_heading = None::<&str>)]
    pub(crate) name: Option<String>,

    #[command(flatten)]
    pub(crate) pool: PoolFlags,

    /// Lease only a proxy with these labels, for example geo=eu,tier!=free.
    #[arg(short = 'l', long, value_name = "SELECTOR", value_parser = parse_selector)]
    selector: Option<LabelSelector>,

    /// Site that you crawl, as a host name or URL.
    #[arg(long = "site", value_name = "HOST")]
    target: Option<String>,

    /// Identity of your crawler, such as an account. The same session gets the same exit IP again.
    #[arg(long, value_name = "SESSION")]
    session: Option<String>,

    /// Time until the lease expires, for example 90s or 5m. The server has a default.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_ttl)]
    ttl: Option<u32>,

    /// How long to wait for a free proxy, for example 30s. By default the command fails at once.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_wait, default_value = "0", hide_default_value = true)]
    pub(crate) wait: u32,

    /// Schemes of proxies that your client supports, separated by commas. By default http,https.
    #[arg(
        long = "scheme",
        value_name = "SCHEME",
        value_enum,
        value_delimiter = ','
    )]
    schemes: Vec<SchemeFlag>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum SchemeFlag {
    Http,
    Https,
    Socks5,
}

pub(crate) fn scheme(flag: SchemeFlag) -> Scheme {
    match flag {
        SchemeFlag::Http => Scheme::Http,
        SchemeFlag::Https => Scheme::Https,
        SchemeFlag::Socks5 => Scheme::Socks5,
    }
}

/// Checks the value of `--site`, and returns it as it is.
pub(crate) fn check_site(text: &str) -> Result<String, String> {
    forwarder::parse_site(text).map(|_| text.to_owned())
}

/// How a new lease gets its name. With either variant, a repeated create returns the same lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseName {
    Fixed(String),
    /// The server appends a suffix to `lease-`, and recognises a repeated create by its ID.
    Generated {
        request_id: String,
    },
}

pub(crate) fn to_object(manifest: Value) -> Result<DynamicObject, Error> {
    serde_json::from_value(manifest)
        .map_err(|error| Error::Usage(format!("the lease cannot be built: {error}")))
}

impl LeaseFlags {
    /// Changes what the leases of a forwarder ask for.
    pub(crate) fn apply_to(&self, spec: &mut ProxyLeaseSpec) -> Result<(), Error> {
        spec.pool_ref = self.pool.resolve()?;
        spec.selector.clone_from(&self.selector);
        spec.target = parse_flag("--site", self.target.as_deref(), forwarder::parse_site)?;
        spec.session = parse_flag(
            "--session",
            self.session.as_deref(),
            forwarder::parse_session,
        )?;
        spec.ttl_seconds = self.ttl.map_or(spec.ttl_seconds, u32::cast_signed);
        spec.wait_seconds = self.wait.cast_signed();
        if !self.schemes.is_empty() {
            spec.schemes = self.schemes.iter().copied().map(scheme).collect();
        }
        Ok(())
    }

    /// Builds the manifest of the lease. It leaves out what the flags do not set, so that the
    /// server's defaults apply.
    pub(crate) fn build_manifest(
        &self,
        namespace: Option<&str>,
        name: &LeaseName,
    ) -> Result<Value, Error> {
        let mut metadata = Map::new();
        let mut spec = Map::new();
        match name {
            LeaseName::Fixed(name) => {
                metadata.insert("name".into(), json!(name));
            },
            LeaseName::Generated { request_id } => {
                metadata.insert("generateName".into(), json!("lease-"));
                spec.insert("requestID".into(), json!(request_id));
            },
        }
        if let Some(namespace) = namespace {
            metadata.insert("namespace".into(), json!(namespace));
        }
        let mut set = |key: &str, value: Option<Value>| {
            if let Some(value) = value {
                spec.insert(key.to_owned(), value);
            }
        };
        set("poolRef", self.pool.resolve()?.map(|pool| json!(pool)));
        set(
            "selector",
            self.selector.as_ref().map(|selector| json!(selector)),
        );
        set("target", self.target.as_ref().map(|target| json!(target)));
        set(
            "session",
            self.session.as_ref().map(|session| json!(session)),
        );
        set("ttlSeconds", self.ttl.map(|ttl| json!(ttl)));
        set("waitSeconds", (self.wait > 0).then(|| json!(self.wait)));
        set("schemes", self.build_schemes());
        Ok(json!({
            "apiVersion": format!("{LEASE_GROUP}/{LEASE_VERSION}"),
            "kind": "ProxyLease",
            "metadata": metadata,
            "spec": spec,
        }))
    }

    fn build_schemes(&self) -> Option<Value> {
        let schemes: Vec<_> = self.schemes.iter().copied().map(scheme).collect();
        (!schemes.is_empty()).then(|| json!(schemes))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use crawl_api::lease::ProxyLease;

    use super::*;

    #[derive(Debug, Parser)]
    struct Command {
        #[command(flatten)]
        lease: LeaseFlags,
    }

    fn flags(args: &[&str]) -> Result<LeaseFlags, clap::Error> {
        Command::try_parse_from([&["x"], args].concat()).map(|command| command.lease)
    }

    #[test]
    fn every_flag_sets_its_field() {
        let flags = flags(&[
            "shop-0",
            "--pool",
            "fleet/eu",
            "-l",
            "geo=de",
            "--site",
            "shop.example.com",
            "--session",
            "account-7",
            "--ttl",
            "5m",
            "--wait",
            "30s",
            "--scheme",
            "http,socks5",
        ])
        .expect("valid");
        let manifest = flags
            .build_manifest(Some("crawlers"), &LeaseName::Fixed("shop-0".to_owned()))
            .expect("valid");
        assert_eq!(
            manifest,
            json!({
                "apiVersion": "leases.crawl.example.com/v1alpha1",
                "kind": "ProxyLease",
                "metadata": {"name": "shop-0", "namespace": "crawlers"},
                "spec": {
                    "poolRef": {"name": "eu", "namespace": "fleet"}, "target": "shop.example.com",
                    "selector": {"matchLabels": {"geo": "de"}},
                    "session": "account-7", "ttlSeconds": 300, "waitSeconds": 30, "schemes": ["http", "socks5"],
                },
            })
        );
        let lease: ProxyLease = serde_json::from_value(manifest).expect("a ProxyLease");
        assert_eq!(lease.spec.ttl_seconds, 300);
    }

    #[test]
    fn flags_that_are_not_set_are_not_sent() {
        let name = LeaseName::Generated {
            request_id: "r".to_owned(),
        };
        let manifest = flags(&["-l", "geo=eu"])
            .expect("valid")
            .build_manifest(None, &name)
            .expect("valid");
        assert_eq!(manifest["metadata"], json!({"generateName": "lease-"}));
        let spec = json!({"requestID": "r", "selector": {"matchLabels": {"geo": "eu"}}});
        assert_eq!(manifest["spec"], spec);
    }

    #[test]
    fn contradicting_and_malformed_flags_are_refused() {
        for args in [
            &["--site", "a.example", "--site", "b.example"][..],
            &["--ttl", "5s"],
            &["--wait", "never"],
            &["--scheme", "ftp"],
            &["a", "b"],
        ] {
            assert!(flags(args).is_err(), "{args:?}");
        }
    }
}
