//! The environment variables that make a program use the leased proxy.
//!
//! Both `HTTP_PROXY` and `http_proxy` are set, because programs read only one of them.

use std::ffi::OsString;

use crawl_api::target::METADATA_HOSTS;
use lease_client::Lease;
use runtime_kit::shell;

/// Hosts that programs connect to without the proxy.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct NoProxyFlags {
    /// Hosts to connect to without the proxy, separated by commas; '' for none. By default loopback,
    /// cluster names, the metadata services of clouds, the API server, and the hosts in NO_PROXY.
    #[arg(long, value_name = "HOSTS")]
    no_proxy: Option<String>,

    /// Reads the environment. Not meant as a flag.
    #[arg(long = "no-proxy-lower", env = "no_proxy", hide = true)]
    lower_case: Option<String>,

    /// Reads the environment. Not meant as a flag.
    #[arg(long = "no-proxy-upper", env = "NO_PROXY", hide = true)]
    upper_case: Option<String>,
}

/// The hosts that bypass the proxy by default. Loopback is among them for browser drivers and
/// caches that run beside the command.
const DEFAULT_NO_PROXY: [&str; 5] = ["localhost", "127.0.0.1", "::1", ".svc", ".cluster.local"];

impl NoProxyFlags {
    /// The value for `NO_PROXY`: that of `--no-proxy`, or else the hosts of the environment, the
    /// defaults and the API server.
    fn hosts(&self, api_server: Option<&str>) -> String {
        if let Some(hosts) = &self.no_proxy {
            return hosts.clone();
        }
        let environment = self
            .lower_case
            .as_deref()
            .or(self.upper_case.as_deref())
            .unwrap_or_default();
        let excluded = environment
            .split(',')
            .map(str::trim)
            .filter(|host| !host.is_empty());
        let mut hosts: Vec<&str> = Vec::new();
        let defaults = DEFAULT_NO_PROXY.iter().chain(METADATA_HOSTS).copied();
        for host in excluded.chain(defaults).chain(api_server) {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        hosts.join(",")
    }

    /// Finds a URL in the command that is fetched without the proxy, and returns its host. Users may not
    /// expect that. With `--no-proxy` they have chosen the hosts, so it returns `None`.
    pub(crate) fn find_bypassed(
        &self,
        command: &[OsString],
        api_server: Option<&str>,
    ) -> Option<String> {
        if self.no_proxy.is_some() {
            return None;
        }
        let excluded = self.hosts(api_server);
        let is_excluded = |host: &str| {
            excluded.split(',').any(|entry| {
                let domain = entry.trim_start_matches('.');
                let rest = host.strip_suffix(domain);
                rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            })
        };
        command
            .iter()
            .filter_map(|word| word.to_str())
            .filter(|word| word.starts_with("http://") || word.starts_with("https://"))
            .filter_map(|url| {
                let url: http::Uri = url.parse().ok()?;
                Some(url.host()?.trim_matches(['[', ']']).to_owned())
            })
            .find(|host| is_excluded(host))
    }
}

/// Returns the variables for a command. `lease` is `None` for a forwarder, which has no single lease.
pub(crate) fn build_variables(
    lease: Option<&Lease>,
    url: &str,
    no_proxy: &NoProxyFlags,
    api_server: Option<&str>,
) -> Vec<(&'static str, String)> {
    let no_proxy = no_proxy.hosts(api_server);
    let mut variables = vec![
        ("HTTP_PROXY", url.to_owned()),
        ("HTTPS_PROXY", url.to_owned()),
        ("http_proxy", url.to_owned()),
        ("https_proxy", url.to_owned()),
        ("NO_PROXY", no_proxy.clone()),
        ("no_proxy", no_proxy),
    ];
    if let Some(lease) = lease {
        variables.push(("PROXY_LEASE", lease.name().to_owned()));
        variables.push(("PROXY_LEASE_NAMESPACE", lease.namespace().to_owned()));
    }
    variables
}

/// Returns `export NAME=value` lines for a POSIX shell. The URL comes from the server, so a shell must not interpret it.
pub(crate) fn render_exports(variables: &[(&'static str, String)]) -> String {
    let mut lines: Vec<_> = variables
        .iter()
        .map(|(name, value)| format!("export {name}={}", shell::word(value)))
        .collect();
    lines.push(String::new());
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_in_the_environment_stay_and_none_appears_twice() {
        let flags = NoProxyFlags {
            no_proxy: None,
            lower_case: Some("intranet.example.com, localhost".to_owned()),
            upper_case: Some("ignored".to_owned()),
        };
        assert_eq!(
            flags.hosts(Some("10.0.0.1")),
            "intranet.example.com,localhost,127.0.0.1,::1,.svc,.cluster.local,\
             169.254.169.254,169.254.170.2,169.254.170.23,fd00:ec2::254,fd00:ec2::23,metadata.google.internal,10.0.0.1"
        );
    }

    #[test]
    fn a_url_that_bypasses_the_proxy_is_found_unless_no_proxy_is_set() {
        let found = |flags: &NoProxyFlags, url: &str| {
            flags.find_bypassed(&["curl".into(), url.into()], Some("10.0.0.1"))
        };
        let default = NoProxyFlags::default();
        for (url, host) in [
            ("https://127.0.0.1:8443/ip", Some("127.0.0.1")),
            ("http://[::1]/", Some("::1")),
            ("http://cache.crawlers.svc:6379", Some("cache.crawlers.svc")),
            ("https://shop.example.com/localhost", None),
            ("https://notlocalhost/", None),
            ("localhost", None),
        ] {
            assert_eq!(found(&default, url).as_deref(), host, "{url}");
        }
        let none = NoProxyFlags {
            no_proxy: Some(String::new()),
            ..NoProxyFlags::default()
        };
        assert_eq!(none.hosts(Some("10.0.0.1")), "");
        assert_eq!(found(&none, "https://127.0.0.1:8443/ip"), None);
    }

    #[test]
    fn values_are_quoted_for_the_shell() {
        let variables = [
            ("A", "http://203.0.113.7:3128".to_owned()),
            ("B", "http://x/$(id)'".to_owned()),
        ];
        assert_eq!(
            render_exports(&variables),
            "export A=http://203.0.113.7:3128\nexport B='http://x/$(id)'\\'''\n"
        );
    }
}
