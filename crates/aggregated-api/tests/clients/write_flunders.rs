//! Keeps a server busy during a test: it creates, changes and deletes flunders, the objects of the sample server.

use std::time::Duration;

use kube::Api;
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use serde_json::json;

use crate::test_cluster::{TIMEOUT, flunder};

/// The pause before a failed request is repeated, while the server restarts.
const PAUSE: Duration = Duration::from_millis(50);

/// Sends `steps` writes to the flunders `<prefix>-0` to `<prefix>-10`, and retries them while the server restarts.
/// Returns the resource versions of the writes that succeeded at the first attempt. Each watch must have them.
pub(crate) async fn write_flunders(
    flunders: &Api<DynamicObject>,
    prefix: &str,
    steps: usize,
) -> Vec<u64> {
    let mut acknowledged = Vec::new();
    for step in 0..steps {
        let name = format!("{prefix}-{}", step % 11);
        let writing = write_until_answered(flunders, prefix, &name, step);
        let outcome = tokio::time::timeout(TIMEOUT, writing).await;
        if let Some(version) = outcome.expect("the server comes back") {
            acknowledged.push(version);
        }
    }
    acknowledged
}

/// Repeats a write until the server answers it. Returns a resource version only if the first attempt has succeeded.
async fn write_until_answered(
    flunders: &Api<DynamicObject>,
    prefix: &str,
    name: &str,
    step: usize,
) -> Option<u64> {
    let mut is_repeat = false;
    loop {
        match write(flunders, name, step).await {
            Ok(_) if is_repeat => return None,
            Ok(version) => return version,
            // An earlier attempt may have succeeded without a response.
            Err(kube::Error::Api(status)) if is_repeat && matches!(status.code, 404 | 409) => {
                return None;
            },
            Err(kube::Error::Api(status)) if (400..500).contains(&status.code) => {
                unreachable!("{prefix}, step {step}: {status:?}")
            },
            Err(_) => is_repeat = true,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Makes one write, and returns the flunder's new resource version if the response has one. A
/// missing flunder is created. An existing one is deleted at every fifth step, and patched
/// otherwise. Only some steps set the label `app=x`, so that flunders enter and leave a watch with
/// that selector.
async fn write(
    flunders: &Api<DynamicObject>,
    name: &str,
    step: usize,
) -> kube::Result<Option<u64>> {
    let written = if flunders.get_opt(name).await?.is_none() {
        let labels = if step.is_multiple_of(2) {
            json!({"app": "x"})
        } else {
            json!({})
        };
        let object = flunder(
            &json!({"metadata": {"name": name, "labels": labels}, "spec": {"reference": "r"}}),
        );
        flunders.create(&PostParams::default(), &object).await?
    } else if step.is_multiple_of(5) {
        let deleted = flunders.delete(name, &DeleteParams::default()).await?;
        return Ok(deleted.left().as_ref().and_then(version));
    } else {
        let app = if step.is_multiple_of(3) {
            json!(null)
        } else {
            json!("x")
        };
        let patch = json!({"metadata": {"labels": {"app": app}}, "spec": {"reference": format!("r{step}")}});
        flunders
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await?
    };
    Ok(version(&written))
}

/// The resource version.
pub(crate) fn version(object: &DynamicObject) -> Option<u64> {
    object.metadata.resource_version.as_ref()?.parse().ok()
}
