//! `kubectl px pool create --dry-run=client`, which needs no cluster.

use crate::fake_lease_api::{Behaviour, FakeLeaseApi};

#[tokio::test]
async fn a_dry_run_counts_the_proxies_and_warns_above_the_default_limit_of_the_operator() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let file = fake.path("proxies.txt");
    for (size, has_warning) in [(10_000, false), (10_001, true)] {
        let lines: Vec<_> = (1..=size).map(|port| format!("127.0.0.1:{port}")).collect();
        std::fs::write(&file, lines.join("\n")).unwrap();
        let args = [
            "pool",
            "create",
            "vendor",
            "--from-file",
            &file,
            "--dry-run=client",
        ];
        let done = fake.px(&args).await;
        assert_eq!(done.code, Some(0), "{done:?}");
        assert!(
            done.stdout
                .contains(&format!("The list has {size} proxies.")),
            "{done:?}"
        );
        assert_eq!(
            done.stderr.contains("--max-list-proxies"),
            has_warning,
            "{done:?}"
        );
    }
}
