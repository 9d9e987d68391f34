//! Tests who can use the proxy servers that the shipped cloud-init templates configure, and for
//! which targets. Most assertions compare two status codes: that of a GET, and that of a CONNECT.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use base64::Engine as _;
use ipnet::IpNet;

use crate::support::name_server::NAME_WITH_LONG_ANSWER;
use crate::support::proxy_server::{
    CloudConfig, DEADLINE, FIREWALL, ProxyServer, Setup, dante, load_firewall, read_template,
    squid, squid_allowlist, tinyproxy,
};
use crate::support::{isolated_network, name_server};

type Credentials<'a> = Option<(&'a str, &'a str)>;

const CREDENTIALS: Credentials<'_> = Some(("user", "p"));
const WRONG_PASSWORD: Credentials<'_> = Some(("user", "other"));

/// The settings of a proxy server: the login that it requires, and the networks of the clients that
/// it serves.
fn setup<'a>(credentials: Credentials<'a>, allowed_cidrs: &'a [&'a str]) -> Setup<'a> {
    Setup {
        credentials,
        allowed_cidrs,
        exit_ip: None,
    }
}

/// Starts a web server on loopback that answers every request with 200.
fn start_target() -> SocketAddr {
    start_target_at(Ipv4Addr::LOCALHOST, 0)
}

fn start_target_at(ip: impl Into<IpAddr>, port: u16) -> SocketAddr {
    let listener = TcpListener::bind((ip.into(), port)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // tinyproxy sends a request in pieces, and gives up if the connection closes between them.
            let has_request = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .any(|line| line.is_empty());
            if has_request {
                let _disconnected = stream.write_all(
                    b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok",
                );
            }
        }
    });
    address
}

/// Returns the status codes of a GET and a CONNECT request through the proxy.
fn statuses(proxy: &ProxyServer, target: &str, credentials: Credentials<'_>) -> [u16; 2] {
    statuses_over(|| proxy.connect().unwrap(), target, credentials)
}

/// Returns the status codes of a GET and a CONNECT request, each on a connection to the proxy that `connect` opens.
fn statuses_over(
    connect: impl Fn() -> TcpStream,
    target: &str,
    credentials: Credentials<'_>,
) -> [u16; 2] {
    let header = credentials.map_or_else(String::new, |(username, password)| {
        let pair = format!("{username}:{password}");
        let pair = base64::engine::general_purpose::STANDARD.encode(pair);
        format!("proxy-authorization: Basic {pair}\r\n")
    });
    [format!("GET http://{target}/"), format!("CONNECT {target}")].map(|request| {
        let mut stream = connect();
        let text = format!("{request} HTTP/1.1\r\nhost: {target}\r\n{header}\r\n");
        stream.write_all(text.as_bytes()).unwrap();
        let mut answer = Vec::new();
        let mut buffer = [0; 512];
        while !answer.contains(&b'\n') {
            let read = stream.read(&mut buffer).unwrap();
            assert_ne!(read, 0, "the proxy closed the connection");
            answer.extend_from_slice(&buffer[..read]);
        }
        let answer = String::from_utf8_lossy(&answer);
        answer.split(' ').nth(1).unwrap().parse().unwrap()
    })
}

// The numbers of SOCKS5 (RFC 1928), and of its authentication with a password (RFC 1929).
const SOCKS_VERSION: u8 = 5;
const METHOD_NONE: u8 = 0;
const METHOD_PASSWORD: u8 = 2;
const NO_ACCEPTABLE_METHOD: u8 = 0xff;
const PASSWORD_VERSION: u8 = 1;
const COMMAND_CONNECT: u8 = 1;
const RESERVED: u8 = 0;
const ADDRESS_IS_NAME: u8 = 3;
const SUCCEEDED: u8 = 0;
const NOT_ALLOWED_BY_RULESET: u8 = 2;

/// The result of a SOCKS5 request.
#[derive(Debug, PartialEq, Eq)]
enum Socks5 {
    /// The proxy closed the connection without a response.
    Closed,
    /// The proxy accepts none of the offered authentication methods.
    NoMethod,
    /// The proxy rejects the credentials.
    Unauthenticated,
    /// The proxy refuses the request with this code (RFC 1928, section 6).
    Reply(u8),
    /// The target answers with this status code.
    Status(u16),
}

/// Sends a GET request through SOCKS5.
fn socks5(proxy: &ProxyServer, host: &str, port: u16, credentials: Credentials<'_>) -> Socks5 {
    try_socks5(proxy, host, port, credentials).unwrap_or(Socks5::Closed)
}

fn try_socks5(
    proxy: &ProxyServer,
    host: &str,
    port: u16,
    credentials: Credentials<'_>,
) -> std::io::Result<Socks5> {
    let mut stream = proxy.connect()?;
    let method = if credentials.is_some() {
        METHOD_PASSWORD
    } else {
        METHOD_NONE
    };
    // The greeting offers one method.
    stream.write_all(&[SOCKS_VERSION, 1, method])?;
    let mut choice = [0; 2];
    stream.read_exact(&mut choice)?;
    if choice == [SOCKS_VERSION, NO_ACCEPTABLE_METHOD] {
        return Ok(Socks5::NoMethod);
    }
    assert_eq!(choice, [SOCKS_VERSION, method]);
    if let Some((username, password)) = credentials {
        let code = socks5_log_in(&mut stream, username, password)?;
        if code != SUCCEEDED {
            return Ok(Socks5::Unauthenticated);
        }
    }
    let code = socks5_connect(&mut stream, host, port)?;
    if code != SUCCEEDED {
        return Ok(Socks5::Reply(code));
    }
    stream.write_all(b"GET / HTTP/1.1\r\nhost: target\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let status = text.split(' ').nth(1).and_then(|code| code.parse().ok());
    status
        .map(Socks5::Status)
        .ok_or_else(|| std::io::Error::other(text))
}

/// Sends a user name and a password, and returns the code of the reply.
fn socks5_log_in(stream: &mut TcpStream, username: &str, password: &str) -> std::io::Result<u8> {
    let mut request = vec![PASSWORD_VERSION];
    append_with_length(&mut request, username);
    append_with_length(&mut request, password);
    stream.write_all(&request)?;
    let mut reply = [0; 2];
    stream.read_exact(&mut reply)?;
    Ok(reply[1])
}

/// Asks for a connection to a target, and returns the code of the reply.
fn socks5_connect(stream: &mut TcpStream, host: &str, port: u16) -> std::io::Result<u8> {
    let mut request = vec![SOCKS_VERSION, COMMAND_CONNECT, RESERVED, ADDRESS_IS_NAME];
    append_with_length(&mut request, host);
    request.extend_from_slice(&port.to_be_bytes());
    stream.write_all(&request)?;
    // This is the size of a reply with an IPv4 address.
    let mut reply = [0; 10];
    stream.read_exact(&mut reply)?;
    Ok(reply[1])
}

fn append_with_length(request: &mut Vec<u8>, text: &str) {
    request.push(u8::try_from(text.len()).unwrap_or(u8::MAX));
    request.extend_from_slice(text.as_bytes());
}

/// Passwords that a script or a configuration could misread.
const PASSWORDS: [&str; 3] = [
    "plain",
    r#"'"$`\;%@: {{proxy.port}}#"#,
    "gr\u{fc}\u{df}e \u{6f22}\u{5b57}",
];

#[test]
#[ignore = "group: proxy-servers; needs: squid"]
fn squid_requires_the_credentials() {
    let target = start_target().to_string();
    for password in PASSWORDS {
        let credentials = Some(("user", password));
        let proxy = squid(&setup(credentials, &[]));
        let statuses_with = |credentials| statuses(&proxy, &target, credentials);
        assert_eq!(statuses_with(credentials), [200, 200], "{password}");
        assert_eq!(statuses_with(None), [407, 407], "an open relay");
        assert_eq!(statuses_with(WRONG_PASSWORD), [407, 407]);
        assert_eq!(statuses_with(Some(("other", password))), [407, 407]);
    }
}

/// By default squid keeps one verdict for each user name, and simultaneous requests overwrite it.
#[test]
#[ignore = "group: proxy-servers; needs: squid"]
fn squid_tells_simultaneous_right_and_wrong_passwords_apart() {
    let target = start_target().to_string();
    let proxy = squid(&setup(CREDENTIALS, &[]));
    let client = || {
        for _ in 0..40 {
            assert_eq!(statuses(&proxy, &target, CREDENTIALS), [200, 200]);
            assert_eq!(statuses(&proxy, &target, WRONG_PASSWORD), [407, 407]);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(client);
        }
    });
}

/// Stands for a site on the Internet (RFC 5737).
const PUBLIC: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// One address of each range of RFC 1918 and RFC 6598.
const PRIVATE: [Ipv4Addr; 4] = [
    Ipv4Addr::new(10, 0, 0, 1),
    Ipv4Addr::new(172, 16, 0, 1),
    Ipv4Addr::new(192, 168, 0, 1),
    Ipv4Addr::new(100, 64, 0, 1),
];

/// Runs `test` in a network without a route out. Its arguments are the address of a web server that
/// proxies may reach, and the addresses of those that they may not.
fn with_forbidden_targets(test: impl FnOnce(SocketAddr, &[SocketAddr])) {
    with_more_addresses(&[], test);
}

/// Runs a test as [`with_forbidden_targets`] does, in a network that also has the addresses in `more`.
fn with_more_addresses(more: &[IpAddr], test: impl FnOnce(SocketAddr, &[SocketAddr])) {
    let addresses = [&[PUBLIC.into()], PRIVATE.map(IpAddr::V4).as_slice(), more].concat();
    isolated_network::run(&addresses, || {
        let mut forbidden = PRIVATE.map(|ip| start_target_at(ip, 80)).to_vec();
        forbidden.push(start_target_at(PUBLIC, 25));
        test(start_target_at(PUBLIC, 80), &forbidden);
    });
}

/// Checks that a configuration denies the metadata services of clouds, by the networks in the lines that begin with
/// `rule`. No test sends a request there, because it would arrive if the rule were broken.
fn assert_denies_metadata(config: &str, rule: &str) {
    let denied: Vec<IpNet> = config
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix(rule))
        .flat_map(|networks| networks.split([' ', ',']))
        .filter_map(|word| word.parse().ok())
        .collect();
    for address in ["169.254.169.254", "fd00:ec2::254", "fe80::1"] {
        let address: IpAddr = address.parse().unwrap();
        let is_denied = denied.iter().any(|network| network.contains(&address));
        assert!(is_denied, "{address} in {config}");
    }
}

#[test]
#[ignore = "group: proxy-servers; needs: namespaces, squid"]
fn squid_denies_private_addresses_and_mail_ports() {
    with_forbidden_targets(|allowed, forbidden| {
        for (proxy, credentials) in [
            (squid(&setup(CREDENTIALS, &[])), CREDENTIALS),
            (squid_allowlist(&setup(None, &["127.0.0.1/32"])), None),
        ] {
            let statuses_for =
                |target: &SocketAddr| statuses(&proxy, &target.to_string(), credentials);
            assert_eq!(statuses_for(&allowed), [200, 200]);
            for target in forbidden {
                assert_eq!(statuses_for(target), [403, 403], "{target}");
            }
            assert_denies_metadata(&proxy.config(), "acl inside dst ");
        }
    });
}

#[test]
#[ignore = "group: proxy-servers; needs: squid"]
fn squid_serves_only_the_allowed_networks() {
    let target = start_target().to_string();
    let cidrs = ["198.51.100.0/24", "2001:db8::/32"];
    let other_network = squid(&setup(CREDENTIALS, &cidrs));
    assert_eq!(statuses(&other_network, &target, CREDENTIALS), [403, 403]);
    let cidrs = ["198.51.100.0/24", "127.0.0.1/32"];
    let this_network = squid(&setup(CREDENTIALS, &cidrs));
    assert_eq!(statuses(&this_network, &target, CREDENTIALS), [200, 200]);
    assert_eq!(statuses(&this_network, &target, None), [407, 407]);
}

#[test]
#[ignore = "group: proxy-servers; needs: squid"]
fn squid_without_credentials_serves_only_the_allowed_networks() {
    let target = start_target().to_string();
    let other_network = squid_allowlist(&setup(None, &["198.51.100.0/24"]));
    assert_eq!(
        statuses(&other_network, &target, None),
        [403, 403],
        "an open relay"
    );
    let this_network = squid_allowlist(&setup(None, &["2001:db8::/32", "127.0.0.1/32"]));
    assert_eq!(statuses(&this_network, &target, None), [200, 200]);
}

#[test]
#[ignore = "group: proxy-servers; needs: tinyproxy"]
fn tinyproxy_requires_the_credentials() {
    let target = start_target().to_string();
    let credentials = Some(("user", "Pass._-word9"));
    let proxy = tinyproxy(&setup(credentials, &[]));
    assert_eq!(statuses(&proxy, &target, credentials), [200, 200]);
    assert_eq!(statuses(&proxy, &target, None), [407, 407], "an open relay");
    // tinyproxy answers wrong credentials with 401 instead of 407.
    assert_eq!(statuses(&proxy, &target, WRONG_PASSWORD), [401, 401]);
}

#[test]
#[ignore = "group: proxy-servers; needs: tinyproxy"]
fn tinyproxy_serves_only_the_allowed_networks() {
    let target = start_target().to_string();
    let other_network = tinyproxy(&setup(CREDENTIALS, &["198.51.100.0/24"]));
    assert_eq!(statuses(&other_network, &target, CREDENTIALS), [403, 403]);
    let this_network = tinyproxy(&setup(CREDENTIALS, &["127.0.0.0/8"]));
    assert_eq!(statuses(&this_network, &target, CREDENTIALS), [200, 200]);
}

/// Stands for a site on the Internet (RFC 3849).
const PUBLIC_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
const PRIVATE_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1));

/// tinyproxy answers with 500 if it cannot connect to the target.
const UNABLE_TO_CONNECT: [u16; 2] = [500, 500];

#[test]
#[ignore = "group: proxy-servers; needs: ipv6, namespaces, nftables, tinyproxy"]
fn tinyproxy_denies_private_addresses_and_mail_ports() {
    with_more_addresses(&[PUBLIC_V6, PRIVATE_V6], |allowed, forbidden| {
        let allowed = [allowed, start_target_at(PUBLIC_V6, 80)];
        let mut forbidden: Vec<_> = forbidden.iter().map(ToString::to_string).collect();
        forbidden.extend(
            [
                start_target_at(Ipv4Addr::LOCALHOST, 80),
                start_target_at(Ipv4Addr::new(127, 0, 0, 9), 80),
                start_target_at(Ipv6Addr::LOCALHOST, 80),
                start_target_at(PRIVATE_V6, 80),
                start_target_at(PUBLIC_V6, 25),
            ]
            .map(|target| target.to_string()),
        );
        let other_spellings = [
            "localhost:80",
            "0.0.0.0:80",
            "[::]:80",
            "[::ffff:10.0.0.1]:80",
            "167772161:80",
        ];
        forbidden.extend(other_spellings.map(String::from));

        let proxy = tinyproxy(&setup(CREDENTIALS, &[]));
        let statuses_for = |target: &str| statuses(&proxy, target, CREDENTIALS);
        for target in &forbidden {
            assert_eq!(
                statuses_for(target),
                [200, 200],
                "{target} without a firewall"
            );
        }
        let rules = load_firewall(&proxy);
        for target in allowed {
            assert_eq!(statuses_for(&target.to_string()), [200, 200], "{target}");
        }
        for target in &forbidden {
            assert_eq!(statuses_for(target), UNABLE_TO_CONNECT, "{target}");
        }
        let refusals: Vec<_> = rules
            .lines()
            .filter(|rule| rule.ends_with("goto refuse"))
            .collect();
        assert_denies_metadata(&refusals.join("\n"), "ip");
        assert_eq!(load_firewall(&proxy), rules, "a restart changes no rule");
    });
}

#[test]
#[ignore = "group: proxy-servers; needs: namespaces, nftables, tinyproxy"]
fn tinyproxy_answers_clients_in_private_networks() {
    with_forbidden_targets(|allowed, _| {
        let proxy = tinyproxy(&setup(CREDENTIALS, &[]));
        load_firewall(&proxy);
        for ip in PRIVATE {
            let connect = || {
                let stream = TcpStream::connect((ip, proxy.port())).unwrap();
                assert_eq!(stream.local_addr().unwrap().ip(), ip);
                stream.set_read_timeout(Some(DEADLINE)).unwrap();
                stream
            };
            let statuses = statuses_over(connect, &allowed.to_string(), CREDENTIALS);
            assert_eq!(statuses, [200, 200], "{ip}");
        }
    });
}

#[test]
#[ignore = "group: proxy-servers; needs: ipv6, namespaces, nftables, tinyproxy"]
fn tinyproxy_reaches_only_the_dns_port_of_a_private_resolver() {
    const RECORDS: name_server::Records = &[
        ("shop.example", IpAddr::V4(PUBLIC)),
        (NAME_WITH_LONG_ANSWER, IpAddr::V4(PUBLIC)),
        ("private.example", IpAddr::V4(PRIVATE[0])),
        ("private-v6.example", PRIVATE_V6),
    ];
    with_more_addresses(&[PRIVATE_V6], |_, _| {
        let systemd_resolved = IpAddr::from([127, 0, 0, 53]);
        start_target_at(systemd_resolved, 80);
        start_target_at(PRIVATE_V6, 80);
        let no_resolver = start_target_at(PRIVATE[1], name_server::PORT);
        let resolv_conf = isolated_network::replace_file(Path::new("/etc/resolv.conf"));
        for resolver in [systemd_resolved, PRIVATE[0].into(), PRIVATE_V6] {
            name_server::start(resolver, RECORDS);
            let content = format!("# nameserver {}\nnameserver {resolver}\n", no_resolver.ip());
            std::fs::write(&resolv_conf, content).unwrap();
            let proxy = tinyproxy(&setup(CREDENTIALS, &[]));
            load_firewall(&proxy);
            let statuses_for = |target: &str| statuses(&proxy, target, CREDENTIALS);
            for name in ["shop.example", NAME_WITH_LONG_ANSWER] {
                assert_eq!(
                    statuses_for(&format!("{name}:80")),
                    [200, 200],
                    "{name} at {resolver}"
                );
            }
            for target in [
                "private.example:80",
                "private-v6.example:80",
                &SocketAddr::new(resolver, 80).to_string(),
                &no_resolver.to_string(),
            ] {
                assert_eq!(
                    statuses_for(target),
                    UNABLE_TO_CONNECT,
                    "{target} with {resolver}"
                );
            }
        }
    });
}

/// No test runs gost, so its template relies on the firewall that is tested with tinyproxy.
#[test]
fn tinyproxy_and_gost_start_only_behind_the_same_firewall() {
    let units = [
        ("tinyproxy", "tinyproxy.service.d/proxy-setup.conf"),
        ("gost", "gost.service"),
    ];
    let [first, second] = units.map(|(name, unit)| {
        let config: CloudConfig = serde_saphyr::from_str(&read_template(name)).unwrap();
        assert!(config.packages.iter().any(|package| package == "nftables"));
        let unit = config.file(&format!("/etc/systemd/system/{unit}"));
        // systemd runs a command with "+" as root, and does not start the server if it fails.
        assert!(
            unit.contains(&format!("\nExecStartPre=+{FIREWALL} {name}\n")),
            "{unit}"
        );
        config.file(FIREWALL).to_owned()
    });
    assert_eq!(first, second);
}

#[test]
#[ignore = "group: proxy-servers; needs: dante, nss-wrapper"]
fn dante_requires_the_credentials() {
    let target = start_target();
    let host = target.ip().to_string();
    let port = target.port();
    for password in PASSWORDS {
        let credentials = Some(("user", password));
        let proxy = dante(&setup(credentials, &[]));
        let socks5_with = |credentials| socks5(&proxy, &host, port, credentials);
        assert_eq!(socks5_with(credentials), Socks5::Status(200), "{password}");
        assert_eq!(socks5_with(None), Socks5::NoMethod, "an open relay");
        assert_eq!(socks5_with(WRONG_PASSWORD), Socks5::Unauthenticated);
        assert_eq!(
            socks5_with(Some(("other", password))),
            Socks5::Unauthenticated
        );
    }
}

#[test]
#[ignore = "group: proxy-servers; needs: dante, namespaces, nss-wrapper"]
fn dante_denies_private_addresses_and_mail_ports() {
    with_forbidden_targets(|allowed, forbidden| {
        let proxy = dante(&setup(CREDENTIALS, &[]));
        let socks5_for =
            |to: &SocketAddr| socks5(&proxy, &to.ip().to_string(), to.port(), CREDENTIALS);
        assert_eq!(socks5_for(&allowed), Socks5::Status(200));
        for target in forbidden {
            assert_eq!(
                socks5_for(target),
                Socks5::Reply(NOT_ALLOWED_BY_RULESET),
                "{target}"
            );
        }
        assert_denies_metadata(&proxy.config(), "socks block { from: 0/0 to: ");
    });
}

#[test]
#[ignore = "group: proxy-servers; needs: dante, nss-wrapper"]
fn dante_serves_only_the_allowed_networks() {
    let target = start_target();
    let host = target.ip().to_string();
    let port = target.port();
    let cidrs = ["198.51.100.0/24", "2001:db8::/32"];
    let other_network = dante(&setup(CREDENTIALS, &cidrs));
    assert_eq!(
        socks5(&other_network, &host, port, CREDENTIALS),
        Socks5::Closed
    );
    let cidrs = ["198.51.100.0/24", "127.0.0.1/32"];
    let this_network = dante(&setup(CREDENTIALS, &cidrs));
    assert_eq!(
        socks5(&this_network, &host, port, CREDENTIALS),
        Socks5::Status(200)
    );
    assert_eq!(socks5(&this_network, &host, port, None), Socks5::NoMethod);
}
