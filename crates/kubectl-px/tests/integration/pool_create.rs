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

#[tokio::test]
async fn a_dry_run_checks_the_gateway_and_names_what_the_pool_would_not_use() {
    const LINE: &str = "gate.example:7777:me:hunter2";
    const ADVICE: &str = "--gateway rotating";
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let file = fake.path("proxies.txt");
    let two_ports = "gate.example:1:me:hunter2\ngate.example:2:me:hunter2";
    let table = "ip,port,user,pass,Country\n192.0.2.1,1,me,hunter2,DE\n192.0.2.2,1,me,hunter2,FR";
    let json = r#"[{"ip": "192.0.2.1", "port": 1, "ci\u001bty": "x"}, "192.0.2.2:1"]"#;
    // Each row has the list, a flag, the expected exit code, and a phrase of the output. The probes
    // of two proxies use 28.8 MB a day: each gets 2,880 probes of 5 kB. With a price, each gets 12.
    for (list, flag, code, phrase) in [
        (LINE, "--price-per-gb=4", 0, ADVICE),
        (two_ports, "--price-per-gb=4", 0, ADVICE),
        (table, "--price-per-gb=4", 0, r#"columns: "Country"."#),
        (table, "--price-per-gb=4", 0, "120.00kB a day, which costs"),
        (table, "--price-per-gb=0", 0, "28.80MB a day."),
        (json, "--price-per-gb=4", 0, r#"columns: "ci\u{1b}ty"."#),
        (LINE, "--gateway=Rotating", 0, "maxLeases: 1000"),
        (LINE, "--gateway={{password}}_{{session}}", 0, "passwordT"),
        (LINE, "--gateway=sticky", 1, "template with {{session}}"),
        (LINE, "--gateway={{city}}{{session}}", 1, "{{city}} is no"),
        (LINE, "--gateway=me-{session}", 1, "{session} is no"),
        (LINE, "--gateway={{session}}:hunter2", 1, "only the user"),
        ("gate.example:1", "--gateway={{session}}", 1, "a login"),
    ] {
        std::fs::write(&file, list).unwrap();
        let command = ["pool", "create", "vendor", "--dry-run=client", "-o=yaml"];
        let arguments = [&command[..], &["--from-file", &file, flag]].concat();
        let done = fake.px(&arguments).await;
        let text = format!("{}{}", done.stdout, done.stderr);
        assert_eq!(done.code, Some(code), "{done:?}");
        assert!(text.contains(phrase), "{done:?}");
        assert_eq!(text.contains(ADVICE), phrase == ADVICE, "{text}");
        assert!(!text.contains("hunter2"), "{text}");
        assert!(!text.contains("null"), "{text}");
    }
}

#[tokio::test]
async fn a_dry_run_shows_what_it_has_read_and_keeps_that_out_of_the_manifests() {
    const TABLE: &str = "\
LINE   SCHEME   HOST           PORT   USER         PASSWORD
2      http     192.0.2.1      3128   me           7 characters
3      socks5   gate.example   1080   a\\u{2028}b   9 characters
5      http     2001:db8::7    80     <none>       <none>
The list has 3 proxies.
";
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let file = fake.path("proxies.txt");
    let list = "# May\n192.0.2.1:3128:me:hunter2\nsocks5://a%E2%80%A8b:hunter2%2Cä@gate.example:1080\n\n[2001:db8::7]:80";
    std::fs::write(&file, list).unwrap();
    let command = [
        "pool",
        "create",
        "vendor",
        "--dry-run=client",
        "--from-file",
        &file,
    ];
    let plain = fake.px(&command).await;
    assert!(plain.stdout.starts_with(TABLE), "{plain:?}");
    let yaml = fake.px(&[&command[..], &["-o=yaml"]].concat()).await;
    assert!(yaml.stderr.contains(TABLE), "{yaml:?}");
    assert!(yaml.stdout.starts_with("---\n"), "{yaml:?}");
    assert!(!yaml.stdout.contains("gate.example"), "{yaml:?}");
    assert!(!format!("{plain:?}{yaml:?}").contains("hunter2"));
}

#[tokio::test]
async fn no_secret_is_made_from_a_list_whose_password_would_change() {
    let fake = FakeLeaseApi::start(Behaviour::default()).await;
    let file = fake.path("proxies.txt");
    for (password, remedy) in [
        (&b"hunter2,US"[..], "write scheme://user:password@host:port"),
        (&b"hunter2\xe4"[..], "save the file as UTF-8"),
    ] {
        std::fs::write(&file, [b"192.0.2.1:1\n192.0.2.2:1:me:", password].concat()).unwrap();
        let command = ["pool", "create", "vendor", "--from-file", &file];
        let flags = ["--dry-run=client", "-o=yaml", "--with-secret"];
        let done = fake.px(&[&command[..], &flags].concat()).await;
        assert_eq!(done.code, Some(1), "{done:?}");
        assert_eq!(done.stdout, "");
        assert!(done.stderr.contains("line 2: "), "{done:?}");
        assert!(done.stderr.contains(remedy), "{done:?}");
        assert!(!done.stderr.contains("hunter2"), "{done:?}");
    }
}
