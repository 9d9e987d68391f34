//! Replicas that manage their certificate, against a fake kube-apiserver.

use std::convert::Infallible;

use http::{Method, Request, Response, StatusCode};
use kube::client::Body;
use parking_lot::Mutex;
use runtime_kit::clock::SteppedClock;
use serde_json::{Value, json};

use super::*;

/// What the fake kube-apiserver has: the `caBundle` of the APIService, and the Secret.
#[derive(Default)]
struct Objects {
    ca_bundle: Value,
    secret: Option<Value>,
    secret_reads: u32,
}

impl Objects {
    /// Answers a request for the Secret or for the APIService. `written` is the body of a write, and `None` for a read.
    fn respond(&mut self, is_secret: bool, written: Option<Value>) -> Option<Value> {
        if is_secret {
            match written {
                Some(secret) => self.secret = Some(secret),
                None => self.secret_reads += 1,
            }
            return self.secret.clone();
        }
        if let Some(patch) = written {
            self.ca_bundle = patch["spec"]["caBundle"].clone();
        }
        let service = json!({"name": "leases", "namespace": "system"});
        Some(json!({"metadata": {}, "spec": {
            "service": service, "caBundle": self.ca_bundle, "groupPriorityMinimum": 1, "versionPriority": 1,
        }}))
    }
}

#[derive(Default)]
struct Cluster {
    objects: Arc<Mutex<Objects>>,
    clock: SteppedClock,
}

impl Cluster {
    /// Starts a replica, and lets it do the two checks after which it has nothing left to change.
    async fn replica(&self, folder: &Path) -> ManagedCertificate {
        let objects = Arc::clone(&self.objects);
        let service = tower::service_fn(move |request: Request<Body>| {
            let objects = Arc::clone(&objects);
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect_bytes().await.unwrap();
                let written =
                    (head.method != Method::GET).then(|| serde_json::from_slice(&body).unwrap());
                let is_secret = head.uri.path().contains("/secrets");
                let found = objects.lock().respond(is_secret, written);
                let code = found
                    .as_ref()
                    .map_or(StatusCode::NOT_FOUND, |_| StatusCode::OK);
                let missing = json!({"status": "Failure", "reason": "NotFound", "code": 404});
                let body = Body::from(found.unwrap_or(missing).to_string().into_bytes());
                Ok::<_, Infallible>(Response::builder().status(code).body(body).unwrap())
            }
        });
        let client = Client::new(service, "system");
        let mut replica = ManagedCertificate::new(client, folder, Arc::new(self.clock.clone()));
        self.check(&mut replica, 2).await;
        replica
    }

    /// Lets a replica do its regular check a number of `times`, each after the usual interval.
    async fn check(&self, replica: &mut ManagedCertificate, times: u32) {
        for _ in 0..times {
            self.clock.advance(INTERVAL);
            replica.update().await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_secret_is_read_three_times_a_minute_and_a_removed_bundle_returns_at_the_next_check() {
    let cluster = Cluster::default();
    let folder = tempfile::tempdir().unwrap();
    let mut replica = cluster.replica(folder.path()).await;
    cluster.objects.lock().secret_reads = 0;
    let checks_in_a_minute = 12;
    cluster.check(&mut replica, checks_in_a_minute).await;
    assert_eq!(cluster.objects.lock().secret_reads, 3);

    let bundle = cluster.objects.lock().ca_bundle.clone();
    for _ in 0..2 {
        cluster.objects.lock().ca_bundle = Value::Null;
        cluster.check(&mut replica, 1).await;
        assert_eq!(cluster.objects.lock().ca_bundle, bundle);
    }
}

#[tokio::test]
async fn a_deleted_secret_is_replaced_and_another_replica_follows_without_a_pause() {
    let cluster = Cluster::default();
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let served = |replica: &ManagedCertificate| std::fs::read(&replica.file).unwrap();
    let mut first = cluster.replica(folders[0].path()).await;
    let mut second = cluster.replica(folders[1].path()).await;
    let old = served(&first);

    // The first replica finds the Secret missing at its next read, and issues a new certificate.
    cluster.objects.lock().secret = None;
    cluster.check(&mut first, 2).await;
    assert!(cluster.objects.lock().secret.is_some());
    // The second one sees the new authority now. It serves the certificate after `PROPAGATION`, which is two checks.
    second.update().await.unwrap();
    cluster.check(&mut second, 1).await;
    assert!(served(&second) == old, "kube-apiserver needs more time");
    cluster.check(&mut second, 1).await;
    first.update().await.unwrap();
    assert!(served(&second) != old);
    assert!(served(&second) == served(&first));
}
