//! Tests that no replica shows a new namespace the objects of an earlier one with its name.

use super::{LEASES, Replicas, expect_object};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: own-control-plane"]
async fn no_replica_shows_the_objects_of_a_namespace_that_was_replaced() {
    let mut replicas = Replicas::start(&["one", "two"]).await;
    let path = LEASES.replace("proxyleases", "proxysites");
    let assert_sites = |replicas: &Replicas, number: usize| {
        for replica in [0, 1] {
            let sites = expect_object(&replicas.kubectl(replica, &["get", "--raw", &path]));
            assert_eq!(sites["items"].as_array().unwrap().len(), number);
        }
    };
    // The crawler's token would end with its namespace.
    replicas.crawler = replicas.cluster.control_plane.kubeconfig_path().to_owned();
    for is_down in [false, true] {
        replicas.cluster.block_site();
        assert_sites(&replicas, 1);
        if is_down {
            replicas.members.iter_mut().for_each(super::Replica::kill);
        }
        replicas.cluster.force_deletion();
        replicas
            .cluster
            .kubectl(&["create", "namespace", "crawlers"]);
        if is_down {
            for replica in &mut replicas.members {
                replica.start(&replicas.cluster);
            }
            replicas.all_ready().await;
        }
        assert_sites(&replicas, 0);
    }
}
