//! Tests how the placeholders of cloud-init templates are filled in, with the templates and samples
//! in `config`. Above all, every password in a Secret must reach the proxy server unchanged,
//! through YAML and a shell or Python.

use std::process::Command;

use proptest::prelude::*;
use serde::Deserialize;

use super::*;

fn credentials(username: &str, password: &str) -> Credentials {
    Credentials {
        username: username.into(),
        password: password.into(),
    }
}

/// Fills in a template with these credentials and the port 8128.
fn rendered(template: &str, credentials: &Credentials) -> Result<String, TemplateError> {
    let values = Values {
        port: 8128,
        lease_key: None,
        credentials: Some(credentials),
        allowed_cidrs: &[],
    };
    render(template, &values)
}

/// Reads the template of this name from `config/cloud-init`.
fn template(name: &str) -> String {
    let path = format!(
        "{}/config/cloud-init/{name}.yaml",
        env!("CARGO_MANIFEST_DIR")
    );
    std::fs::read_to_string(path).unwrap()
}

/// The part of a template that cloud-init reads and these tests need.
#[derive(Deserialize)]
struct CloudConfig {
    write_files: Vec<File>,
}

#[derive(Deserialize)]
struct File {
    content: String,
}

/// The content of the first file that a cloud-init writes. In most templates, that is the setup
/// script.
fn script(text: &str) -> String {
    let config: CloudConfig = serde_saphyr::from_str(text).unwrap();
    config.write_files.into_iter().next().unwrap().content
}

#[test]
fn an_empty_cloud_init_is_refused() {
    for empty in ["", " \n\t"] {
        let refused = rendered(empty, &credentials("user", "secret")).unwrap_err();
        assert!(refused.to_string().contains("cloudInit is empty"));
    }
}

/// Templates that ask clients for credentials.
const TEMPLATES: [&str; 4] = ["squid", "tinyproxy", "dante", "gost"];
/// The template that identifies clients by their networks.
const ALLOWLIST: &str = "squid-allowlist";
/// The template that checks a login for each lease.
const PER_LEASE: &str = "squid-per-lease";

#[test]
fn every_template_has_known_placeholders_and_requires_credentials() {
    for name in TEMPLATES {
        let text = template(name);
        let filled_in = rendered(&text, &credentials("user", "secret")).unwrap();
        assert!(!filled_in.contains("{{"), "{name}");
        assert!(script(&filled_in).contains("8128"), "{name}");
        let without_credentials = Values {
            port: 1,
            lease_key: None,
            credentials: None,
            allowed_cidrs: &[],
        };
        let refused = render(&text, &without_credentials).unwrap_err();
        assert!(matches!(refused, TemplateError::NoCredentials(_)), "{name}");
        assert!(
            refused.to_string().contains("set auth.generate"),
            "{refused}"
        );
    }
    let shipped = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/config/cloud-init"));
    let paths = shipped.unwrap().map(|file| file.unwrap().path());
    let templates = paths.filter(|path| path.extension().is_some_and(|it| it == "yaml"));
    assert_eq!(
        templates.count(),
        TEMPLATES.len() + [ALLOWLIST, PER_LEASE].len()
    );
}

#[test]
fn only_the_template_that_checks_logins_fits_a_login_for_each_lease() {
    for name in TEMPLATES.into_iter().chain([ALLOWLIST]) {
        let text = template(name);
        assert_eq!(check_logins(&text, LoginKind::Shared), Ok(()));
        let refused = check_logins(&text, LoginKind::PerLease).unwrap_err();
        assert!(refused.to_string().contains("squid-per-lease.yaml"));
    }
    let text = template(PER_LEASE);
    assert_eq!(check_logins(&text, LoginKind::PerLease), Ok(()));
    let refused = check_logins(&text, LoginKind::Shared).unwrap_err();
    assert!(refused.to_string().contains("auth.perLease is not set"));

    let key = SigningKey::new(&"k".repeat(33)).unwrap();
    let values = Values {
        port: 8128,
        credentials: None,
        lease_key: Some(&key),
        allowed_cidrs: &[],
    };
    let filled_in = render(&text, &values).unwrap();
    // "a2tr" is "kkk" in base64.
    assert_eq!(
        script(&filled_in),
        "a2tr".repeat(11),
        "the first file is the key"
    );
}

/// Otherwise everybody could use the proxy.
#[test]
fn a_template_without_a_password_requires_allowed_networks() {
    let text = template(ALLOWLIST);
    let secret = credentials("user", "secret");
    let render = |credentials, networks: &[&str]| {
        let networks: Vec<_> = networks.iter().map(ToString::to_string).collect();
        let values = Values {
            port: 8128,
            lease_key: None,
            credentials,
            allowed_cidrs: &networks,
        };
        render(&text, &values)
    };
    // This server does not ask for credentials, so they make no difference.
    for credentials in [None, Some(&secret)] {
        for (networks, says) in [
            ([].as_slice(), "allowedCIDRs is empty"),
            (
                ["198.51.100.0/24", "0.0.0.0/0"].as_slice(),
                "the whole Internet",
            ),
            (["::/0"].as_slice(), "the whole Internet"),
        ] {
            let refused = render(credentials, networks).unwrap_err().to_string();
            assert!(refused.contains(says), "{refused}");
        }
        let filled_in = render(credentials, &["198.51.100.0/24", "2001:db8::/32"]).unwrap();
        assert!(script(&filled_in).contains("acl clients src 198.51.100.0/24 2001:db8::/32\n"));
        assert!(!filled_in.contains("{{"));
    }
}

#[test]
fn invalid_credentials_are_refused_with_the_reason() {
    let base64 = "{{proxy.usernameBase64}} {{proxy.passwordBase64}}";
    for (username, password, says) in [
        ("", "p", "username in the Secret of auth is empty"),
        ("u", "", "password in the Secret of auth is empty"),
        ("u", "p\n", "control characters (a line break at its end"),
        ("u", "p\0q", "control characters"),
        (
            "u\r",
            "p",
            "username in the Secret of auth has control characters",
        ),
        ("u:v", "p", "colon"),
    ] {
        let refused = rendered(base64, &credentials(username, password)).unwrap_err();
        assert!(refused.to_string().contains(says), "{refused}");
    }
    let plain = "{{proxy.usernamePlain}} {{proxy.passwordPlain}}";
    for (username, password, says) in [
        ("u v", "hunter2", "needs a username of letters"),
        ("-u", "hunter2", "needs a username of letters"),
        ("u", "hunter;2", "needs a password of letters"),
        ("u", "-hunter2", "needs a password of letters"),
        ("u", "hünter2", "needs a password of letters"),
    ] {
        let refused = rendered(plain, &credentials(username, password)).unwrap_err();
        assert!(refused.to_string().contains(says), "{refused}");
        assert!(
            !refused.to_string().contains(password),
            "the message has no secret"
        );
    }
    assert_eq!(
        rendered(plain, &credentials("u._-9", "P._-9")).unwrap(),
        "u._-9 P._-9"
    );
}

#[test]
fn unknown_placeholders_are_refused_and_other_braces_stay() {
    let any = credentials("u", "p");
    let refused = rendered("a {{proxy.pass}}", &any).unwrap_err().to_string();
    assert!(refused.contains("{{proxy.pass}}"), "{refused}");
    assert!(refused.contains("passwordBase64"), "{refused}");
    assert_eq!(rendered("{{proxy.port", &any), Err(TemplateError::Unclosed));
    assert_eq!(
        rendered("{{proxy.port\n}}", &any),
        Err(TemplateError::Unclosed)
    );
    let jinja = "{{ v1.instance_id }} ${x} {{session}} $(y)";
    assert_eq!(rendered(jinja, &any).unwrap(), jinja);
}

#[test]
fn networks_are_separated_by_spaces() {
    let networks = ["198.51.100.0/24".to_owned(), "2001:db8::/32".to_owned()];
    let any = credentials("u", "p");
    let values = |allowed_cidrs| Values {
        port: 1,
        lease_key: None,
        credentials: Some(&any),
        allowed_cidrs,
    };
    let text = "{{proxy.allowedCIDRs}} {{proxy.passwordPlain}}";
    let some = render(text, &values(&networks)).unwrap();
    assert_eq!(some, "198.51.100.0/24 2001:db8::/32 p");
    assert_eq!(render(text, &values(&[])).unwrap(), "0.0.0.0/0 ::/0 p");
}

/// Any characters except control characters. Those with a meaning in YAML or a shell are frequent.
fn password() -> impl Strategy<Value = String> {
    let special = proptest::sample::select(vec![
        '\'', '"', '$', '`', '\\', ';', '%', '{', '}', '#', ' ', '@', ':', '\u{e9}',
    ]);
    let any = any::<char>().prop_filter("no control characters", |c| !c.is_control());
    proptest::collection::vec(prop_oneof![special, any], 1..24)
        .prop_map(|chars| chars.into_iter().collect())
}

/// Runs the line of the script that hashes the password, with a program that prints its input in
/// place of the hash program. Returns this input.
fn through_shell(script: &str) -> Vec<u8> {
    let line = script
        .lines()
        .find(|line| line.starts_with("hash="))
        .unwrap();
    let decoded = line.replace("| openssl passwd -6 -stdin)", "| od -An -v -tx1)");
    let output = Command::new("sh")
        .args(["-euc", &format!("{decoded}\nprintf %s \"$hash\"")])
        .output()
        .unwrap();
    assert!(output.status.success());
    let hex: String = String::from_utf8(output.stdout)
        .unwrap()
        .split_whitespace()
        .collect();
    data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "it starts a shell; group: main"]
    fn any_password_survives_yaml_and_shell(password in password()) {
        let credentials = credentials("user", &password);
        for name in ["squid", "dante"] {
            let text = rendered(&template(name), &credentials).unwrap();
            prop_assert_eq!(through_shell(&script(&text)), password.as_bytes());
        }
    }

    #[test]
    #[ignore = "group: slow"]
    fn any_credentials_survive_yaml_and_python(password in password(), username in password()) {
        prop_assume!(!username.contains(':'));
        let text = rendered(&template("gost"), &credentials(&username, &password)).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let etc = folder.path().to_str().unwrap();
        let script = script(&text).replace("/etc/gost", etc);
        let status = Command::new("python3").args(["-c", &script]).status().unwrap();
        prop_assert!(status.success());
        let config = std::fs::read(folder.path().join("gost.json")).unwrap();
        let config: serde_json::Value = serde_json::from_slice(&config).unwrap();
        let auth = &config["services"][0]["handler"]["auth"];
        prop_assert_eq!(auth["username"].as_str(), Some(username.as_str()));
        prop_assert_eq!(auth["password"].as_str(), Some(password.as_str()));
    }

    #[test]
    fn a_base64_placeholder_becomes_only_base64_characters(password in password()) {
        let text = rendered("{{proxy.passwordBase64}}", &credentials("u", &password)).unwrap();
        prop_assert!(text.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b)));
    }
}

/// Samples for the provider `local` are left out, because its instances are on loopback addresses.
#[test]
fn no_sample_creates_an_open_proxy() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/config/samples");
    let mut managed = Vec::new();
    for file in std::fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let objects: Vec<serde_json::Value> = serde_saphyr::from_multiple(&text).unwrap();
        let spec = objects
            .iter()
            .find_map(|object| match object["kind"].as_str() {
                Some("Proxy") => Some(&object["spec"]),
                Some("ProxyPool") => Some(&object["spec"]["template"]["spec"]),
                _ => None,
            });
        let Some(spec) = spec else {
            continue;
        };
        let spec: crawl_api::proxy::ProxySpec = serde_json::from_value(spec.clone()).unwrap();
        if spec.provider.as_deref().is_none_or(|name| name == "local") {
            continue;
        }
        let sample = path.display();
        managed.push(path.file_stem().unwrap().to_str().unwrap().to_owned());
        let Some(cloud_init) = spec.cloud_init else {
            // The default image gets a built-in template, and none of those is open.
            let image = spec.placement.and_then(|placement| placement.image);
            assert_eq!(image, None, "{sample}");
            continue;
        };
        let name = cloud_init.secret_ref.unwrap().name;
        assert!(TEMPLATES.contains(&name.as_str()), "{sample}");
        let auth = spec.auth.unwrap_or_else(|| panic!("{sample} has no auth"));
        assert!(auth.generate || auth.secret_ref.is_some(), "{sample}");
    }
    managed.sort();
    assert_eq!(managed, ["proxy_allowlist", "proxy_gcp", "proxy_socks5"]);
}

#[test]
fn line_ends_and_blank_lines_at_the_end_are_normalised() {
    for written in [
        "a\n\n b \n",
        "a\n\n b ",
        "a\r\n\r\n b \r\n",
        "a\r\r b \r",
        "a\n\n b \n\n \t\n  ",
    ] {
        assert_eq!(normalise(written), "a\n\n b \n", "{written:?}");
    }
}
