//! Reads the Secret with a pool's list of endpoints, and writes the Secrets with the credentials of
//! its members.
//!
//! Each member has a Secret of its own, because whatever uses a Proxy expects one with `username` and
//! `password`. Its owner is the member, so that Kubernetes deletes both together.

use std::collections::HashMap;
use std::sync::Arc;

use controller_kit::FIELD_MANAGER;
use crawl_api::conditions as c;
use crawl_api::endpoint::Scheme;
use crawl_api::names;
use crawl_api::pool::{ListSecretRef, ProxyPool};
use crawl_api::proxy::{Proxy, generated_secret_name};
use crawl_api::proxy_credentials::Credentials;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use proxy_list::{List, ListedEndpoint, Mention, UnusedLine};
use runtime_kit::shell;

use super::kept_members::Download;
use super::member_secrets::CredentialsBySecret;
use super::source::{self, Source};
use crate::pool::context::Context;
use crate::{references, secret_access};

/// A pool's list of proxies, and the credentials that its members have now. Clones share the large
/// parts.
#[derive(Clone, Debug, Default)]
pub(in crate::pool) struct ListData {
    pub endpoints: Arc<[ListedEndpoint]>,
    /// The lines that are invalid or repeat another one.
    pub unused: Arc<[UnusedLine]>,
    /// The proxies that the invalid lines seem to be about.
    pub mentions: Arc<[Mention]>,
    /// The columns that are ignored, if no proxy of the list has a login.
    pub ignored_columns: Vec<String>,
    /// The download that the list came from, or `None` if the list is in the Secret itself.
    pub download: Option<Download>,
    /// The credentials that the Secrets of the members have now.
    pub stored: Arc<CredentialsBySecret>,
}

impl ListData {
    /// Parses a file. `scheme` is for proxies that have none.
    pub(in crate::pool) fn parse(file: &[u8], scheme: Scheme) -> Self {
        let List {
            proxies,
            unused,
            mentions,
        } = proxy_list::parse(file, scheme);
        let endpoints: Arc<[_]> = proxies.into_iter().map(|(_, listed)| listed).collect();
        let has_login = endpoints.iter().any(|line| line.credentials.is_some());
        let ignored_columns = if has_login {
            Vec::new()
        } else {
            proxy_list::columns_that_may_have_login(file)
        };
        Self {
            endpoints,
            unused: unused.into(),
            mentions: mentions.into(),
            ignored_columns,
            ..Self::default()
        }
    }

    /// Refuses a list with more than `limit` proxies, unless the pool is above the limit already.
    /// Such a pool is older than its limit, and has to keep following its list.
    pub(in crate::pool) fn within_limit(
        self,
        limit: usize,
        members: &[Arc<Proxy>],
    ) -> Result<Self, Unreadable> {
        let count = self.endpoints.len();
        let staying = members
            .iter()
            .filter(|member| !member.is_unlisted() && member.metadata.deletion_timestamp.is_none());
        if count <= limit || staying.count() > limit {
            return Ok(self);
        }
        Err(Unreadable {
            reason: c::REASON_LIST_TOO_LONG,
            message: format!(
                "the list in spec.external.listFrom has {count} proxies, and the limit is {limit}: split it among \
                 several pools, or raise the operator's --max-list-proxies and the memory limits of both servers"
            ),
        })
    }
}

/// The lists that are in Secrets, by the UID of their pool. Each is parsed again only when its file has changed.
#[derive(Default)]
pub(in crate::pool) struct ParsedLists(Mutex<HashMap<String, ParsedList>>);

struct ParsedList {
    file: Vec<u8>,
    scheme: Scheme,
    list: ListData,
}

impl ParsedLists {
    fn parse(&self, pool_uid: &str, file: &[u8], scheme: Scheme) -> ListData {
        if let Some(parsed) = self.0.lock().get(pool_uid)
            && parsed.file == file
            && parsed.scheme == scheme
        {
            return parsed.list.clone();
        }
        let list = ListData::parse(file, scheme);
        let parsed = ParsedList {
            file: file.to_vec(),
            scheme,
            list: list.clone(),
        };
        self.0.lock().insert(pool_uid.to_owned(), parsed);
        list
    }

    pub(in crate::pool) fn forget(&self, pool_uid: &str) {
        self.0.lock().remove(pool_uid);
    }
}

/// Why the list cannot be read, as the reason and the message of the condition ListValid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::pool) struct Unreadable {
    pub reason: &'static str,
    pub message: String,
}

impl Unreadable {
    /// The error for a missing Secret or key. It has `message`, unless `key` is not a valid name for
    /// a key, in which case it says that instead. The key is not validated earlier, because it is
    /// not used if the Secret has the URL of a list.
    pub(in crate::pool) fn missing(key: &str, message: String) -> Self {
        match references::secret_key_problem("spec.external.listFrom.secretRef.key", key) {
            Some(message) => Self {
                reason: c::REASON_INVALID_REFERENCE,
                message,
            },
            None => Self {
                reason: c::REASON_SECRET_NOT_FOUND,
                message,
            },
        }
    }
}

/// Reads the list, and the credentials of the members. `None` during the first download of the list.
pub(in crate::pool) async fn read(
    ctx: &Context,
    pool: &ProxyPool,
    list: &ListSecretRef,
) -> Result<Option<ListData>, Unreadable> {
    let ListSecretRef { name, key } = list;
    let namespace = pool.namespace().unwrap_or_default();
    let describe_error = |error: kube::Error| {
        let (reason, message) = secret_access::describe_error(&namespace, name, &error);
        Unreadable { reason, message }
    };
    let secrets: Api<Secret> = Api::namespaced(ctx.client.clone(), &namespace);
    let secret = secrets
        .get_opt(name)
        .await
        .map_err(describe_error)?
        .ok_or_else(|| {
            let message = format!(
                "Secret {name} does not exist: create it with `kubectl create secret generic {} -n \
             {namespace} --from-file={}=FILE && {}`",
                shell::word(name),
                shell::word(key),
                label_command(name, &namespace)
            );
            Unreadable::missing(key, message)
        })?;
    let uid = pool.uid().unwrap_or_default();
    // A pool reveals its list, and its author need not be allowed to read the Secret.
    let label = secret.labels().get(names::LABEL_PROXY_LIST);
    if label.is_none_or(|value| value != "true") {
        ctx.forget_list(&uid);
        return Err(Unreadable {
            reason: c::REASON_SECRET_REF_NOT_PERMITTED,
            message: format!(
                "Secret {name} does not have the label of a list of proxies. If it is one, run `{}`",
                label_command(name, &namespace)
            ),
        });
    }
    let parsed = match source::parse(list, &secret.data.unwrap_or_default())? {
        Source::File(file, scheme) => {
            ctx.downloads.forget(&uid);
            ctx.parsed_lists.parse(&uid, file, scheme)
        },
        Source::Remote(remote) => {
            ctx.parsed_lists.forget(&uid);
            match ctx.downloads.latest(&uid, remote, ctx.clock.elapsed()) {
                Some(downloaded) => downloaded?,
                None => return Ok(None),
            }
        },
    };
    let reading = ctx.member_secrets.read(&secrets, pool, ctx.clock.elapsed());
    let stored = Box::pin(reading).await.map_err(describe_error)?;
    Ok(Some(ListData { stored, ..parsed }))
}

fn label_command(secret: &str, namespace: &str) -> String {
    format!(
        "kubectl label secret {} -n {namespace} --overwrite {}=true",
        shell::word(secret),
        names::LABEL_PROXY_LIST
    )
}

/// Writes the Secret with the credentials of a member.
pub(in crate::pool) async fn write(
    ctx: &Context,
    pool: &ProxyPool,
    member: &str,
    listed: &ListedEndpoint,
    owner: OwnerReference,
) -> Result<(), kube::Error> {
    let Some(Credentials { username, password }) = &listed.credentials else {
        return Ok(());
    };
    let name = generated_secret_name(member);
    let data = [("username", username), ("password", password)]
        .map(|(key, value)| (key.to_owned(), ByteString(value.clone().into_bytes())));
    let issued_for = (
        names::ANNOTATION_ISSUED_FOR.to_owned(),
        listed.endpoint.to_string(),
    );
    let pool_label = (names::LABEL_POOL.to_owned(), pool.name_any());
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            labels: Some([pool_label].into()),
            annotations: Some([issued_for].into()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        data: Some(data.into()),
        ..Secret::default()
    };
    let secrets: Api<Secret> =
        Api::namespaced(ctx.client.clone(), &pool.namespace().unwrap_or_default());
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let written = secrets.patch(&name, &params, &Patch::Apply(&secret)).await;
    ctx.member_secrets
        .record_write(pool, &name, written.as_ref().ok());
    written.map(drop)
}

/// The owner reference to a member.
pub(in crate::pool) fn owner(name: &str, uid: &str) -> OwnerReference {
    OwnerReference {
        api_version: Proxy::api_version(&()).into_owned(),
        kind: Proxy::kind(&()).into_owned(),
        name: name.to_owned(),
        uid: uid.to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}
