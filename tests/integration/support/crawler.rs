//! Sets up what the examples in the docs assume: a pool of proxies, and a crawler's pod that may lease them.

use std::path::{Path, PathBuf};
use std::process::Command;

use crawl_api::names::LABEL_POOL;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use kube::Api;
use kube::api::ListParams;

use super::{Environment, echo, kubectl, program, repository, wait_for};

const POD: &str = "crawler-0";

/// The credentials of the pod, and where to find programs.
pub(crate) struct Crawler {
    pub(crate) kubeconfig: PathBuf,
    /// A folder like /var/run/secrets/kubernetes.io/serviceaccount in a pod.
    pub(crate) account: PathBuf,
    /// Folders of kubectl, its plugins, and Python with hack/setup/requirements.txt.
    pub(crate) programs: Vec<PathBuf>,
    /// A URL to request through a proxy. It answers with the address that it sees.
    pub(crate) target: String,
    pub(crate) target_ca: PathBuf,
}

impl Crawler {
    pub(crate) async fn start(env: &Environment) -> Self {
        start_pool(env).await;
        let Environment {
            cluster, namespace, ..
        } = env;
        let account = format!("--serviceaccount={namespace}:crawler");
        let service_account = r#"--overrides={"spec":{"serviceAccountName":"crawler"}}"#;
        let role = "--clusterrole=crawl-leaser";
        for args in [
            ["create", "serviceaccount", "crawler"].as_slice(),
            &["create", "rolebinding", "leases", role, &account],
            &["run", POD, "--image=crawler", service_account],
        ] {
            kubectl(cluster, &[&["-n", namespace], args].concat());
        }
        let echo = echo(cluster).await;
        Self {
            kubeconfig: cluster.pod_kubeconfig(namespace, POD).await.unwrap(),
            account: create_account_folder(env).await,
            programs: vec![
                python_folder(),
                program("kubectl-px").await.parent().unwrap().to_owned(),
                cluster.kubectl_path().unwrap().parent().unwrap().to_owned(),
            ],
            target: format!("{}/ip", echo.url()),
            target_ca: echo.ca_file(),
        }
    }
}

/// Creates the sample pool and waits until all members accept leases.
async fn start_pool(env: &Environment) {
    env.allow_secrets();
    env.allow_secrets_for_leases();
    let pool = "config/samples/proxypool.yaml";
    kubectl(env.cluster, &["apply", "-n", env.namespace, "-f", pool]);
    let endpoints: Api<ProxyEndpoint> = Api::namespaced(env.client.clone(), env.namespace);
    // The namespace may have other pools.
    let members = ListParams::default().labels(&format!("{LABEL_POOL}=eu"));
    wait_for("three proxies that accept leases", async || {
        let list = endpoints.list(&members).await.ok()?;
        let accepts = |endpoint: &&ProxyEndpoint| {
            let status = endpoint.status.as_ref();
            status.is_some_and(|status| status.accepting)
        };
        (list.items.iter().filter(accepts).count() == 3).then_some(())
    })
    .await;
}

async fn create_account_folder(env: &Environment) -> PathBuf {
    let Environment {
        cluster, namespace, ..
    } = env;
    let folder = cluster.dir().join(format!("{namespace}-serviceaccount"));
    std::fs::create_dir_all(&folder).unwrap();
    let token = cluster.pod_token(namespace, POD).await.unwrap();
    std::fs::write(folder.join("token"), token).unwrap();
    std::fs::write(folder.join("namespace"), namespace).unwrap();
    std::fs::copy(cluster.pki_folder().join("ca.crt"), folder.join("ca.crt")).unwrap();
    folder
}

/// The folder with the programs of the tests' Python environment.
pub(crate) fn python_folder() -> PathBuf {
    let output = Command::new(repository().join("hack/setup/python.sh"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    Path::new(String::from_utf8(output.stdout).unwrap().trim()).to_owned()
}
