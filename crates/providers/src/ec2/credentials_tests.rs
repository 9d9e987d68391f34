//! Tests how the provider `ec2` gets and renews its credentials: from a file, or from EKS through
//! IRSA or Pod Identity. Each test gives the provider its environment variables, and calls go to a
//! fake EC2 in this process.

use std::collections::BTreeMap;
use std::sync::Arc;

use fake_clouds::ec2::{self as fake, Ec2 as FakeEc2};
use fake_clouds::faults::Script;
use runtime_kit::{Classify, SystemClock};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{BuildContext, Limits, Provider, RateLimiter, Tags};

fn config(endpoint: &str) -> Ec2Config {
    let zones = json!([{"name": "eu-west-1a", "subnet": fake::subnet("eu-west-1a")}]);
    let region = json!({"name": "eu-west-1", "securityGroups": [fake::GROUP], "zones": zones});
    let config = json!({"endpoint": endpoint, "regions": [region]});
    serde_json::from_value(config).unwrap()
}

fn build(endpoint: &str, variables: &[(&str, &str)]) -> Result<Arc<dyn Provider>, Error> {
    let clock = SystemClock::shared();
    let context = BuildContext {
        rate_limiter: RateLimiter::new("test", Limits::default(), Arc::clone(&clock)),
        clock,
    };
    let variables: BTreeMap<_, _> = variables.iter().copied().collect();
    config(endpoint).build_with(context, &|name| variables.get(name).map(|&v| v.to_owned()))
}

/// Checks that the provider exchanges the pod's token for credentials, keeps them, and renews them
/// in time. `variables` returns the environment for the URL of the fake and the path of the token.
async fn check_renewal(variables: impl Fn(&str, &str) -> [(&'static str, String); 2]) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let fake = Arc::new(FakeEc2::new(Script::default(), None, SystemClock::shared()).unwrap());
    let token = tempfile::NamedTempFile::new().unwrap();
    let owned = variables(&url, token.path().to_str().unwrap());
    let variables = owned.each_ref().map(|(name, value)| (*name, &**value));
    let provider = build(&url, &variables).unwrap();
    let list = async || provider.list(&Tags::new()).await;
    let steps = async {
        // The fake accepts only this token, and gives credentials that last 119 seconds for it.
        fake.trust_token("token-2", 119);
        std::fs::write(&token, "token-1\n").unwrap();
        let refused = list().await.unwrap_err();
        let text = runtime_kit::chain(&refused).to_string();
        assert_eq!(refused.class(), ErrorClass::Unauthenticated, "{text}");
        assert!(text.contains("trusts"), "{text}");
        assert!(!text.contains("token-1"), "{text}");

        // Credentials with less than two minutes left are renewed before each call.
        std::fs::write(&token, "token-2\n").unwrap();
        list().await.unwrap();
        assert_eq!(fake.count_sessions(), 1);
        // Credentials that last an hour are fetched once, and then kept.
        fake.trust_token("token-3", 3_600);
        std::fs::write(&token, "token-3\n").unwrap();
        for _ in 0..3 {
            list().await.unwrap();
            assert_eq!(fake.count_sessions(), 2);
        }
    };
    tokio::select! {
        () = steps => {},
        () = fake_clouds::serve::serve(listener, Arc::clone(&fake), CancellationToken::new()) => {
            panic!("the fake has stopped");
        },
    }
}

#[tokio::test]
async fn irsa_credentials_are_kept_and_renewed_before_they_expire() {
    Box::pin(check_renewal(|_, token| {
        [
            ("AWS_ROLE_ARN", "arn:aws:iam::111122223333:role/a".into()),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", token.into()),
        ]
    }))
    .await;
}

#[tokio::test]
async fn pod_identity_credentials_are_kept_and_renewed_before_they_expire() {
    Box::pin(check_renewal(|url, token| {
        let agent = format!("{url}/v1/credentials");
        [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", agent),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.into()),
        ]
    }))
    .await;
}

/// Keys in the environment, the credentials of ECS and an agent on another host are all refused. No
/// address here is contacted, because building a provider makes no call.
#[test]
fn no_other_source_of_credentials_is_used() {
    let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
    let ecs = [("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/a")];
    let remote_agent = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://agent.invalid"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "token"),
    ];
    for (variables, wanted) in [
        (&[][..], "there are no credentials"),
        (&keys[..], "there are no credentials"),
        (&ecs[..], "there are no credentials"),
        (&remote_agent[..], "is not the Pod Identity agent"),
    ] {
        let error = build("http://127.0.0.1:1", variables).err().unwrap();
        assert_eq!(error.class(), ErrorClass::Unauthenticated);
        assert!(error.to_string().contains(wanted), "{error}");
    }
}

#[test]
fn only_the_default_profile_of_a_file_counts() {
    let other = "[other]\naws_access_key_id = x\naws_secret_access_key = hidden\n";
    let own = "[default]\r\n# a = b\r\naws_access_key_id=a\r\naws_secret_access_key = b/c=\r\n";
    let read = parse_file(&format!("{other}{own}[more]\naws_session_token = y")).unwrap();
    assert_eq!(read.access_key_id, "a");
    assert_eq!(read.secret_access_key, "b/c=");
    assert_eq!(read.session_token, None);
    let temporary = parse_file(&format!("{own}aws_session_token = t\n")).unwrap();
    assert_eq!(temporary.session_token.as_deref(), Some("t"));
    for text in ["", other, "[default]\naws_secret_access_key = hidden"] {
        let error = parse_file(text).unwrap_err().to_string();
        assert!(error.contains("[default]"), "{error}");
        assert!(!error.contains("hidden"), "{error}");
    }
}

#[test]
fn another_encoding_is_refused_in_a_key_and_harmless_in_a_comment() {
    let open = |secret: &[u8]| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let start = b"# J\xfcrgen\n[default]\naws_access_key_id = a\naws_secret_access_key = ";
        std::fs::write(&file, [start.as_slice(), secret].concat()).unwrap();
        CredentialsFile::open(file.path(), "file", "key", parse_file).map(drop)
    };
    open(b"b").unwrap();
    let message = open(b"\xfc").unwrap_err().to_string();
    assert!(message.contains("line 4 has bytes"), "{message}");
}

#[tokio::test]
async fn a_file_from_windows_is_read_and_an_error_names_what_is_wrong() {
    let text = "\u{feff}[default]\r\nAWS_ACCESS_KEY_ID = a\r\naws_secret_access_key = b\r\n";
    let utf_16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes().to_vec(), utf_16] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let file = CredentialsFile::open(file.path(), "file", "key", parse_file).unwrap();
        assert_eq!(file.read().await.unwrap().access_key_id, "a");
    }
    for (text, problem) in [
        ("[work]\naws_access_key_id = a", "has no profile"),
        ("[default]\naws_access_key_id = a", "lacks aws_secret"),
        ("[default]\naws_access_key_id = a # mine", "or a comment"),
        ("[default]\naws_access_key_id = \"a\"", "has quotes"),
    ] {
        let error = parse_file(text).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
}
