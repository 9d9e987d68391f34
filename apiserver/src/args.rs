//! The command line. Flags have the same names as in Kubernetes' sample-apiserver where it has them.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{ArgAction, Parser};
use runtime_kit::duration;
use runtime_kit::kubeconfig::KubeArgs;
use runtime_kit::logging::LogArgs;

use crate::allocator::ban_history::LONGEST_COOLDOWN;
use crate::allocator::quotas::LeaseLimits;
use crate::objects::lease::{MAX_POD_TTL, MIN_TTL};

/// Leases crawling proxies through the Kubernetes API.
///
/// Serves leases.crawl.example.com as an aggregated API. A ProxyLease is the right to use one proxy for a
/// limited time.
#[derive(Debug, Parser)]
#[command(name = "lease-apiserver", version, args_override_self = true)]
pub struct Args {
    /// HTTPS port of the API.
    #[arg(long, value_name = "PORT", default_value_t = 6443)]
    pub secure_port: u16,

    /// Address of the API. :: means all addresses, IPv4 and IPv6.
    #[arg(long, value_name = "ADDRESS", default_value = "::")]
    pub bind_address: IpAddr,

    /// Serving certificate with its chain, PEM. It is reloaded when the file changes. Default: the server creates and
    /// rotates its certificate, keeps it in the Secret lease-apiserver-tls, and sets the caBundle of the APIService.
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    pub tls_cert_file: Option<PathBuf>,

    /// Key of the serving certificate, PEM.
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    pub tls_private_key_file: Option<PathBuf>,

    /// Existing folder for the certificate that the server has created, and its key.
    #[arg(long, value_name = "DIR", default_value = "/run/lease-apiserver")]
    pub cert_dir: PathBuf,

    /// Kubeconfig for the authentication of clients. Default: --kubeconfig.
    #[arg(long, value_name = "FILE")]
    pub authentication_kubeconfig: Option<PathBuf>,

    /// Kubeconfig for the authorization of clients. Default: --kubeconfig.
    #[arg(long, value_name = "FILE")]
    pub authorization_kubeconfig: Option<PathBuf>,

    /// Accepted audiences of tokens, for clients that connect directly and not through kube-apiserver. Default: those
    /// of kube-apiserver.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub api_audiences: Vec<String>,

    #[command(flatten)]
    pub store: StoreArgs,

    /// How long the history of changes is kept. Clients can resume watches within this time.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse_nonzero)]
    pub store_history: Duration,

    /// Longest ttl of a lease. For clients whose token is not bound to a pod it is at most 1h.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = max_ttl)]
    pub max_lease_ttl: Duration,

    /// Shortest length of the first cooldown after a ban. The cooldown lasts up to twice as long, and doubles with each
    /// further ban in a row.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = first_cooldown)]
    pub lease_cooldown: Duration,

    /// How long a site must refuse an exit in spite of its pauses, while other exits work, until the exit counts as banned.
    /// Raise it for sites whose rate limits have longer windows.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = ban_after)]
    pub lease_ban_after: Duration,

    /// How many leases a namespace may have at a time, including those that wait for a proxy. A ResourceQuota for
    /// count/proxyleases.leases.crawl.example.com can set a lower limit. Above 1000, it also raises each namespace's
    /// share of memory, which is 56 MiB, in proportion.
    #[arg(long, value_name = "NUMBER", default_value_t = LeaseLimits::default().per_namespace)]
    pub max_leases_per_namespace: usize,

    /// How many leases a pod may have at a time.
    #[arg(long, value_name = "NUMBER", default_value_t = LeaseLimits::default().per_pod)]
    pub max_leases_per_pod: usize,

    /// Namespaces of proxies and leases, separated by commas. Others are not read, and leases there are refused.
    /// Default: all.
    #[arg(long, value_name = "NAMESPACE,…", value_delimiter = ',')]
    pub namespaces: Vec<String>,

    /// Also enforce those rules of validating admission policies and webhooks whose API group is `*`. Rules that name
    /// leases.crawl.example.com are always enforced.
    #[arg(long, value_name = "BOOL", default_value_t = false, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub enforce_admission: bool,

    /// Address of /healthz, /readyz and /metrics, plain HTTP. Metrics are served to loopback only.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8081")]
    pub admin_address: SocketAddr,

    /// How long the process waits for open requests when it stops.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration::parse_nonzero)]
    pub shutdown_grace: Duration,

    /// How long the process accepts requests after /readyz has begun to fail, when it stops.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration::parse)]
    pub shutdown_delay_duration: Duration,

    /// Address at which other replicas reach the API of this one. Default: --bind-address, or if that is :: or 0.0.0.0,
    /// the address from which this process reaches etcd.
    #[arg(long, value_name = "ADDRESS")]
    pub advertise_address: Option<IpAddr>,

    /// Name of this replica, for the logs of the others.
    #[arg(
        long,
        value_name = "NAME",
        env = "HOSTNAME",
        default_value = "lease-apiserver"
    )]
    pub identity: String,

    #[command(flatten)]
    pub kube: KubeArgs,

    #[command(flatten)]
    pub log: LogArgs,
}

#[derive(Clone, Debug, clap::Args)]
pub struct StoreArgs {
    /// Where leases are stored: redb:///path/to/file, whose folder must exist; etcd, which several replicas can
    /// share; or memory, which is lost when the process ends.
    #[arg(long, value_name = "URL")]
    pub store: StoreUrl,

    /// URLs of the etcd members: https:// with --etcd-cafile, http:// without.
    #[arg(
        long,
        value_name = "URL,…",
        value_delimiter = ',',
        required_if_eq("store", "etcd")
    )]
    pub etcd_servers: Vec<String>,

    /// Prefix of all keys in etcd.
    #[arg(long, value_name = "PREFIX", default_value = "/lease-apiserver")]
    pub etcd_prefix: String,

    /// CA certificates of etcd, PEM.
    #[arg(long, value_name = "FILE", requires = "etcd_servers")]
    pub etcd_cafile: Option<PathBuf>,

    /// Client certificate for etcd, PEM.
    #[arg(long, value_name = "FILE", requires_all = ["etcd_cafile", "etcd_keyfile"])]
    pub etcd_certfile: Option<PathBuf>,

    /// Key of the client certificate, PEM.
    #[arg(long, value_name = "FILE", requires = "etcd_certfile")]
    pub etcd_keyfile: Option<PathBuf>,

    /// EncryptionConfiguration for stored leases, with the providers aesgcm and identity. It is read at start.
    /// Default: no encryption.
    #[arg(long, value_name = "FILE")]
    pub encryption_provider_config: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreUrl {
    Memory,
    Redb(PathBuf),
    Etcd,
}

impl FromStr for StoreUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let path = match text {
            "memory" => return Ok(Self::Memory),
            "etcd" => return Ok(Self::Etcd),
            _ => text.strip_prefix("redb://").map(PathBuf::from),
        };
        match path {
            Some(path) if path.is_absolute() => Ok(Self::Redb(path)),
            Some(_) => Err("the path must be absolute: redb:///var/lib/leases.redb".to_owned()),
            None => Err("it must be redb:///path/to/file, etcd or memory".to_owned()),
        }
    }
}

/// The name of this crate, with which the `tracing` target of each of its log lines begins.
const CRATE: &str = "lease_apiserver";

/// The flags for the log, with the directives that `RUST_LOG` has for this crate added to those of `--log-level`.
pub fn log_with_environment(flags: &LogArgs) -> LogArgs {
    let rust_log = std::env::var_os("RUST_LOG").unwrap_or_default();
    with_directives(flags, &rust_log.to_string_lossy())
}

/// Appends to `--log-level` the directives that name this crate. If they replaced it, asking for the debug lines of one
/// module would switch off the log of ended leases. Other directives, such as a plain `warn`, are left out, because
/// manifests often set the variable for all their programs, and that must not override `--log-level`.
fn with_directives(flags: &LogArgs, rust_log: &str) -> LogArgs {
    let mut log = flags.clone();
    for directive in rust_log.split(',').map(str::trim) {
        let named_crate = directive.split(['=', ':']).next();
        if named_crate == Some(CRATE) {
            log.log_level = format!("{},{directive}", log.log_level);
        }
    }
    log
}

fn max_ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration::parse_nonzero(text)?;
    if ttl < MIN_TTL || ttl > MAX_POD_TTL {
        return Err(format!(
            "it must be between {} s and {} s",
            MIN_TTL.as_secs(),
            MAX_POD_TTL.as_secs()
        ));
    }
    Ok(ttl)
}

fn first_cooldown(text: &str) -> Result<Duration, String> {
    let time = duration::parse(text)?;
    if !(Duration::from_secs(1)..=LONGEST_COOLDOWN / 2).contains(&time) {
        let remedy = "it must be between 1s and 12h, because no cooldown lasts longer than 24h";
        return Err(remedy.to_owned());
    }
    Ok(time)
}

fn ban_after(text: &str) -> Result<Duration, String> {
    let time = duration::parse(text)?;
    if !(Duration::from_secs(2)..=Duration::from_mins(30)).contains(&time) {
        return Err("it must be between 2s and 30m".to_owned());
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_of_the_flags_is_valid() {
        Args::command().debug_assert();
    }

    #[test]
    fn the_last_of_a_repeated_flag_wins() {
        let args = Args::try_parse_from(["lease-apiserver", "--store=etcd", "--store=memory"]);
        assert_eq!(args.unwrap().store.store, StoreUrl::Memory);
    }

    #[test]
    fn rust_log_adds_to_the_log_level() {
        let flags = Args::try_parse_from(["lease-apiserver", "--store=memory"])
            .unwrap()
            .log;
        assert_eq!(with_directives(&flags, "").log_level, "info");
        let added = with_directives(&flags, "lease_apiserver::allocator=debug");
        assert_eq!(added.log_level, "info,lease_apiserver::allocator=debug");
    }

    #[test]
    fn rust_log_counts_only_where_it_names_this_crate() {
        let args = Args::try_parse_from(["lease-apiserver", "--store=memory"]).unwrap();
        for (rust_log, level) in [
            ("warn", "info"),
            ("debug", "info"),
            ("kube=trace,lease_apiserver2=debug,not a filter", "info"),
            ("warn, lease_apiserver=debug", "info,lease_apiserver=debug"),
        ] {
            let log = with_directives(&args.log, rust_log);
            assert_eq!(log.log_level, level, "{rust_log}");
        }
    }

    #[test]
    fn the_store_is_a_file_etcd_or_memory() {
        assert_eq!("memory".parse(), Ok(StoreUrl::Memory));
        assert_eq!("etcd".parse(), Ok(StoreUrl::Etcd));
        assert_eq!("redb:///a/b".parse(), Ok(StoreUrl::Redb("/a/b".into())));
        assert!(
            "redb://b"
                .parse::<StoreUrl>()
                .unwrap_err()
                .contains("absolute")
        );
        assert!(
            "etcd://x"
                .parse::<StoreUrl>()
                .unwrap_err()
                .contains("redb:///")
        );
    }

    #[test]
    fn flags_for_etcd_require_each_other() {
        let parse = |flags: &[&str]| {
            let fixed = [
                "lease-apiserver",
                "--tls-cert-file=c",
                "--tls-private-key-file=k",
            ];
            Args::try_parse_from(fixed.iter().chain(flags)).map_err(|error| error.to_string())
        };
        let servers = "--etcd-servers=https://a:2379,https://b:2379";
        let args = parse(&["--store=etcd", servers, "--etcd-cafile=ca"]).unwrap();
        assert_eq!(
            args.store.etcd_servers,
            ["https://a:2379", "https://b:2379"]
        );
        assert_eq!(args.store.etcd_prefix, "/lease-apiserver");
        for (flags, missing_flag) in [
            (vec!["--store=etcd"], "--etcd-servers"),
            (vec!["--store=memory", "--etcd-cafile=ca"], "--etcd-servers"),
            (
                vec![
                    "--store=etcd",
                    servers,
                    "--etcd-cafile=ca",
                    "--etcd-certfile=c",
                ],
                "--etcd-keyfile",
            ),
            (
                vec![
                    "--store=etcd",
                    servers,
                    "--etcd-cafile=ca",
                    "--etcd-keyfile=k",
                ],
                "--etcd-certfile",
            ),
        ] {
            let refused = parse(&flags).unwrap_err();
            assert!(refused.contains(missing_flag), "{flags:?}: {refused}");
        }
    }

    #[test]
    fn the_times_for_bans_have_the_defaults_of_the_allocator_and_bounds() {
        let args = Args::parse_from(["lease-apiserver", "--store=memory"]);
        let defaults = crate::allocator::ban_history::BanTimes::default();
        assert_eq!(args.lease_cooldown, defaults.first_cooldown);
        assert_eq!(args.lease_ban_after, defaults.patience);
        assert_eq!(first_cooldown("90s"), Ok(Duration::from_secs(90)));
        for invalid in ["0s", "13h", "x"] {
            assert!(first_cooldown(invalid).is_err(), "{invalid}");
        }
        for invalid in ["1s", "1h"] {
            assert!(ban_after(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_maximum_ttl_is_within_the_limits_of_the_api() {
        assert_eq!(max_ttl("1h"), Ok(Duration::from_hours(1)));
        for invalid in ["5s", "25h", "x"] {
            assert!(max_ttl(invalid).is_err(), "{invalid}");
        }
    }
}
