//! Tests a kind with two versions, the flunder of the example `wardle`. Conversions must lose nothing, and
//! a server with both versions must read objects that were stored in the older one. The *hub* is the
//! version that is stored and that all others convert to, here `v1beta1`.

use std::sync::Arc;

use crate::wardle::kinds::{Fischer, Flunder, FlunderV1alpha1};
use aggregated_api::registry::{
    Collection, Convert, InvalidResource, Object, StoreCache, TxnExtras, Written,
};
use aggregated_api::store::Store;
use aggregated_api::store::redb::{Options, RedbStore};
use proptest::prelude::*;
use runtime_kit::clock::SystemClock;
use serde_json::{Value, json};

/// The key of the tests' only flunder in the store.
const KEY: &str = "/registry/wardle.example.com/flunders/ns/f";

fn object<T: Object>(version: &str, spec: &Value) -> T {
    serde_json::from_value(json!({
        "apiVersion": format!("wardle.example.com/{version}"),
        "kind": "Flunder",
        "metadata": {"name": "f", "namespace": "ns", "labels": {"app": "x"}},
        "spec": spec,
    }))
    .unwrap()
}

fn value(object: &impl serde::Serialize) -> Value {
    serde_json::to_value(object).unwrap()
}

proptest! {
    #[test]
    fn conversions_lose_nothing(
        reference in "[a-z]{1,8}",
        kind in prop::option::of(prop_oneof![Just("Flunder"), Just("Fischer")]),
    ) {
        let spec = match kind {
            Some(kind) => json!({"reference": reference, "referenceType": kind}),
            None => json!({}),
        };
        let old: FlunderV1alpha1 = object("v1alpha1", &spec);
        let before = value(&old);
        prop_assert_eq!(value(&FlunderV1alpha1::from_hub(old.into_hub())), before);

        let spec = match kind {
            Some("Flunder") => json!({"flunderReference": reference, "referenceType": "Flunder"}),
            Some(_) => json!({"fischerReference": reference, "referenceType": "Fischer"}),
            None => json!({}),
        };
        let hub: Flunder = object("v1beta1", &spec);
        let before = value(&hub);
        prop_assert_eq!(value(&FlunderV1alpha1::from_hub(hub).into_hub()), before);
    }
}

/// The flunders of a server that stores `v1beta1`, and also knows `v1alpha1`.
async fn collection(store: &Arc<dyn Store>) -> Collection<Flunder> {
    let cache = StoreCache::start(Arc::clone(store)).await.unwrap();
    Collection::with_versions(&cache, SystemClock::shared(), |versions| {
        versions.add::<FlunderV1alpha1>()
    })
    .unwrap()
}

/// Reads the flunder as it is in the store, without any conversion.
async fn stored(store: &Arc<dyn Store>) -> Value {
    let listing = store.list(KEY, None, None, None).await.unwrap();
    serde_json::from_slice(&listing.records[0].value).unwrap()
}

#[tokio::test]
async fn objects_stored_in_an_old_version_are_read_and_converted_on_update() {
    let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let cache = StoreCache::start(Arc::clone(&store)).await.unwrap();
    let only_v1alpha1 = Collection::<FlunderV1alpha1>::new(&cache, SystemClock::shared()).unwrap();
    let spec = json!({"reference": "r", "referenceType": "Fischer"});
    let created = only_v1alpha1.create(object("v1alpha1", &spec), TxnExtras::default());
    assert!(matches!(created.await.unwrap(), Written::Committed(_)));
    assert_eq!(
        stored(&store).await["apiVersion"],
        "wardle.example.com/v1alpha1"
    );

    let flunders = collection(&store).await;
    let read = flunders.get_latest("ns", "f").await.unwrap().unwrap();
    let expected = json!({"fischerReference": "r", "referenceType": "Fischer"});
    assert_eq!(value(&read)["spec"], expected);
    assert_eq!(value(&read)["metadata"]["labels"]["app"], "x");
    assert_eq!(flunders.list().len(), 1);

    let replaced = flunders.replace(read, TxnExtras::default()).await.unwrap();
    assert!(matches!(replaced, Written::Committed(_)));
    let in_store = stored(&store).await;
    assert_eq!(in_store["apiVersion"], "wardle.example.com/v1beta1");
    assert_eq!(in_store["spec"], expected);
}

#[tokio::test]
async fn an_object_in_an_unknown_version_is_an_error_with_its_key() {
    let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    collection(&store)
        .await
        .create(object("v1beta1", &json!({})), TxnExtras::default())
        .await
        .unwrap();
    let cache = StoreCache::start(Arc::clone(&store)).await.unwrap();
    let only_v1alpha1 = Collection::<FlunderV1alpha1>::new(&cache, SystemClock::shared()).unwrap();
    let error = only_v1alpha1
        .get_latest("ns", "f")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("wardle.example.com/v1beta1"), "{error}");
    assert!(error.contains(KEY), "{error}");
}

/// `Fischer` is another kind, and not a version of `Flunder`. Without this conversion, the test that adds it would not compile.
impl Convert<Flunder> for Fischer {
    fn from_hub(_: Flunder) -> Self {
        Self::default()
    }

    fn into_hub(self) -> Flunder {
        object("v1beta1", &json!({}))
    }
}

#[tokio::test]
async fn another_kind_or_a_repeated_version_cannot_be_added() {
    let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let cache = StoreCache::start(store).await.unwrap();
    let twice = Collection::<Flunder>::with_versions(&cache, SystemClock::shared(), |versions| {
        versions.add::<FlunderV1alpha1>()?;
        versions.add::<FlunderV1alpha1>()
    });
    assert!(matches!(
        twice.err(),
        Some(InvalidResource::NotAVersion { .. })
    ));
    let mixed = Collection::<Flunder>::with_versions(&cache, SystemClock::shared(), |versions| {
        versions.add::<Fischer>()
    });
    assert!(matches!(
        mixed.err(),
        Some(InvalidResource::NotAVersion { .. })
    ));
    // Another kind gets a collection of its own, on the same cache.
    let other = Collection::<Fischer>::new(&cache, SystemClock::shared()).unwrap();
    assert_eq!(other.resource().resource, "fischers");
}
