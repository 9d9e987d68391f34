//! Runs real proxy servers for the tests of the cloud-init templates and of the probes.
//!
//! Each shipped cloud-init template has a script that writes the configuration of squid, tinyproxy or
//! dante. A server is started in three steps: [`configure`] runs that script with a temporary directory
//! in place of /etc, the configuration is adapted to the test machine, and the program is started.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crawl_api::proxy_credentials::Credentials;
use devcluster::ports::ReservedPort;
use proxy_operator::proxy::cloud_init::{Values, render};
use serde::Deserialize;
use tempfile::TempDir;

use super::{isolated_network, repository};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
pub(crate) const DEADLINE: Duration = Duration::from_mins(1);

/// The name of the file that keeps the configuration as it was before the test adapted it.
const RENDERED: &str = "rendered.conf";

/// The script with which a template loads its firewall.
pub(crate) const FIREWALL: &str = "/usr/local/sbin/proxy-firewall";

/// A stand-in for `chown` that does nothing unless the test runs as root. Only root may give files away, and only a server
/// that root starts changes its user.
const CHOWN: (&str, &str) = ("chown", r#"[ "$(id -u)" != 0 ] || command -p chown "$@""#);

/// A running proxy server. It stops when this is dropped.
pub(crate) struct ProxyServer {
    process: Child,
    port: ReservedPort,
    /// Contains its configuration and log.
    directory: TempDir,
}

impl Drop for ProxyServer {
    fn drop(&mut self) {
        let _exited_before = self.process.kill();
        let _status = self.process.wait();
    }
}

impl ProxyServer {
    /// Starts a server and waits until it listens.
    ///
    /// The port must be reserved: a client connection of another program could use a free port, and
    /// the server could not bind to it.
    pub(crate) fn start(mut command: Command, port: ReservedPort, directory: TempDir) -> Self {
        let log = File::create(directory.path().join("log")).unwrap();
        let process = command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap_or_else(|error| {
                panic!("{command:?} does not run ({error}): install it with hack/proxy-servers.sh")
            });
        let mut server = Self {
            process,
            port,
            directory,
        };
        let mut waited = Duration::ZERO;
        while server.connect().is_err() {
            if let Some(status) = server.process.try_wait().unwrap() {
                panic!("{command:?} ended with {status}: {}", server.log());
            }
            assert!(
                waited < DEADLINE,
                "{command:?} does not listen: {}",
                server.log()
            );
            std::thread::sleep(POLL_INTERVAL);
            waited += POLL_INTERVAL;
        }
        server
    }

    pub(crate) fn port(&self) -> u16 {
        self.port.number()
    }

    /// Opens a connection to the server, with a read timeout.
    pub(crate) fn connect(&self) -> std::io::Result<TcpStream> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port()))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        Ok(stream)
    }

    /// The configuration that the script of the template wrote.
    pub(crate) fn config(&self) -> String {
        fs::read_to_string(self.directory.path().join(RENDERED)).unwrap()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.directory.path().join("log")).unwrap()
    }
}

/// The settings with which a template is rendered and its server is started.
#[derive(Clone, Copy, Default)]
pub(crate) struct Setup<'a> {
    /// User name and password.
    pub(crate) credentials: Option<(&'a str, &'a str)>,
    pub(crate) allowed_cidrs: &'a [&'a str],
    /// The address from which the server connects to targets. By default the system chooses it.
    pub(crate) exit_ip: Option<Ipv4Addr>,
}

pub(crate) fn squid(setup: &Setup<'_>) -> ProxyServer {
    start_squid("squid", setup)
}

/// Starts squid from the template that admits clients by their network, and requires no credentials.
pub(crate) fn squid_allowlist(setup: &Setup<'_>) -> ProxyServer {
    start_squid("squid-allowlist", setup)
}

fn start_squid(name: &'static str, setup: &Setup<'_>) -> ProxyServer {
    let template = Template {
        name,
        package: "squid",
        config: "squid/squid.conf",
        stubs: &[CHOWN],
    };
    let server = configure(&template, setup);
    let mut config = allow_loopback(&server.read_config());
    config.push_str("\npid_filename none\n");
    if let Some(ip) = setup.exit_ip {
        writeln!(config, "tcp_outgoing_address {ip}").unwrap();
    }
    server.write_config(&config);

    let mut command = Command::new(program("squid"));
    // The name of squid's shared memory must be unique, because tests run at the same time.
    let service = format!("test{}", server.port.number());
    command.args(["-N", "-d", "1", "-n", &service, "-f"]);
    command.arg(&server.config_file);
    server.start(command)
}

pub(crate) fn tinyproxy(setup: &Setup<'_>) -> ProxyServer {
    let template = Template {
        name: "tinyproxy",
        package: "tinyproxy",
        config: "tinyproxy/tinyproxy.conf",
        stubs: &[CHOWN],
    };
    let server = configure(&template, setup);
    if let Some(ip) = setup.exit_ip {
        server.write_config(&format!("{}\nBind {ip}\n", server.read_config()));
    }

    let mut command = Command::new(program("tinyproxy"));
    command.arg("-d").arg("-c").arg(&server.config_file);
    server.start(command)
}

/// Loads the firewall of tinyproxy.yaml for a running server, and returns the rules as the kernel has them.
pub(crate) fn load_firewall(tinyproxy: &ProxyServer) -> String {
    assert!(isolated_network::is_inside(), "this changes the firewall");
    let config: CloudConfig = serde_saphyr::from_str(&read_template("tinyproxy")).unwrap();
    let script = config.file(FIREWALL);
    // The test has created this directory, so it belongs to the current user.
    let current_user = tinyproxy.directory.path().metadata().unwrap().uid();
    if current_user == 0 {
        run_shell(script, "tinyproxy");
    } else {
        // The server could not change its user, so the rules would also keep the test from connecting to it.
        run_shell(script, &current_user.to_string());
        let exception = r#"nft insert rule inet proxy output tcp dport "$1" accept"#;
        run_shell(exception, &tinyproxy.port().to_string());
    }
    run_shell(r#"nft list table inet "$1""#, "proxy")
}

/// Runs a script with one argument, and returns its output.
fn run_shell(script: &str, argument: &str) -> String {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin\n{script}");
    let output = Command::new("sh")
        .args(["-c", &script, "sh", argument])
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Starts dante from its template.
///
/// dante uses the system's users. The stubs write them to files in the test's directory, and
/// nss_wrapper makes dante read these.
pub(crate) fn dante(setup: &Setup<'_>) -> ProxyServer {
    let template = Template {
        name: "dante",
        package: "dante-server",
        config: "danted.conf",
        stubs: &[
            ("id", "exit 1"),
            (
                "useradd",
                r#"for user; do :; done
                echo "$user:x:4242:4242::/nonexistent:/usr/sbin/nologin" > "$DIRECTORY/passwd"
                cat /etc/passwd >> "$DIRECTORY/passwd""#,
            ),
            (
                "usermod",
                r#"[ "$1" = --password ] && echo "$3:$2:19000:0:99999:7:::" > "$DIRECTORY/shadow""#,
            ),
            ("ip", "echo default via 192.0.2.1 dev lo"),
        ],
    };
    let server = configure(&template, setup);
    server.write_config(&adapt_dante(&server.read_config(), setup.exit_ip));

    let passwd = server.directory.path().join("passwd");
    let shadow = server.directory.path().join("shadow");
    set_mode(&passwd, 0o644);
    set_mode(&shadow, 0o644);
    let mut command = Command::new(program("danted"));
    command
        .arg("-f")
        .arg(&server.config_file)
        .env("LD_PRELOAD", "libnss_wrapper.so")
        .env("NSS_WRAPPER_PASSWD", passwd)
        .env("NSS_WRAPPER_GROUP", "/etc/group")
        .env("NSS_WRAPPER_SHADOW", shadow);
    server.start(command)
}

/// Changes dante's configuration so that it runs as the current user, logs to its standard error, and has this exit.
fn adapt_dante(config: &str, exit_ip: Option<Ipv4Addr>) -> String {
    let printed = Command::new("id").arg("-un").output().unwrap().stdout;
    let current_user = std::str::from_utf8(&printed).unwrap().trim();
    let exit = exit_ip.map_or_else(|| "lo".to_owned(), |ip| ip.to_string());
    allow_loopback(config)
        .replace("errorlog: syslog", "errorlog: stderr")
        .replace("external: lo", &format!("external: {exit}"))
        .replace(
            "user.privileged: root",
            &format!("user.privileged: {current_user}"),
        )
        .replace(
            "user.unprivileged: nobody",
            &format!("user.unprivileged: {current_user}"),
        )
}

/// Removes the rules that deny loopback addresses, where the targets of the tests are.
fn allow_loopback(config: &str) -> String {
    assert!(config.contains("127.0.0.0/8"), "loopback is denied");
    config
        .lines()
        .filter(|line| !line.contains("to: 127.0.0.0/8"))
        .map(|line| line.replace(" 127.0.0.0/8", "") + "\n")
        .collect()
}

/// The path of a server's program. Debian installs servers in /usr/sbin, which is not on every PATH.
fn program(name: &str) -> PathBuf {
    let paths = ["/usr/sbin", "/usr/bin"].map(|directory| Path::new(directory).join(name));
    let found = paths.into_iter().find(|path| path.exists());
    found.unwrap_or_else(|| name.into())
}

/// A shipped cloud-init template, and what a test needs to run its script outside an instance.
struct Template {
    /// File name in config/cloud-init, without `.yaml`.
    name: &'static str,
    package: &'static str,
    /// Configuration file of the server, relative to /etc.
    config: &'static str,
    /// Names and shell scripts of programs that would change the machine. The scripts run instead.
    stubs: &'static [(&'static str, &'static str)],
}

/// A server whose configuration has been written, and which does not run yet.
struct ConfiguredServer {
    port: ReservedPort,
    /// It stands for /etc.
    directory: TempDir,
    config_file: PathBuf,
}

impl ConfiguredServer {
    fn read_config(&self) -> String {
        fs::read_to_string(&self.config_file).unwrap()
    }

    fn write_config(&self, config: &str) {
        fs::write(&self.config_file, config).unwrap();
    }

    fn start(self, command: Command) -> ProxyServer {
        ProxyServer::start(command, self.port, self.directory)
    }
}

/// Runs the script of the template, which writes the server's configuration into a new directory.
fn configure(template: &Template, setup: &Setup<'_>) -> ConfiguredServer {
    let port = ReservedPort::reserve().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let config_file = path.join(template.config);
    let stubs = path.join("stubs");
    fs::create_dir_all(config_file.parent().unwrap()).unwrap();
    fs::create_dir(&stubs).unwrap();
    // Servers read their files after they have dropped their privileges.
    for directory in [path, config_file.parent().unwrap()] {
        set_mode(directory, 0o755);
    }
    for (name, script) in template.stubs {
        let stub = stubs.join(name);
        fs::write(&stub, format!("#!/bin/sh\n{script}\n")).unwrap();
        set_mode(&stub, 0o755);
    }
    let script = render_script(template, setup, port.number())
        .replace("/etc/", &format!("{}/", path.display()));
    let output = Command::new("sh")
        .arg("-c")
        .arg(format!("PATH=\"$DIRECTORY/stubs:$PATH\"\n{script}"))
        .env("DIRECTORY", path)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");

    fs::copy(&config_file, path.join(RENDERED)).unwrap();
    ConfiguredServer {
        port,
        directory,
        config_file,
    }
}

/// The parts of a cloud-init file that the tests read.
#[derive(Deserialize)]
pub(crate) struct CloudConfig {
    pub(crate) packages: Vec<String>,
    write_files: Vec<WrittenFile>,
}

impl CloudConfig {
    /// The content of a file that the template writes.
    pub(crate) fn file(&self, path: &str) -> &str {
        let file = self.write_files.iter().find(|file| file.path == path);
        &file
            .unwrap_or_else(|| panic!("the template does not write {path}"))
            .content
    }
}

#[derive(Deserialize)]
struct WrittenFile {
    path: String,
    content: String,
}

pub(crate) fn read_template(name: &str) -> String {
    fs::read_to_string(repository().join(format!("config/cloud-init/{name}.yaml"))).unwrap()
}

/// Returns the script that a template installs on the instance.
fn render_script(template: &Template, setup: &Setup<'_>, port: u16) -> String {
    let credentials = setup.credentials.map(|(username, password)| Credentials {
        username: username.into(),
        password: password.into(),
    });
    let allowed_cidrs: Vec<_> = setup
        .allowed_cidrs
        .iter()
        .map(ToString::to_string)
        .collect();
    let values = Values {
        port,
        lease_key: None,
        credentials: credentials.as_ref(),
        allowed_cidrs: &allowed_cidrs,
    };
    let text = read_template(template.name);
    let config: CloudConfig = serde_saphyr::from_str(&render(&text, &values).unwrap()).unwrap();
    assert!(config.packages.iter().any(|name| name == template.package));
    config.write_files[0].content.clone()
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}
