//! Tests the providers file, which lists the operator's cloud accounts. Each mistake in it must be
//! reported with its line and a remedy.

use super::*;

#[expect(
    clippy::unwrap_in_result,
    reason = "a folder that cannot be made fails the test"
)]
fn read(text: &str) -> Result<ProvidersFile, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("providers.yaml");
    std::fs::write(&path, text).unwrap();
    ProvidersFile::read(&path).map_err(|error| {
        let text = error.to_string();
        text.replace(&format!("{}/", dir.path().display()), "")
    })
}

#[test]
fn a_valid_file_has_defaults() {
    let text = "providers:\n- name: local\n  type: mock\n  mock: {url: 'http://127.0.0.1:7070'}\n";
    let file = read(text).unwrap();
    let [entry] = file.providers.as_slice() else {
        panic!("{file:?}")
    };
    assert_eq!(entry.name, "local");
    assert_eq!(entry.type_name, "mock");
    assert_eq!(entry.calls_per_hour, None);
    assert_eq!(entry.creates_per_minute, None);
    assert_eq!(entry.account(), "mock http://127.0.0.1:7070/");
}

#[test]
fn every_error_has_file_line_and_remedy() {
    let entry = |name: &str| {
        format!("- name: {name}\n  type: mock\n  mock: {{url: 'http://127.0.0.1:1'}}\n")
    };
    let twice = format!("providers:\n{}{}", entry("a"), entry("a"));
    // Each case has its name, the file, the line of the mistake, and parts of the problem and the remedy.
    let cases = [
        (
            "unknown top key",
            "providers: []\nregions: []\n",
            2,
            "regions",
            "correct or remove the key",
        ),
        (
            "no list",
            "providers:\n",
            1,
            "empty list",
            "add at least one provider",
        ),
        (
            "comments only",
            "# providers:\n---\n",
            1,
            "empty",
            "add the key providers",
        ),
        (
            "two documents",
            "providers:\n- name: a\n  type: mock\n  mock: {url: 'http://h:1'}\n---\n{}\n",
            6,
            "second YAML document",
            "one list",
        ),
        (
            "key twice",
            "providers:\n- name: a\n  name: b\n  type: mock\n",
            3,
            "duplicate mapping key: name",
            "correct or remove the key",
        ),
        (
            "unknown type with its block",
            "providers:\n- name: a\n  type: azure\n  azure: {region: r}\n",
            3,
            "unknown type \"azure\"",
            "use one of: mock, gcp",
        ),
        (
            "empty zone",
            "providers:\n- name: a\n  type: mock\n  mock: {url: 'http://h:1', zone: ''}\n",
            4,
            "mock.zone is empty",
            "leave the key out",
        ),
        (
            "too few calls",
            "providers:\n- name: a\n  type: mock\n  callsPerHour: 5\n  mock: {url: 'http://h:1'}\n",
            4,
            "callsPerHour is 5",
            "use 20 or more",
        ),
        ("missing list", "{}\n", 1, "providers", "add the key"),
        ("empty file", " ", 1, "empty", "add the key providers"),
        (
            "empty list",
            "providers: []\n",
            1,
            "empty list",
            "add at least one provider",
        ),
        (
            "empty name",
            "providers:\n- name: ''\n  type: mock\n  mock: {url: 'http://h:1'}\n",
            2,
            "empty name",
            "spec.provider",
        ),
        (
            "bad name",
            "providers:\n- name: A_b\n  type: mock\n  mock: {url: 'http://h:1'}\n",
            2,
            "A_b",
            "lower-case",
        ),
        (
            "duplicate name",
            &twice,
            5,
            "used already on line 2",
            "name of its own",
        ),
        (
            "unknown type",
            "providers:\n- name: a\n  type: cloud9\n",
            3,
            "unknown type \"cloud9\"",
            "use one of: mock, gcp",
        ),
        (
            "missing type block",
            "providers:\n- name: a\n  type: mock\n",
            3,
            "no block mock",
            "add mock:",
        ),
        (
            "wrong type block",
            "providers:\n- name: a\n  type: mock\n  azure: {region: r}\n",
            4,
            "azure",
            "correct or remove the key",
        ),
        (
            "gcp without block",
            "providers:\n- name: a\n  type: gcp\n",
            3,
            "no block gcp",
            "add gcp: {project: PROJECT, zones: [ZONE]}",
        ),
        (
            "gcp without project",
            "providers:\n- name: a\n  type: gcp\n  gcp: {zones: [europe-west1-b]}\n",
            4,
            "missing field `project`",
            "add the key",
        ),
        (
            "gcp with an empty project",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: '', zones: [e-b]}\n",
            4,
            "gcp.project",
            "gcloud projects list",
        ),
        (
            "gcp without zones",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: []}\n",
            4,
            "gcp.zones is empty",
            "name at least one zone",
        ),
        (
            "gcp with a zone twice",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: [e-b, e-b]}\n",
            4,
            "e-b twice",
            "once",
        ),
        (
            "gcp with a continent for a zone",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: [Europe]}\n",
            4,
            "\"Europe\"",
            "europe-west1-b",
        ),
        (
            "gcp that would send tokens in the clear",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: [e-b], endpoint: 'http://h'}\n",
            4,
            "gcp.endpoint http://h/",
            "https",
        ),
        (
            "gcp with a label of the operator",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: [e-b], labels: {crawl-cluster: x}}\n",
            4,
            "crawl-cluster",
            "another name",
        ),
        (
            "gcp with a small disk",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: [e-b], disk: {sizeGigabytes: 5}}\n",
            4,
            "sizeGigabytes 5",
            "10 or more",
        ),
        (
            "gcp with an unknown key of its disk",
            "providers:\n- name: a\n  type: gcp\n  gcp: {project: p, zones: [e-b], disk: {size: 5}}\n",
            4,
            "size",
            "correct or remove the key",
        ),
        (
            "hetzner without its block",
            "providers:\n- name: a\n  type: hetzner\n",
            3,
            "no block hetzner",
            "tokenFile",
        ),
        (
            "hetzner with a block of another type",
            "providers:\n- name: a\n  type: hetzner\n  mock: {url: 'http://h:1'}\n",
            4,
            "has a block mock",
            "correct or remove the key",
        ),
        (
            "hetzner without a token file",
            "providers:\n- name: a\n  type: hetzner\n  hetzner: {locations: [fsn1]}\n",
            4,
            "tokenFile",
            "add the key",
        ),
        (
            "hetzner without locations",
            "providers:\n- name: a\n  type: hetzner\n  hetzner: {tokenFile: t, locations: []}\n",
            4,
            "hetzner.locations is empty",
            "name at least one zone",
        ),
        (
            "hetzner with an unknown key",
            "providers:\n- name: a\n  type: hetzner\n  hetzner: {tokenFile: t, locations: [fsn1], zones: [a]}\n",
            4,
            "zones",
            "correct or remove the key",
        ),
        (
            "hetzner with a token in place of its file",
            "providers:\n- name: a\n  type: hetzner\n  hetzner: {token: t, locations: [fsn1]}\n",
            4,
            "token",
            "correct or remove the key",
        ),
        (
            "block of another type",
            "providers:\n- name: a\n  type: mock\n  mock: {url: 'http://h:1'}\n  gcp: {project: p, zones: [e-b]}\n",
            5,
            "has a block gcp",
            "correct or remove the key",
        ),
        (
            "missing type",
            "providers:\n- name: a\n  mock: {url: 'http://h:1'}\n",
            3,
            "type",
            "add the key",
        ),
        (
            "unknown key in entry",
            "providers:\n- name: a\n  type: mock\n  zone: x\n  mock: {url: 'http://h:1'}\n",
            4,
            "zone",
            "correct or remove the key",
        ),
        (
            "unknown key in block",
            "providers:\n- name: a\n  type: mock\n  mock:\n    url: 'http://h:1'\n    port: 1\n",
            6,
            "port",
            "correct or remove the key",
        ),
        (
            "missing key in block",
            "providers:\n- name: a\n  type: mock\n  mock: {}\n",
            4,
            "url",
            "add the key",
        ),
        (
            "malformed url",
            "providers:\n- name: a\n  type: mock\n  mock: {url: 'ftp://h'}\n",
            4,
            "ftp://h",
            "http://ADDRESS:PORT",
        ),
        ("not a mapping", "- a\n", 1, "", "config/providers"),
        ("not YAML", "providers: [\n", 1, "", "config/providers"),
    ];
    for (case, text, line, problem, remedy) in cases {
        let message = read(text).expect_err(case);
        assert!(
            message.starts_with(&format!("providers.yaml:{line}: ")),
            "{case}: {message}"
        );
        assert!(message.contains(problem), "{case}: {message}");
        assert!(message.contains(remedy), "{case}: {message}");
        assert!(!message.contains('\n'), "{case}: {message}");
        for advice in ["Options", "from_str"] {
            assert!(!message.contains(advice), "{case}: {message}");
        }
    }
}

#[test]
fn every_sample_is_valid_and_every_type_has_one() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../config");
    let mut types = Vec::new();
    for entry in std::fs::read_dir(root.join("providers")).unwrap() {
        let path = entry.unwrap().path();
        let file = ProvidersFile::read(&path).unwrap_or_else(|error| panic!("{error}"));
        types.extend(file.providers.iter().map(|entry| entry.type_name));
    }
    for known in TYPE_NAMES {
        assert!(types.contains(known), "{known}");
    }
}

#[test]
fn the_error_about_a_missing_file_has_its_path_and_the_flag() {
    let error = ProvidersFile::read(Path::new("/nonexistent/providers.yaml")).unwrap_err();
    let message = error.to_string();
    assert!(
        message.starts_with("/nonexistent/providers.yaml: "),
        "{message}"
    );
    assert!(message.contains("--providers-config"), "{message}");
}

#[test]
fn a_directory_and_a_binary_file_have_remedies_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let message = ProvidersFile::read(dir.path()).unwrap_err().to_string();
    assert!(message.contains("name a file in it"), "{message}");
    let path = dir.path().join("providers.yaml");
    std::fs::write(&path, b"PK\x03\x04\0").unwrap();
    let message = ProvidersFile::read(&path).unwrap_err().to_string();
    assert!(message.contains("it is not text"), "{message}");
}
