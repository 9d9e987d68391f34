//! What the forwarder's tests share: a pool, a forwarder with the identity of a crawler, and sites that tell which exit they see.
//!
//! The `user` of a request is its proxy user name, with which a client chooses its lease. A name such as `account-7` is a sticky
//! session, and `site=…` names the site that the lease is for. Such a client has one lease for all hosts that it visits. An
//! [`ANONYMOUS`] client gets separate leases for each site.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crawl_api::lease::ProxyLease;
use crawl_api::pool::{ProxyPool, ProxyPoolSpec};
use crawl_api::proxy::{Auth, Proxy};
use crawl_api::proxy_endpoint::ProxyEndpoint;
use crawl_api::site::ProxySite;
use devcluster::{Cluster, Process};
use kube::Api;
use kube::api::ListParams;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::support::{
    Environment, Operator, TIMEOUT, cluster_with_lease_apiserver, create, kubectl, pool_spec,
    program, wait_for,
};

/// The proxy user name of a client that names neither a session nor a site, so that any exit will do.
pub(super) const ANONYMOUS: &str = "-";

/// A namespace with an operator and the pool `eu`.
pub(super) struct Fleet {
    pub(super) env: Environment,
    /// The identity with which forwarders lease.
    pub(super) kubeconfig: PathBuf,
    /// It is `None` while a test has stopped it.
    pub(super) operator: Option<Operator>,
}

impl Fleet {
    /// Starts a fleet on the shared control plane. `change` edits the spec of the pool before it is
    /// created.
    pub(super) async fn start(
        namespace: &'static str,
        change: impl FnOnce(&mut ProxyPoolSpec),
    ) -> Self {
        Self::on(cluster_with_lease_apiserver().await, namespace, change).await
    }

    /// Starts a fleet on a control plane that the test has chosen.
    pub(super) async fn on(
        cluster: &'static Cluster,
        namespace: &'static str,
        change: impl FnOnce(&mut ProxyPoolSpec),
    ) -> Self {
        Self::in_environment(Environment::on(cluster, namespace).await, change).await
    }

    /// Creates the pool `eu` and the ServiceAccount `crawler`, and waits until the proxies accept leases.
    ///
    /// Unless `change` says otherwise, the pool has three proxies with passwords and five slots each, and an exit takes
    /// only one lease for the same site. It takes 100 failed probes to make a proxy unhealthy, so the operator does not
    /// notice a dead one.
    pub(super) async fn in_environment(
        env: Environment,
        change: impl FnOnce(&mut ProxyPoolSpec),
    ) -> Self {
        let cluster = env.cluster;
        let namespace = env.namespace;
        env.allow_secrets();
        env.allow_secrets_for_leases();
        let operator = env.operator();
        let mut spec = pool_spec(3);
        spec.template.spec.health_check.failure_threshold = 100;
        spec.template.spec.auth = Some(Auth {
            generate: true,
            ..Auth::default()
        });
        change(&mut spec);
        let replicas = usize::try_from(spec.replicas.unwrap()).unwrap();
        create(&env.pools(), &ProxyPool::new("eu", spec)).await;
        let account = format!("--serviceaccount={namespace}:crawler");
        kubectl(
            cluster,
            &["-n", namespace, "create", "serviceaccount", "crawler"],
        );
        kubectl(
            cluster,
            &[
                "-n",
                namespace,
                "create",
                "rolebinding",
                "leases",
                "--clusterrole=crawl-leaser",
                &account,
            ],
        );
        let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), namespace);
        wait_for("proxies that accept leases", async || {
            let list = endpoints.list(&ListParams::default()).await.ok()?;
            let accepting = list.into_iter().filter(|endpoint| {
                endpoint
                    .status
                    .as_ref()
                    .is_some_and(|status| status.accepting)
            });
            (accepting.count() == replicas).then_some(())
        })
        .await;
        Self {
            kubeconfig: cluster
                .service_account_kubeconfig(namespace, "crawler")
                .await
                .unwrap(),
            env,
            operator: Some(operator),
        }
    }

    /// Starts `kubectl px connect` with these flags on a free port. It leases from `eu`, unless the flags have `--pool=`.
    pub(super) async fn forwarder(&self, flags: &[&str]) -> Forwarder {
        let cluster = self.env.cluster;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, cluster.free_port().unwrap()));
        let mut command = Command::new(program("kubectl-px").await);
        command.args(["connect", "--listen-without-auth=none"]);
        if !flags.iter().any(|flag| flag.starts_with("--pool=")) {
            command.arg("--pool=eu");
        }
        command.arg(format!("--listen={address}")).args(flags);
        command.env("KUBECONFIG", &self.kubeconfig);
        let process = cluster
            .spawn(&format!("forwarder-{}", address.port()), command)
            .unwrap();
        process.wait_for_log("Listening on", TIMEOUT).await.unwrap();
        Forwarder { address, process }
    }

    pub(super) fn kubectl(&self, args: &[&str]) -> String {
        kubectl(
            self.env.cluster,
            &[&["-n", self.env.namespace], args].concat(),
        )
    }

    /// Runs `kubectl px` as the administrator.
    pub(super) async fn px(&self, args: &[&str]) {
        let mut command = tokio::process::Command::new(program("kubectl-px").await);
        command.args(args).args(["-n", self.env.namespace]);
        let output = command
            .env("KUBECONFIG", self.env.cluster.kubeconfig_path())
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    pub(super) async fn leases(&self) -> Vec<ProxyLease> {
        let leases: Api<ProxyLease> = Api::namespaced(self.env.client.clone(), self.env.namespace);
        leases.list(&ListParams::default()).await.unwrap().items
    }

    pub(super) async fn wait_for_leases(&self, count: usize) {
        wait_for(&format!("{count} leases"), async || {
            (self.leases().await.len() == count).then_some(())
        })
        .await;
    }

    /// The exit of each cooldown, followed by a semicolon.
    pub(super) fn cooldowns(&self) -> String {
        let exits = "-o=jsonpath={range .items[*]}{.spec.exitIP};{end}";
        self.kubectl(&["get", "proxycooldowns", exits])
    }

    /// Creates a ProxySite with this spec, such as a ceiling or a block.
    pub(super) async fn limit_site(&self, name: &str, spec: serde_json::Value) {
        let sites = Api::namespaced(self.env.client.clone(), self.env.namespace);
        let site = ProxySite::new(name, serde_json::from_value(spec).unwrap());
        create(&sites, &site).await;
    }

    pub(super) fn learned_rate(&self, site: SocketAddr) -> Option<f64> {
        self.site_status(site, "learnedRequestsPerSecond")
    }

    /// A number from the status of the site's ProxySite, or `None` if the object or the field does
    /// not exist.
    pub(super) fn site_status(&self, site: SocketAddr, field: &str) -> Option<f64> {
        let name = site.ip().to_string();
        let path = format!("-o=jsonpath={{.status.{field}}}");
        let value = self.kubectl(&["get", "proxysite", &name, "--ignore-not-found", &path]);
        value.parse().ok()
    }

    pub(super) async fn proxies(&self) -> Vec<Proxy> {
        self.env
            .proxies()
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
    }

    pub(super) async fn proxy_with(&self, exit: &str) -> Proxy {
        let mut proxies = self.proxies().await.into_iter();
        proxies.find(|proxy| proxy.exit_ip() == Some(exit)).unwrap()
    }
}

/// Starts a site at `127.0.9.NUMBER` that sends the address of its client in a line, and then echoes. The forwarder takes
/// each such address for another domain.
pub(super) async fn site(number: u8) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 9, number), 0))
        .await
        .unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, client)) = listener.accept().await {
            tokio::spawn(async move {
                stream
                    .write_all(format!("{}\n", client.ip()).as_bytes())
                    .await?;
                let (mut reader, mut writer) = stream.split();
                tokio::io::copy(&mut reader, &mut writer).await
            });
        }
    });
    address
}

/// Starts a web server, and returns its URL. Its page is `page`.
pub(super) async fn web_site(page: String) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let router = axum::Router::new().fallback(async move || page);
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

/// An open CONNECT tunnel to a site that [`site`] has started.
#[derive(Debug)]
pub(super) struct Tunnel {
    stream: BufReader<TcpStream>,
    /// The address that the site sees.
    pub(super) exit: String,
    /// The header `Px-Session-Moved`.
    pub(super) moved_from: Option<String>,
}

impl Tunnel {
    pub(super) fn local_port(&self) -> u16 {
        self.stream.get_ref().local_addr().unwrap().port()
    }

    /// Sends a byte, and returns whether the site echoes it.
    pub(super) async fn works(&mut self) -> bool {
        if self.stream.write_all(b"x").await.is_err() {
            return false;
        }
        self.stream.read_u8().await.is_ok_and(|byte| byte == b'x')
    }

    /// Whether the other side has closed the tunnel. It asks the kernel without waiting, as a client does before it reuses a
    /// connection.
    pub(super) fn was_closed(self) -> bool {
        let stream = self.stream.into_inner().into_std().unwrap();
        matches!(stream.peek(&mut [0]), Ok(0))
    }

    pub(super) async fn wait_until_closed(&mut self) {
        let read = timeout(TIMEOUT, self.stream.read_u8()).await;
        assert!(matches!(read, Ok(Err(_))), "the tunnel is open: {read:?}");
    }
}

pub(super) struct Forwarder {
    pub(super) address: SocketAddr,
    pub(super) process: Process,
}

impl Forwarder {
    /// Sends a request with this method and target. With status 200, returns the head of the response and the connection.
    /// With any other status, the head is the error.
    async fn send(
        &self,
        user: &str,
        request: &str,
    ) -> Result<(String, BufReader<TcpStream>), String> {
        let mut stream = BufReader::new(TcpStream::connect(self.address).await.unwrap());
        let login = STANDARD.encode(format!("{user}:x"));
        let request = format!("{request} HTTP/1.1\r\nProxy-Authorization: Basic {login}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        loop {
            let read = timeout(TIMEOUT, stream.read_line(&mut head)).await;
            let line_length = read.unwrap().unwrap();
            if line_length <= "\r\n".len() {
                break;
            }
        }
        if head.starts_with("HTTP/1.1 200") {
            Ok((head, stream))
        } else {
            Err(head)
        }
    }

    /// Opens a tunnel, and reads from the site which exit it sees.
    ///
    /// If the forwarder refuses, the error is the head of its response, which begins with `HTTP/`. Any other error means
    /// that the tunnel was granted, but closed before the site had answered.
    pub(super) async fn try_open(&self, user: &str, site: SocketAddr) -> Result<Tunnel, String> {
        let (head, mut stream) = self.send(user, &format!("CONNECT {site}")).await?;
        let mut line = String::new();
        stream
            .read_line(&mut line)
            .await
            .map_err(|error| error.to_string())?;
        let exit = line
            .strip_suffix('\n')
            .ok_or("the tunnel has closed")?
            .to_owned();
        let mut lines = head.lines();
        let moved_from = lines.find_map(|line| line.strip_prefix("Px-Session-Moved: "));
        Ok(Tunnel {
            stream,
            exit,
            moved_from: moved_from.map(str::to_owned),
        })
    }

    /// Opens a tunnel, which must succeed. Its lease is busy until the tunnel is dropped.
    pub(super) async fn open(&self, user: &str, site: SocketAddr) -> Tunnel {
        self.try_open(user, site).await.unwrap()
    }

    /// Asserts that the forwarder refuses a tunnel with a 503 and this reason. Returns the head of the response.
    pub(super) async fn assert_refuses(
        &self,
        user: &str,
        site: SocketAddr,
        reason: &str,
    ) -> String {
        let head = self.try_open(user, site).await.unwrap_err();
        assert!(
            head.starts_with(&format!("HTTP/1.1 503 {reason}\r\n")),
            "{head}"
        );
        head
    }

    /// Opens tunnels until one has another exit than `exit`. None of them may fail.
    pub(super) async fn wait_for_other_exit(
        &self,
        user: &str,
        site: SocketAddr,
        exit: &str,
    ) -> Tunnel {
        wait_for("another exit", async || {
            Some(self.open(user, site).await).filter(|tunnel| tunnel.exit != exit)
        })
        .await
    }

    /// Sends a request of plain HTTP, and returns the head of the response.
    pub(super) async fn get(&self, user: &str, site: SocketAddr) -> String {
        let response = self.send(user, &format!("GET http://{site}/")).await;
        response.map_or_else(|head| head, |(head, _)| head)
    }

    /// Posts these fields to `/turn`, where a client asks for permission to send a request or reports its response.
    pub(super) async fn turn(&self, user: &str, fields: &str) -> serde_json::Value {
        let request = format!("POST http://px.invalid/turn?{fields}");
        let (_, stream) = self.send(user, &request).await.unwrap();
        serde_json::from_str(&stream.lines().next_line().await.unwrap().unwrap()).unwrap()
    }

    /// Posts to one of the forwarder's own paths, such as `/report`. The error is the head of a
    /// response other than 200.
    pub(super) async fn post(&self, user: &str, path: &str) -> Result<(), String> {
        self.send(user, &format!("POST http://px.invalid{path}"))
            .await
            .map(drop)
    }
}
