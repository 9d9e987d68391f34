//! The identities of holders in memory. Each is kept once, however many leases its holder has.
//!
//! An identity stays in the JSON form that the store has. A decoded [`User`] takes three times as much memory, and is only
//! needed to ask kube-apiserver.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use aggregated_api::auth::User;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The prefix of the extra attributes that differ between the pods of a ServiceAccount: those of the pod, its node and
/// its token.
const POD_ATTRIBUTES: &str = "authentication.kubernetes.io/";
/// The extra attribute that only the identity of a pod has.
pub(crate) const EXTRA_POD_UID: &str = "authentication.kubernetes.io/pod-uid";

/// The user name, groups and extra attributes of a holder.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Identity {
    json: Arc<[u8]>,
    /// The same identity without the attributes of its pod. It is `None` if the holder is no pod.
    pub(super) service_account: Option<Arc<Self>>,
}

/// All identities that are in use, by their JSON.
#[derive(Default)]
pub(super) struct Identities(Mutex<HashMap<Arc<[u8]>, Arc<Identity>>>);

#[derive(Deserialize, Serialize)]
struct Fields<'a> {
    name: Cow<'a, str>,
    uid: Cow<'a, str>,
    groups: Cow<'a, [String]>,
    extra: Cow<'a, BTreeMap<String, Vec<String>>>,
}

impl Identity {
    pub(super) fn json(&self) -> &[u8] {
        &self.json
    }

    #[expect(clippy::expect_used, reason = "`encode` has written the JSON")]
    pub(super) fn user(&self) -> User {
        decode(&self.json).expect("an identity can be decoded")
    }
}

impl Identities {
    /// Returns the one copy of this user's identity.
    pub(super) fn share(&self, user: &User) -> Arc<Identity> {
        let json = encode(user);
        if let Some(known) = self.0.lock().get(json.as_slice()) {
            return Arc::clone(known);
        }
        let identity = Arc::new(Identity {
            json: json.into(),
            service_account: service_account(user).map(|account| self.share(&account)),
        });
        let json = Arc::clone(&identity.json);
        Arc::clone(self.0.lock().entry(json).or_insert(identity))
    }

    /// Returns the one copy of a stored identity. Only the first of its many leases decodes it.
    pub(super) fn share_stored(&self, json: &[u8]) -> serde_json::Result<Arc<Identity>> {
        if let Some(known) = self.0.lock().get(json) {
            return Ok(Arc::clone(known));
        }
        Ok(self.share(&decode(json)?))
    }

    pub(super) fn drop_unused(&self) {
        let mut all = self.0.lock();
        all.retain(|_, identity| Arc::strong_count(identity) > 1);
    }
}

/// The user without the attributes of its pod. Returns `None` if the user is no pod.
fn service_account(user: &User) -> Option<User> {
    if !user.extra.contains_key(EXTRA_POD_UID) {
        return None;
    }
    let mut account = user.clone();
    account
        .extra
        .retain(|key, _| !key.starts_with(POD_ATTRIBUTES));
    Some(account)
}

#[expect(clippy::expect_used, reason = "strings always have a JSON form")]
fn encode(user: &User) -> Vec<u8> {
    let fields = Fields {
        name: Cow::Borrowed(user.name.as_str()),
        uid: Cow::Borrowed(user.uid.as_str()),
        groups: Cow::Borrowed(user.groups.as_slice()),
        extra: Cow::Borrowed(&user.extra),
    };
    serde_json::to_vec(&fields).expect("an identity has a JSON form")
}

fn decode(json: &[u8]) -> serde_json::Result<User> {
    let fields: Fields<'_> = serde_json::from_slice(json)?;
    Ok(User {
        name: fields.name.into_owned(),
        uid: fields.uid.into_owned(),
        groups: fields.groups.into_owned(),
        extra: fields.extra.into_owned(),
    })
}
