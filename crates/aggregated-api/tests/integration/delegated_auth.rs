//! Tests authentication and authorization on a real control plane, for clients that connect through kube-apiserver and
//! directly. The server under test has one resource, `whoami`, which returns the user that it has found. The test also
//! checks how the server sees namespaces that are active, terminating or missing.

use std::{path::Path, sync::Arc, time::Duration};

use aggregated_api::{
    admission::{KubeNamespaces, NamespaceError, NamespaceLifecycle},
    auth::{
        Attributes, AuthError, Authenticator, Authorizer, ConfigState, Decision,
        DelegatedAuthenticator, DelegatedConfig, SubjectAccessReviewAuthorizer, User,
    },
    server::{Limits, ServingTls, Shutdown, serve},
};
use axum::{
    Json, Router,
    extract::{Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use devcluster::{Cluster, Options};
use k8s_openapi::api::{
    core::v1::{Namespace, Pod, ServiceAccount},
    rbac::v1::{ClusterRole, ClusterRoleBinding, RoleBinding},
};
use kube::{Api, Client, api::PostParams};
use runtime_kit::{
    SystemClock,
    tls::{KeyPairFiles, ReloadingCertificate},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const GROUP: &str = "whoami.example.com";
const DEADLINE: Duration = Duration::from_mins(2);

/// Decides who has sent a request, and whether that user may do it. Both parts ask kube-apiserver.
struct Guard {
    authenticator: DelegatedAuthenticator,
    authorizer: SubjectAccessReviewAuthorizer,
}

/// Returns the user, if that user may `get` the resource `whoami`.
async fn whoami(State(guard): State<Arc<Guard>>, request: Request) -> Response {
    let path = request.uri().path().to_owned();
    let (mut parts, _) = request.into_parts();
    let user = match guard.authenticator.authenticate(&parts).await {
        Ok(Some((user, _))) => user,
        Ok(None) | Err(AuthError::Unauthenticated(_)) => {
            return StatusCode::UNAUTHORIZED.into_response();
        },
        Err(err) => return (StatusCode::INTERNAL_SERVER_ERROR, err.to_string()).into_response(),
    };
    guard.authenticator.strip_credentials(&mut parts.headers);
    // The headers in which kube-apiserver names the user must not reach a handler.
    assert!(
        !parts
            .headers
            .keys()
            .any(|name| name.as_str().starts_with("x-remote-"))
    );
    match guard.authorizer.authorize(&user, &attributes(&path)).await {
        Ok(Decision::Allow) => answer(&path, &user),
        Ok(Decision::Deny(_)) => StatusCode::FORBIDDEN.into_response(),
        Err(err) => (StatusCode::INTERNAL_SERVER_ERROR, err.to_string()).into_response(),
    }
}

/// Describes a request to the authorizer. Any path but that of `whoami` is one of discovery.
fn attributes(path: &str) -> Attributes {
    if !path.contains("/whoami/") {
        return Attributes::NonResource {
            verb: "get".to_owned(),
            path: path.to_owned(),
        };
    }
    Attributes::Resource {
        verb: "get".to_owned(),
        group: GROUP.to_owned(),
        version: "v1".to_owned(),
        resource: "whoami".to_owned(),
        subresource: String::new(),
        namespace: String::new(),
        name: "me".to_owned(),
    }
}

/// Responds with the user's identity, or with an empty list of resources to a request for
/// discovery.
fn answer(path: &str, user: &User) -> Response {
    if !path.contains("/whoami/") {
        return Json(json!({
            "kind": "APIResourceList", "apiVersion": "v1", "groupVersion": format!("{GROUP}/v1"),
            "resources": [],
        }))
        .into_response();
    }
    let User {
        name,
        uid,
        groups,
        extra,
    } = user;
    Json(json!({"name": name, "uid": uid, "groups": groups, "extra": extra})).into_response()
}

async fn create<K>(api: Api<K>, object: Value)
where
    K: kube::Resource + Clone + std::fmt::Debug + Serialize + DeserializeOwned,
{
    let object = serde_json::from_value(object).unwrap();
    api.create(&PostParams::default(), &object).await.unwrap();
}

/// Binds a ClusterRole to a subject.
async fn bind(client: &Client, name: &str, role: &str, subject: &Value) {
    let binding = json!({
        "metadata": {"name": name}, "subjects": [subject],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
    });
    create(Api::<ClusterRoleBinding>::all(client.clone()), binding).await;
}

async fn wait_until<F: AsyncFn() -> bool>(what: &str, condition: F) {
    let met = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    assert!(
        tokio::time::timeout(DEADLINE, met).await.is_ok(),
        "not in time: {what}"
    );
}

/// Returns the identity that the server sees for this client, or the status code with which it refuses the request.
async fn ask(client: &Client) -> Result<Value, u16> {
    let request = http::Request::get(format!("/apis/{GROUP}/v1/whoami/me")).body(Vec::new());
    match client.request::<Value>(request.unwrap()).await {
        Ok(seen) => Ok(seen),
        Err(kube::Error::Api(status)) => Err(status.code),
        Err(err) => panic!("{err:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn clients_are_authenticated_through_the_aggregator_and_directly() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let admin = cluster.client().await.unwrap();
    // The server runs as a ServiceAccount, which has no permissions at first.
    let account = json!({"kind": "ServiceAccount", "namespace": "servers", "name": "server"});
    create(
        Api::<Namespace>::all(admin.clone()),
        json!({"metadata": {"name": "servers"}}),
    )
    .await;
    create(
        Api::<ServiceAccount>::namespaced(admin.clone(), "servers"),
        json!({"metadata": {"name": "server"}}),
    )
    .await;
    let kubeconfig = cluster
        .service_account_kubeconfig("servers", "server")
        .await
        .unwrap();
    let client = devcluster::client_for(&kubeconfig).await.unwrap();

    let clock = SystemClock::shared();
    let config = DelegatedConfig::new(Arc::clone(&clock));
    let namespaces = KubeNamespaces::new(client.clone());
    let stop = CancellationToken::new();
    tokio::spawn({
        let config = Arc::clone(&config);
        let client = client.clone();
        let stop = stop.clone();
        async move { config.run(client, stop).await }
    });
    tokio::spawn({
        let namespaces = Arc::clone(&namespaces);
        let stop = stop.clone();
        async move { namespaces.run(stop).await }
    });

    // Without its RoleBinding, the server may not read the ConfigMap with the cluster's CAs.
    wait_until("forbidden", async || {
        config.state() == ConfigState::Forbidden
    })
    .await;
    grant_server_roles(&admin, &account).await;
    tokio::time::timeout(DEADLINE, config.wait_until_synced())
        .await
        .unwrap();
    // The requests below show that both the client CA and the front proxy's CA are known.
    assert_eq!(config.state(), ConfigState::Loaded);

    // Serve `whoami`, and register it with kube-apiserver.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let registered = cluster
        .register_apiservice(GROUP, "v1", port)
        .await
        .unwrap();
    let certificate = ReloadingCertificate::load(KeyPairFiles {
        certificate: registered.files.cert.clone(),
        key: registered.files.key.clone(),
    })
    .await
    .unwrap();
    let tls = ServingTls::new(certificate, Arc::clone(&config)).unwrap();
    let guard = Guard {
        authenticator: DelegatedAuthenticator::new(
            &config,
            client.clone(),
            Vec::new(),
            Arc::clone(&clock),
        ),
        authorizer: SubjectAccessReviewAuthorizer::new(client, clock),
    };
    let app = Router::new().fallback(whoami).with_state(Arc::new(guard));
    let shutdown = Shutdown {
        stop: stop.clone(),
        grace: DEADLINE,
    };
    let served = tokio::spawn(serve(listener, tls, app, Limits::default(), shutdown));
    cluster
        .wait_apiservice_available(GROUP, "v1")
        .await
        .unwrap();

    // The first check creates the pod whose token the second one uses.
    check_pod_through_aggregator(&cluster, &admin, &account).await;
    check_direct_clients(&cluster, port).await;
    check_namespaces(&admin, &namespaces).await;

    stop.cancel();
    let aborted = tokio::time::timeout(DEADLINE, served)
        .await
        .unwrap()
        .unwrap();
    // The shutdown has closed no connection that still had an open request.
    assert_eq!(aborted, 0);
}

/// Allows the server's ServiceAccount to read the cluster's CAs, to delegate its decisions, and to watch namespaces.
async fn grant_server_roles(admin: &Client, account: &Value) {
    create(
        Api::<RoleBinding>::namespaced(admin.clone(), "kube-system"),
        json!({
            "metadata": {"name": "server-auth-reader"}, "subjects": [account],
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io", "kind": "Role",
                "name": "extension-apiserver-authentication-reader",
            },
        }),
    )
    .await;
    bind(
        admin,
        "server-auth-delegator",
        "system:auth-delegator",
        account,
    )
    .await;
    create(
        Api::<ClusterRole>::all(admin.clone()),
        json!({
            "metadata": {"name": "namespace-reader"},
            "rules": [{
                "apiGroups": [""], "resources": ["namespaces"], "verbs": ["get", "list", "watch"],
            }],
        }),
    )
    .await;
    bind(admin, "server-namespaces", "namespace-reader", account).await;
}

/// Creates the pod `crawler-0`, allows its ServiceAccount to ask `whoami`, and checks the identity that the server sees if
/// the pod connects through kube-apiserver.
async fn check_pod_through_aggregator(cluster: &Cluster, admin: &Client, account: &Value) {
    create(
        Api::<ClusterRole>::all(admin.clone()),
        json!({
            "metadata": {"name": "whoami"},
            "rules": [{"apiGroups": [GROUP], "resources": ["whoami"], "verbs": ["get"]}],
        }),
    )
    .await;
    let pods: Api<Pod> = Api::namespaced(admin.clone(), "servers");
    create(
        pods.clone(),
        json!({
            "metadata": {"name": "crawler-0"},
            "spec": {
                "serviceAccountName": "server", "containers": [{"name": "c", "image": "c"}],
            },
        }),
    )
    .await;
    bind(admin, "whoami-server", "whoami", account).await;
    let kubeconfig = cluster
        .pod_kubeconfig("servers", "crawler-0")
        .await
        .unwrap();
    let pod_client = devcluster::client_for(&kubeconfig).await.unwrap();
    wait_until("the role to be seen", async || {
        ask(&pod_client).await.is_ok()
    })
    .await;
    let seen = ask(&pod_client).await.unwrap();
    assert_eq!(seen["name"], "system:serviceaccount:servers:server");
    assert_eq!(
        seen["extra"]["authentication.kubernetes.io/pod-name"],
        json!(["crawler-0"])
    );
    let uid = pods.get("crawler-0").await.unwrap().metadata.uid.unwrap();
    assert_eq!(
        seen["extra"]["authentication.kubernetes.io/pod-uid"],
        json!([uid])
    );
    assert!(
        seen["groups"]
            .as_array()
            .unwrap()
            .contains(&json!("system:authenticated"))
    );
}

/// Reads a kubeconfig, and points it at the server's own port instead of kube-apiserver.
async fn direct_config(kubeconfig: &Path, port: u16) -> kube::Config {
    let file = kube::config::Kubeconfig::read_from(kubeconfig).unwrap();
    let options = kube::config::KubeConfigOptions::default();
    let mut config = kube::Config::from_custom_kubeconfig(file, &options)
        .await
        .unwrap();
    config.cluster_url = format!("https://localhost:{port}").parse().unwrap();
    // The server's certificate is issued for the name of its Service.
    config.tls_server_name = Some("whoami-example-com.aggregated-apis.svc".to_owned());
    config.default_retry = false;
    config
}

/// Like [`ask`], with a new client.
async fn ask_with(config: kube::Config) -> Result<Value, u16> {
    ask(&Client::try_from(config).unwrap()).await
}

/// Checks clients that connect to the server's own port: with a certificate, with a token, without rights, with forged
/// headers, and with an invalid token. The token is that of the pod which [`check_pod_through_aggregator`] has created.
async fn check_direct_clients(cluster: &Cluster, port: u16) {
    let by_certificate = direct_config(cluster.kubeconfig_path(), port).await;
    let seen = ask_with(by_certificate).await.unwrap();
    assert!(
        seen["groups"]
            .as_array()
            .unwrap()
            .contains(&json!("system:masters"))
    );

    let pod_kubeconfig = cluster
        .pod_kubeconfig("servers", "crawler-0")
        .await
        .unwrap();
    let by_token = direct_config(&pod_kubeconfig, port).await;
    let seen = ask_with(by_token.clone()).await.unwrap();
    assert_eq!(
        seen["extra"]["authentication.kubernetes.io/pod-name"],
        json!(["crawler-0"])
    );

    let nobody = direct_config(&cluster.user_kubeconfig("nobody", &[]).unwrap(), port).await;
    assert_eq!(ask_with(nobody).await, Err(403));

    // Only the front proxy, which has a certificate, may name the user in headers. This client has no credentials, so it counts as
    // anonymous, and is forbidden.
    let mut spoofing = by_token.clone();
    spoofing.auth_info = kube::config::AuthInfo::default();
    spoofing.headers = vec![
        ("x-remote-user".parse().unwrap(), "admin".parse().unwrap()),
        (
            "x-remote-group".parse().unwrap(),
            "system:masters".parse().unwrap(),
        ),
    ];
    assert_eq!(ask_with(spoofing).await, Err(403));

    // An invalid token does not count as anonymous: the authentication fails.
    let mut bad = by_token;
    bad.auth_info = kube::config::AuthInfo {
        token: Some("nonsense".to_owned().into()),
        ..kube::config::AuthInfo::default()
    };
    assert_eq!(ask_with(bad).await, Err(401));
}

/// Checks that objects can be created in an active namespace, but not in one that is terminating or missing.
async fn check_namespaces(admin: &Client, namespaces: &KubeNamespaces) {
    wait_until("namespaces", async || namespaces.is_synced()).await;
    let namespace_api = Api::<Namespace>::all(admin.clone());
    create(
        namespace_api.clone(),
        json!({"metadata": {"name": "going"}, "spec": {"finalizers": ["kubernetes"]}}),
    )
    .await;
    assert_eq!(namespaces.check_create("going").await, Ok(()));
    // Nobody removes the finalizer of this ConfigMap, so the deleted namespace stays terminating.
    create(
        Api::<k8s_openapi::api::core::v1::ConfigMap>::namespaced(admin.clone(), "going"),
        json!({"metadata": {"name": "holds", "finalizers": ["example.com/held"]}}),
    )
    .await;
    namespace_api
        .delete("going", &kube::api::DeleteParams::default())
        .await
        .unwrap();
    let terminating = Err(NamespaceError::Terminating("going".to_owned()));
    wait_until("termination", async || {
        namespaces.check_create("going").await == terminating
    })
    .await;
    assert_eq!(
        namespaces.check_create("nowhere").await,
        Err(NamespaceError::NotFound("nowhere".to_owned()))
    );
}
