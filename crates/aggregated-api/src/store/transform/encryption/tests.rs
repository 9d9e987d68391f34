//! Tests of encryption at rest and of its configuration.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::StreamExt;

use super::{Encryption, RestoredValue, ValueTransformer};
use crate::store::redb::{Options, RedbStore};
use crate::store::transform::TransformedStore;
use crate::store::{Batch, Error, Op, Outcome, Store, contract};

/// Secrets of 32, 24 and 16 bytes, in base64. The tests name their keys `key0` to `key2`.
const SECRETS: [&str; 3] = [
    "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=",
    "QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFB",
    "enp6enp6enp6enp6enp6eg==",
];

/// Whether a configuration can read values that are not encrypted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unencrypted {
    Allowed,
    Refused,
}

/// The YAML of a configuration whose keys are these entries of [`SECRETS`]. The first one encrypts.
fn config_yaml(numbers: &[usize], unencrypted: Unencrypted) -> String {
    let mut text = String::from(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n\
         - resources: ['*.*']\n  providers:\n  - aesgcm:\n      keys:\n",
    );
    for number in numbers {
        text += "      - name: key";
        text += &number.to_string();
        text += "\n        secret: ";
        text += SECRETS[*number];
        text += "\n";
    }
    if unencrypted == Unencrypted::Allowed {
        text += "  - identity: {}\n";
    }
    text
}

fn with_keys(numbers: &[usize], unencrypted: Unencrypted) -> Encryption {
    Encryption::from_yaml(&config_yaml(numbers, unencrypted)).unwrap()
}

/// A store that encrypts its values and keeps them in `inner`.
fn encrypted_store(inner: &Arc<RedbStore>, encryption: Encryption) -> TransformedStore {
    TransformedStore::new(Arc::<RedbStore>::clone(inner), Arc::new(encryption))
}

async fn put(store: &dyn Store, key: &str, value: &'static str) {
    let op = Op::Put(Arc::from(key), Bytes::from_static(value.as_bytes()));
    let outcome = store.txn(Vec::new(), vec![op]).await.unwrap();
    assert!(matches!(outcome, Outcome::Committed(_)));
}

/// The value as it is stored, without decryption.
async fn raw(inner: &RedbStore, key: &str) -> Bytes {
    inner.get(key).await.unwrap().unwrap().value
}

/// The message of an [`Error::Unreadable`]. Panics for any other result.
fn unreadable<T: std::fmt::Debug>(result: Result<T, Error>) -> String {
    match result {
        Err(Error::Unreadable(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_store_fulfils_the_contract() {
    let folder = tempfile::tempdir().unwrap();
    let number = AtomicUsize::new(0);
    contract::run(async || {
        let number = number.fetch_add(1, Ordering::Relaxed);
        let options = Options {
            window_bytes: 2048,
            ..Options::default()
        };
        let store = RedbStore::open(folder.path().join(number.to_string()), options).unwrap();
        encrypted_store(&Arc::new(store), with_keys(&[0], Unencrypted::Refused))
    })
    .await;
}

#[tokio::test]
async fn values_are_encrypted_on_disk_and_every_read_decrypts_them() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("db");
    let inner = Arc::new(RedbStore::open(&path, Options::default()).unwrap());
    let store = encrypted_store(&inner, with_keys(&[0], Unencrypted::Refused));
    put(&store, "/registry/g/r/ns/a", "swordfish one").await;
    let first = store.revision();
    put(&store, "/registry/g/r/ns/a", "swordfish two").await;
    let listing = store.list("", Some(first), None, None).await.unwrap();
    assert_eq!(&listing.records[0].value[..], b"swordfish one");
    let now = store.get("/registry/g/r/ns/a").await.unwrap().unwrap();
    assert_eq!(&now.value[..], b"swordfish two");
    let mut watch = store.watch("", first);
    let Some(Ok(Batch { events, .. })) = watch.next().await else {
        panic!("there was a change")
    };
    let previous = events[0].previous.as_ref().unwrap();
    assert_eq!(&previous.value[..], b"swordfish one");
    assert_eq!(events[0].current.as_ref(), Some(&now));
    let stored = raw(&inner, "/registry/g/r/ns/a").await;
    assert!(stored.starts_with(b"enc:aesgcm:v1:key0:"));
    drop((watch, store, inner));
    let file = std::fs::read(&path).unwrap();
    let holds = |needle: &[u8]| file.windows(needle.len()).any(|window| window == needle);
    assert!(
        holds(b"enc:aesgcm:v1:key0:"),
        "the file is what is looked at"
    );
    assert!(!holds(b"swordfish"));
}

#[test]
fn values_encrypted_by_another_implementation_can_be_read() {
    // Encrypted with `HKDF` and `AESGCM` of the Python package `cryptography`.
    let ciphertext = "8c03e0d09b43fd2363e88de8dca18649058ea22051469197cb94d9876c996746";
    let salt: Vec<u8> = (0..32).collect();
    let ciphertext = data_encoding::HEXLOWER
        .decode(ciphertext.as_bytes())
        .unwrap();
    let stored = [b"enc:aesgcm:v1:key0:", &salt[..], &ciphertext].concat();
    let restored = with_keys(&[0], Unencrypted::Refused)
        .transform_from_storage("/registry/a", stored.into())
        .unwrap();
    assert_eq!(&restored.value[..], br#"{"kind":"Lease"}"#);
}

#[test]
fn ciphertexts_are_never_equal_and_belong_to_one_store_key() {
    let encryption = with_keys(&[0], Unencrypted::Refused);
    let value = Bytes::from_static(b"value");
    let one = encryption
        .transform_to_storage("/a", value.clone())
        .unwrap();
    let two = encryption
        .transform_to_storage("/a", value.clone())
        .unwrap();
    assert_ne!(one, two);
    assert!(one.len() <= value.len() + encryption.overhead());
    let opened = RestoredValue {
        value,
        stale: false,
    };
    assert_eq!(
        encryption
            .transform_from_storage("/a", one.clone())
            .unwrap(),
        opened
    );
    let why = unreadable(encryption.transform_from_storage("/b", one.clone()));
    assert!(why.contains("/b"), "{why}");
    assert!(why.contains("\"key0\""), "{why}");
    for at in 0..one.len() {
        let mut damaged = one.to_vec();
        damaged[at] ^= 1;
        assert!(
            encryption
                .transform_from_storage("/a", damaged.into())
                .is_err(),
            "byte {at}"
        );
        assert!(
            encryption
                .transform_from_storage("/a", one.slice(..at))
                .is_err(),
            "{at} bytes"
        );
    }
}

#[tokio::test]
async fn keys_can_be_rotated_and_unencrypted_values_are_encrypted() {
    let inner = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let clear = encrypted_store(&inner, Encryption::none());
    for n in 0..1200 {
        put(&clear, &format!("/registry/g/r/ns/{n}"), "clear").await;
    }
    assert_eq!(&raw(&inner, "/registry/g/r/ns/7").await[..], b"clear");
    assert_eq!(clear.rewrite_stale().await.unwrap(), 0);

    // Switch encryption on. One value is encrypted by a put, so 1,199 are left to rewrite.
    let first = encrypted_store(&inner, with_keys(&[0], Unencrypted::Allowed));
    put(&first, "/registry/g/r/ns/7", "changed").await;
    let before = first.get("/registry/g/r/ns/8").await.unwrap().unwrap();
    assert_eq!(first.rewrite_stale().await.unwrap(), 1199);
    assert_eq!(first.rewrite_stale().await.unwrap(), 0);
    let renewed = first.get("/registry/g/r/ns/8").await.unwrap().unwrap();
    assert_eq!(renewed.version, before.version + 1);
    assert_eq!(renewed.value, before.value);

    // A rotation has three steps: add the new key, move it to the front, and remove the old one.
    let both = encrypted_store(&inner, with_keys(&[0, 1], Unencrypted::Refused));
    assert_eq!(both.rewrite_stale().await.unwrap(), 0);
    let second = encrypted_store(&inner, with_keys(&[1, 0], Unencrypted::Refused));
    assert_eq!(second.rewrite_stale().await.unwrap(), 1200);
    inner.compact(inner.revision()).await.unwrap();
    let alone = encrypted_store(&inner, with_keys(&[1], Unencrypted::Refused));
    let records = alone.list("", None, None, None).await.unwrap().records;
    assert_eq!(records.len(), 1200);
    let changed = records
        .iter()
        .filter(|record| &record.value[..] == b"changed");
    assert_eq!(changed.count(), 1);

    // With `identity` as the first provider, the values are decrypted again.
    let clear = config_yaml(&[1], Unencrypted::Refused)
        .replace("  - aesgcm", "  - identity: {}\n  - aesgcm");
    let clear = encrypted_store(&inner, Encryption::from_yaml(&clear).unwrap());
    assert_eq!(clear.rewrite_stale().await.unwrap(), 1200);
    assert_eq!(&raw(&inner, "/registry/g/r/ns/8").await[..], b"clear");
}

#[tokio::test]
async fn rewriting_stale_values_loses_no_concurrent_change() {
    let inner = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    for n in 0..300 {
        put(&*inner, &format!("/k/{n}"), "old").await;
    }
    let store = encrypted_store(&inner, with_keys(&[0], Unencrypted::Allowed));
    let writing = async {
        for n in 0..300 {
            put(&store, &format!("/k/{n}"), "new").await;
        }
    };
    let (renewed, ()) = tokio::join!(store.rewrite_stale(), writing);
    renewed.unwrap();
    let records = store.list("", None, None, None).await.unwrap().records;
    assert!(records.iter().all(|record| &record.value[..] == b"new"));
    assert_eq!(store.rewrite_stale().await.unwrap(), 0);
}

#[tokio::test]
async fn errors_for_unreadable_values_say_what_to_do() {
    let inner = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    put(
        &encrypted_store(&inner, with_keys(&[0], Unencrypted::Refused)),
        "/a",
        "value",
    )
    .await;
    let other_secret = config_yaml(&[0], Unencrypted::Refused).replace(SECRETS[0], SECRETS[1]);
    for (encryption, remedy) in [
        (Encryption::none(), "add it behind the key that writes"),
        (
            with_keys(&[1], Unencrypted::Allowed),
            "add it behind the key that writes",
        ),
        (
            Encryption::from_yaml(&other_secret).unwrap(),
            "must be restored under this name",
        ),
    ] {
        let store = encrypted_store(&inner, encryption);
        let whys = [
            unreadable(store.get("/a").await),
            unreadable(store.list("", None, None, None).await),
            unreadable(store.rewrite_stale().await),
        ];
        for why in whys {
            let named = "/a is encrypted with the key \"key0\"";
            assert!(why.contains(named), "{why}");
            assert!(why.contains(remedy), "{why}");
        }
        let mut watch = store.watch("", 0);
        unreadable(watch.next().await.unwrap());
        assert!(watch.next().await.is_none(), "an error ends the watch");
    }
    put(&*inner, "/clear", "value").await;
    let why = unreadable(
        encrypted_store(&inner, with_keys(&[0], Unencrypted::Refused))
            .get("/clear")
            .await,
    );
    assert!(why.contains("/clear is not encrypted"), "{why}");
    assert!(why.contains("identity"), "{why}");
}

#[test]
fn errors_for_invalid_configurations_name_the_field_and_contain_no_secret() {
    let good = config_yaml(&[0], Unencrypted::Allowed);
    let changed = |from: &str, to: &str| {
        assert!(good.contains(from), "{from}");
        good.replace(from, to)
    };
    let repeated_key_name = format!(
        "      - name: key0\n        secret: {}\n  - identity",
        SECRETS[1]
    );
    let two_entries = format!("{good}- resources: ['*.*']\n  providers:\n  - identity: {{}}\n");
    // Each row has an invalid configuration, and a text that its error must contain.
    for (text, named) in [
        (changed("config.k8s.io/v1", "config.k8s.io/v2"), "k8s.io/v2"),
        (changed("kind: E", "kind: F"), "FncryptionConfiguration"),
        (changed("'*.*'", "secrets"), "resources[0].resources"),
        (two_entries, "one entry"),
        (changed("aesgcm:", "aescbc:"), "[0]: aescbc is not offered"),
        (changed("aesgcm:", "secretbox:"), "[0]: secretbox is not"),
        (
            changed("identity: {}", "kms: {}"),
            "[1]: kms is not offered",
        ),
        (
            changed("  - identity", "    identity"),
            "[0]: must have one",
        ),
        (changed("name: key0", "name: ''"), "keys[0].name"),
        (changed("name: key0", "name: 'a:b'"), "keys[0].name"),
        (
            changed("  - identity", &repeated_key_name),
            "keys[1].name: another key",
        ),
        (changed(SECRETS[0], "c2hvcnQ="), "has 5 bytes"),
        (changed(SECRETS[0], "'!!'"), "is not base64"),
        (
            changed("name: key0", "label: key0"),
            "unknown field \"label\"",
        ),
        (
            changed("- name: key0\n        ", "- "),
            "missing field \"name\"",
        ),
        (changed("secret: ", "secret: \n        - "), "line "),
        (changed("keys:", "keys: {}\n      other:"), "line "),
        ("providers".to_owned(), "line 1"),
        (String::new(), "line 1"),
    ] {
        let error = Encryption::from_yaml(&text).unwrap_err().to_string();
        assert!(error.contains(named), "{named}: {error}\n{text}");
        assert!(!error.contains(SECRETS[0]), "{error}");
    }
    let shown = format!("{:?}", with_keys(&[0, 1], Unencrypted::Allowed));
    assert_eq!(shown, "[AesGcm([key0, key1]), Identity]");
}
