//! Builds a proxy from a *record* of named values, which is a row of a table or an object in JSON. Vendors use many names for
//! the same column, which are listed here. Values with unknown names are ignored.

use std::net::Ipv6Addr;

use crawl_api::endpoint::Scheme;

use super::fields::{self, HostKind};
use super::{ListedEndpoint, Parsed, Unused, line};

/// The names that one column may have, as [`normalize`] writes them. If a record has several, the earliest in this list counts.
type Names = &'static [&'static str];

/// The names for the host. `ip` comes late, because in a record that also has a host it is the exit IP.
const HOST: Names = &[
    "host",
    "hostname",
    "entrypoint",
    "endpoint",
    "gateway",
    "server",
    "address",
    "addr",
    "hostport",
    "ipport",
    "proxy",
    "proxies",
    "url",
    "ip",
    "ipaddress",
    "ipv4",
    "ipv6",
];
const PORT: Names = &["port", "portnumber"];
const HTTP_PORT: Names = &["httpport", "porthttp"];
const SOCKS_PORT: Names = &["socks5port", "portsocks5", "socksport", "portsocks"];
const USERNAME: Names = &["username", "user", "login"];
const PASSWORD: Names = &["password", "pass", "passwd", "pwd", "pw"];
/// The names of a column that has `user:password`.
const LOGIN: Names = &["credentials", "auth", "userpass"];
const SCHEME: Names = &["scheme", "protocol", "protocols", "proto"];
/// The name of a column that may have the protocol. Other vendors write "residential" or "IPv4" in it.
const TYPE: Names = &["type"];

/// Returns a name in the form in which it is compared. `Proxy Address`, `proxy_address` and `address` are the same name.
pub(super) fn normalize(name: &str) -> String {
    let name = name
        .split('(')
        .next()
        .unwrap_or(name)
        .to_lowercase()
        .replace(|c: char| !c.is_alphanumeric(), "");
    let short = name.strip_prefix("proxy").filter(|rest| !rest.is_empty());
    short.unwrap_or(&name).to_owned()
}

pub(super) fn is_host(name: &str) -> bool {
    HOST.contains(&name)
}

pub(super) fn is_port(name: &str) -> bool {
    is_one_of(&[PORT, HTTP_PORT, SOCKS_PORT], name)
}

pub(super) fn is_login(name: &str) -> bool {
    is_one_of(&[USERNAME, PASSWORD, LOGIN], name)
}

/// Whether a column has a name, and none that we know.
pub(super) fn is_ignored(name: &str) -> bool {
    !(name.is_empty() || is_port(name) || is_login(name) || is_one_of(&[HOST, SCHEME, TYPE], name))
}

fn is_one_of(columns: &[Names], name: &str) -> bool {
    columns.iter().any(|names| names.contains(&name))
}

/// Pairs of a normalized name and a value.
pub(super) struct Record<'a>(pub(super) Vec<(&'a str, &'a str)>);

impl Record<'_> {
    /// Returns the proxy. The host's column may have a whole proxy, with which the other columns must then agree.
    pub(super) fn parse(&self, default: Scheme) -> Parsed {
        if !self.has(HOST) {
            return Err(Unused::MissingColumn("host"));
        }
        let host = self.get(HOST)?.ok_or(Unused::Host)?;
        let (scheme, port) = self.port(self.scheme(default)?)?;
        let is_ipv6 = host.parse::<Ipv6Addr>().is_ok();
        let is_whole_proxy = host.contains(':') && !is_ipv6 && !host.ends_with(']');
        let mut listed = if is_whole_proxy {
            line::parse_proxy(host, scheme)?
        } else {
            // Spreadsheets take some IP addresses for numbers, and remove their dots.
            let is_mere_number = HostKind::of(host) == HostKind::Word
                && !host.contains(|c: char| c.is_alphabetic() || c == ':');
            if is_mere_number {
                return Err(Unused::Host);
            }
            let host = if is_ipv6 { &format!("[{host}]") } else { host };
            let missing = if self.has(PORT) {
                Unused::Port
            } else {
                Unused::MissingColumn("port")
            };
            ListedEndpoint {
                endpoint: fields::endpoint(scheme, host, port.ok_or(missing)?)?,
                credentials: None,
            }
        };
        if port.is_some_and(|port| fields::parse_port(port) != Ok(listed.endpoint.port)) {
            return Err(Unused::Conflict("port"));
        }
        if let Some((username, password)) = self.login()? {
            let (username, password) = fields::trim_login(username, password);
            let credentials = fields::credentials(username, password)?;
            if listed
                .credentials
                .as_ref()
                .is_some_and(|in_host_column| *in_host_column != credentials)
            {
                return Err(Unused::Conflict("login"));
            }
            listed.credentials = Some(credentials);
        }
        Ok(listed)
    }

    fn has(&self, names: Names) -> bool {
        self.0.iter().any(|(name, _)| names.contains(name))
    }

    /// The value without the spaces around it.
    fn get(&self, names: Names) -> Result<Option<&str>, Unused> {
        Ok(self.get_untrimmed(names)?.map(fields::trim))
    }

    /// Returns the value of the first of these names that the record has, or `None` if that is blank.
    fn get_untrimmed(&self, names: Names) -> Result<Option<&str>, Unused> {
        for wanted in names {
            let mut found = self.0.iter().filter(|(name, _)| name == wanted);
            if let Some((_, value)) = found.next() {
                if found.any(|(_, other)| other != value) {
                    return Err(Unused::Conflict(wanted));
                }
                return Ok(Some(*value).filter(|value| !fields::trim(value).is_empty()));
            }
        }
        Ok(None)
    }

    /// Returns the record's protocol, or the default. If it names several, as in `HTTP/SOCKS5`, the default is preferred.
    fn scheme(&self, default: Scheme) -> Result<Scheme, Unused> {
        let is_separator = |c: char| !c.is_alphanumeric();
        let kind = self
            .get(TYPE)?
            .filter(|kind| kind.split(is_separator).any(fields::is_protocol));
        let Some(text) = self.get(SCHEME)?.or(kind) else {
            return Ok(default);
        };
        text.split(is_separator)
            .flat_map(fields::parse_scheme)
            .min_by_key(|scheme| *scheme != default)
            .ok_or(Unused::Scheme)
    }

    /// Returns the port, with its protocol. Some vendors have a port for each protocol, and then the wanted one is
    /// preferred.
    fn port(&self, wanted: Scheme) -> Result<(Scheme, Option<&str>), Unused> {
        let ports = [
            (Scheme::Http, self.get(HTTP_PORT)?),
            (Scheme::Socks5, self.get(SOCKS_PORT)?),
            (wanted, self.get(PORT)?),
        ];
        let (scheme, port) = ports
            .into_iter()
            .filter(|(_, port)| port.is_some())
            .min_by_key(|(scheme, _)| *scheme != wanted)
            .unwrap_or((wanted, None));
        // pandas writes 8080.0 if the column has a gap.
        Ok((
            scheme,
            port.map(|port| port.strip_suffix(".0").unwrap_or(port)),
        ))
    }

    /// Returns user name and password, from their two columns or from a common one.
    fn login(&self) -> Result<Option<(&str, &str)>, Unused> {
        match (self.get_untrimmed(USERNAME)?, self.get_untrimmed(PASSWORD)?) {
            (None, None) => Ok(self
                .get_untrimmed(LOGIN)?
                .and_then(|login| login.split_once(':'))),
            _ if !self.has(USERNAME) => Err(Unused::MissingColumn("username")),
            _ if !self.has(PASSWORD) => Err(Unused::MissingColumn("password")),
            (_, Some(password)) if password.contains(" #") => Err(Unused::AmbiguousPassword),
            (username, password) => Ok(Some((username.unwrap_or(""), password.unwrap_or("")))),
        }
    }
}
