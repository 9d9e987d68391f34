//! Tests the etcd store on an etcd with authentication, whose users are the common names of client certificates.

use std::path::Path;

use devcluster::{Authority, wait_for};
use http::uri::PathAndQuery;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tonic_prost::ProstCodec;

use super::{Etcd, EtcdStore, Store, TIMEOUT, Tls, commit, events, put};

/// Has the fields of `AuthUserAddRequest`, `AuthUserGrantRoleRequest` and `AuthUserDeleteRequest` in etcd's `rpc.proto`.
#[derive(Clone, prost::Message)]
struct UserRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    password_or_role: String,
}

/// An etcd with authentication, its CA, and a connection as the user root.
struct SecuredEtcd {
    etcd: Etcd,
    ca: Authority,
    root: Channel,
}

impl SecuredEtcd {
    /// Starts etcd with the users `first` and `second`, which have the role root. Stores connect as `first`.
    async fn start(folder: &Path) -> Self {
        let ca = Authority::new("etcd").unwrap();
        let ca_file = folder.join("ca.crt");
        std::fs::write(&ca_file, ca.pem()).unwrap();
        let server = ca
            .serving(&["127.0.0.1"])
            .unwrap()
            .write(folder, "server")
            .unwrap();
        let client = ca
            .client("first", &[])
            .unwrap()
            .write(folder, "client")
            .unwrap();
        let arguments = [
            "--client-cert-auth",
            "--bcrypt-cost=4",
            &format!("--trusted-ca-file={}", ca_file.display()),
            &format!("--cert-file={}", server.cert.display()),
            &format!("--key-file={}", server.key.display()),
        ];
        let client = Some((client.cert, client.key));
        let etcd = Etcd::start_members(1, &arguments, Some(Tls { ca_file, client })).await;
        let root = ca.client("root", &[]).unwrap();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(ca.pem()))
            .identity(Identity::from_pem(&root.cert, &root.key));
        let root = Channel::from_shared(etcd.url(0))
            .unwrap()
            .tls_config(tls)
            .unwrap()
            .connect_lazy();
        let secured = Self { etcd, ca, root };
        for user in ["root", "first", "second"] {
            secured.call("UserAdd", user, "unused").await;
            secured.call("UserGrantRole", user, "root").await;
        }
        secured.call("AuthEnable", "", "").await;
        secured
    }

    /// Calls a method of etcd's service `Auth` as root.
    async fn call(&self, method: &str, name: &str, password_or_role: &str) {
        let request = tonic::Request::new(UserRequest {
            name: name.to_owned(),
            password_or_role: password_or_role.to_owned(),
        });
        let path = PathAndQuery::try_from(format!("/etcdserverpb.Auth/{method}")).unwrap();
        let mut grpc = tonic::client::Grpc::new(self.root.clone());
        grpc.ready().await.unwrap();
        let codec = ProstCodec::<UserRequest, ()>::default();
        grpc.unary(request, path, codec).await.unwrap();
    }
}

#[tokio::test]
async fn a_denied_permission_is_reported_with_the_remedy() {
    let folder = tempfile::tempdir().unwrap();
    let secured = SecuredEtcd::start(folder.path()).await;
    let store = secured.etcd.connect("/test").await;
    // The store's user first loses its role, and is then deleted.
    for (method, role) in [("UserRevokeRole", "root"), ("UserDelete", "")] {
        secured.call(method, "first", role).await;
        let options = secured.etcd.options("/test");
        for error in [
            store.get("a").await.err(),
            store.txn(Vec::new(), vec![put("a", "1")]).await.err(),
            // The pinned etcd denies this too, whereas 3.5.21, for example, tells everybody its status.
            store.update_size().await.err(),
            EtcdStore::connect(options).await.err(),
        ] {
            let text = error.unwrap().to_string();
            assert!(text.contains("denied access"), "{method}: {text}");
            assert!(text.contains("grant-role"), "{method}: {text}");
        }
    }
}

#[tokio::test]
#[ignore = "group: slow"]
async fn a_new_client_certificate_is_used_without_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let secured = SecuredEtcd::start(folder.path()).await;
    let store = secured.etcd.connect("/test").await;
    secured.call("UserDelete", "first", "").await;
    assert!(store.get("a").await.is_err());
    // Overwrite the store's certificate files with those of a user that still exists.
    let renewed = secured.ca.client("second", &[]).unwrap();
    renewed.write(folder.path(), "client").unwrap();
    let read = async || Ok(store.get("a").await.ok());
    wait_for("the new certificate", TIMEOUT, read)
        .await
        .unwrap();
    let revision = commit(&store, put("a", "1")).await;
    assert_eq!(events(&store, "", revision - 1, revision).await.len(), 1);
}
