//! Tests cooldowns on a real control plane: a ban that a holder reports starts one, and the owner
//! of the proxies can delete and create them. `pxc` is short for `proxycooldowns`.

use crawl_api::cooldown::{CooldownReason, ProxyCooldown};
use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_report::{LeaseBinding, LeaseReport, ReportResult};
use futures::future::join_all;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, ResourceExt};
use serde_json::json;

use super::TestCluster;

const EXIT: &str = "203.0.113.1";

/// The client of a crawler, which does not retry.
pub async fn crawler(cluster: &TestCluster) -> Client {
    let file = Kubeconfig::read_from(cluster.crawler().await).unwrap();
    let options = KubeConfigOptions::default();
    let mut config = Config::from_custom_kubeconfig(file, &options)
        .await
        .unwrap();
    config.default_retry = false;
    Client::try_from(config).unwrap()
}

/// Tries to lease a proxy for `target`. Returns the message of the denial, or `None` if the lease
/// was granted.
async fn denial_for(leases: &Api<ProxyLease>, target: &str) -> Option<String> {
    let spec = ProxyLeaseSpec {
        target: Some(target.to_owned()),
        ..ProxyLeaseSpec::default()
    };
    let wanted = ProxyLease::new("probe", spec);
    match leases.create(&PostParams::default(), &wanted).await {
        Ok(_) => {
            let params = DeleteParams::default();
            leases.delete("probe", &params).await.unwrap();
            None
        },
        Err(kube::Error::Api(status)) if status.reason == "NoProxyAvailable" => {
            Some(status.message.clone())
        },
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn a_banned_exit_rests_for_the_site_until_it_is_forgiven() {
    let mut cluster = TestCluster::start().await;
    cluster.proxy("a", 9, EXIT, &json!({}));
    cluster.accepting("a").await;
    let client = crawler(&cluster).await;
    let leases: Api<ProxyLease> = Api::namespaced(client.clone(), "crawlers");
    let cooldowns: Api<ProxyCooldown> = Api::namespaced(client, "crawlers");

    let spec = ProxyLeaseSpec {
        target: Some("shop.example.com".to_owned()),
        ..ProxyLeaseSpec::default()
    };
    let lease = ProxyLease::new("x", spec);
    let params = PostParams::default();
    let lease = leases.create(&params, &lease).await.unwrap();
    let status = lease.status.unwrap();
    let mut ban = LeaseReport::new(ReportResult::Banned, Some(403));
    ban.spec.binding = Some(LeaseBinding {
        proxy_uid: status.proxy.unwrap().uid,
        token: status.last_token.unwrap(),
    });
    // Sixteen concurrent reports of the same ban count once.
    let reports = (0..16).map(|_| async {
        let report = leases.create_subresource("report", "x", &params, &ban);
        let answer: LeaseReport = report.await.unwrap();
        answer.status.unwrap()
    });
    let answers = join_all(reports).await;
    assert_eq!(answers.iter().filter(|answer| answer.counted).count(), 1);
    // `rest_until` is the end of the cooldown.
    assert!(answers.iter().all(|answer| answer.rest_until.is_some()));
    leases.delete("x", &DeleteParams::default()).await.unwrap();

    let reasons = denial_for(&leases, "www.example.com").await.unwrap();
    assert!(reasons.contains("1 InCooldown"), "{reasons}");
    assert_eq!(denial_for(&leases, "other.example").await, None);

    // The cooldown outlives the server's process and the proxy. It also applies to a new proxy with
    // the same exit.
    cluster.kubectl(&["-n", "crawlers", "delete", "proxy", "a"]);
    cluster.proxy("b", 9, EXIT, &json!({}));
    cluster.kill();
    cluster.serve();
    cluster.available().await;
    cluster.accepting("b").await;
    let reasons = denial_for(&leases, "example.com").await.unwrap();
    assert!(reasons.contains("1 InCooldown"), "{reasons}");

    let list = cooldowns.list(&ListParams::default()).await.unwrap();
    let [cooldown] = &*list.items else {
        panic!("{list:?}")
    };
    assert_eq!(cooldown.spec.exit_ip.as_deref(), Some(EXIT));
    let status = cooldown.status.as_ref().unwrap();
    assert_eq!(status.reason, CooldownReason::Banned);
    assert_eq!(status.level, Some(1));
    let table = cluster.kubectl(&["-n", "crawlers", "get", "pxc"]);
    assert!(table.contains("example.com"), "{table}");
    assert!(table.contains("Banned"), "{table}");

    // A crawler may not delete the cooldown. The owner of the proxies may.
    let name = cooldown.name_any();
    let refused = cooldowns.delete(&name, &DeleteParams::default()).await;
    assert!(refused.unwrap_err().to_string().contains("orbidden"));
    cluster.kubectl(&["-n", "crawlers", "delete", "pxc", &name]);
    assert_eq!(denial_for(&leases, "example.com").await, None);

    // The owner can also start a cooldown by creating its object.
    cluster.apply(&json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyCooldown",
        "metadata": {"name": "not-for-the-shop", "namespace": "crawlers"},
        "spec": {"exitIP": EXIT, "target": "shop.example.com", "until": "2100-01-01T00:00:00Z"},
    }));
    let reasons = denial_for(&leases, "example.com").await.unwrap();
    assert!(reasons.contains("1 InCooldown"), "{reasons}");
}
