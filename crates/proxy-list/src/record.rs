//! Builds a proxy from a *record* of named values, which is a row of a table or an object in JSON. Vendors use many names for
//! the same column, which are listed here. Values with unknown names are ignored.

use std::net::Ipv6Addr;

use crawl_api::endpoint::{Endpoint, Scheme};

use super::fields::{self, HostKind};
use super::{ListedEndpoint, Mention, Parsed, Unused, line, mention};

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

/// Whether the title of a column spells a notation of whole proxies, as `ip:port:user:pass` does.
pub(super) fn is_notation(title: &str) -> bool {
    let names: Vec<_> = title.split(':').map(normalize).collect();
    let has_order = |columns: [Names; 4]| {
        let mut pairs = columns.iter().zip(&names);
        names.len() == columns.len() && pairs.all(|(column, name)| column.contains(&name.as_str()))
    };
    has_order([HOST, PORT, USERNAME, PASSWORD]) || has_order([USERNAME, PASSWORD, HOST, PORT])
}

/// Whether a column has a name, and none that we know.
pub(super) fn is_ignored(name: &str) -> bool {
    !(name.is_empty() || is_port(name) || is_login(name) || is_one_of(&[HOST, SCHEME, TYPE], name))
}

fn is_one_of(columns: &[Names], name: &str) -> bool {
    columns.iter().any(|names| names.contains(&name))
}

/// Whether the host's column has more than a host, such as `host:port`.
fn is_whole_proxy(cell: &str) -> bool {
    let is_ipv6 = cell.parse::<Ipv6Addr>().is_ok() || cell.ends_with(']');
    cell.contains(':') && !is_ipv6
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
        let wanted_scheme = self.scheme(default)?;
        let (scheme, port) = self.port(wanted_scheme)?;
        let mut listed = if is_whole_proxy(host) {
            line::parse_proxy(host, scheme)?
        } else {
            ListedEndpoint {
                endpoint: self.endpoint(scheme, host, port)?,
                credentials: None,
            }
        };
        if let Some(port) = port
            && fields::parse_port(port) != Ok(listed.endpoint.port)
        {
            return Err(Unused::Conflict("port"));
        }
        if let Some((username, password)) = self.login()? {
            let (username, password) = fields::trim_login(username, password);
            let credentials = fields::credentials(username, password)?;
            if let Some(in_host_column) = &listed.credentials
                && *in_host_column != credentials
            {
                return Err(Unused::Conflict("login"));
            }
            listed.credentials = Some(credentials);
        }
        Ok(listed)
    }

    /// The proxies that a refused record seems to be about.
    pub(super) fn mentions(&self, default: Scheme) -> Vec<Mention> {
        let value = |names| self.get(names).ok().flatten().unwrap_or_default();
        let scheme = self.scheme(default).unwrap_or(default);
        let port = self.port(scheme).ok().and_then(|(_, port)| port);
        let parts = [value(HOST), port.unwrap_or_default(), value(USERNAME)];
        mention::find(&parts.join(" "))
    }

    /// Builds the endpoint from a column that has only the host, and the column of the port.
    fn endpoint(&self, scheme: Scheme, host: &str, port: Option<&str>) -> Result<Endpoint, Unused> {
        // Spreadsheets take some IP addresses for numbers, and remove their dots.
        let is_mere_number = HostKind::of(host) == HostKind::Word
            && !host.contains(|c: char| c.is_alphabetic() || c == ':');
        if is_mere_number {
            return Err(Unused::Host);
        }
        let port = match port {
            Some(port) => port,
            None if self.has(PORT) => return Err(Unused::Port),
            None => return Err(Unused::MissingColumn("port")),
        };
        if host.parse::<Ipv6Addr>().is_ok() {
            return fields::endpoint(scheme, &format!("[{host}]"), port);
        }
        fields::endpoint(scheme, host, port)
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
            let Some((_, value)) = found.next() else {
                continue;
            };
            if found.any(|(_, other)| other != value) {
                return Err(Unused::Conflict(wanted));
            }
            if fields::trim(value).is_empty() {
                return Ok(None);
            }
            return Ok(Some(*value));
        }
        Ok(None)
    }

    /// Returns the record's protocol, or the default. If it names several, as in `HTTP/SOCKS5`, the default is preferred.
    fn scheme(&self, default: Scheme) -> Result<Scheme, Unused> {
        let is_separator = |c: char| !c.is_alphanumeric();
        let protocol_in_type = self
            .get(TYPE)?
            .filter(|kind| kind.split(is_separator).any(fields::is_protocol));
        let Some(text) = self.get(SCHEME)?.or(protocol_in_type) else {
            return Ok(default);
        };
        let supported: Vec<Scheme> = text
            .split(is_separator)
            .flat_map(fields::parse_scheme)
            .collect();
        if supported.contains(&default) {
            return Ok(default);
        }
        supported.first().copied().ok_or(Unused::Scheme)
    }

    /// Returns the port, with its protocol. Some vendors have a port for each protocol, and then the wanted one is
    /// preferred.
    fn port(&self, wanted: Scheme) -> Result<(Scheme, Option<&str>), Unused> {
        let ports = [
            (Scheme::Http, self.get(HTTP_PORT)?),
            (Scheme::Socks5, self.get(SOCKS_PORT)?),
            (wanted, self.get(PORT)?),
        ];
        let mut present = ports.iter().copied().filter(|(_, port)| port.is_some());
        let of_wanted_scheme = present.clone().find(|(scheme, _)| *scheme == wanted);
        let first_present = present.next();
        let Some((scheme, Some(port))) = of_wanted_scheme.or(first_present) else {
            return Ok((wanted, None));
        };
        // pandas writes 8080.0 if the column has a gap.
        Ok((scheme, Some(port.strip_suffix(".0").unwrap_or(port))))
    }

    /// Returns user name and password, from their two columns or from a common one.
    fn login(&self) -> Result<Option<(&str, &str)>, Unused> {
        let username = self.get_untrimmed(USERNAME)?;
        let password = self.get_untrimmed(PASSWORD)?;
        if username.is_none() && password.is_none() {
            let login = self.get_untrimmed(LOGIN)?;
            return Ok(login.and_then(|login| login.split_once(':')));
        }
        if !self.has(USERNAME) {
            return Err(Unused::MissingColumn("username"));
        }
        if !self.has(PASSWORD) {
            return Err(Unused::MissingColumn("password"));
        }
        // The end of such a password may be a comment.
        if password.is_some_and(|password| password.contains(" #")) {
            return Err(Unused::AmbiguousPassword);
        }
        Ok(Some((username.unwrap_or(""), password.unwrap_or(""))))
    }
}
