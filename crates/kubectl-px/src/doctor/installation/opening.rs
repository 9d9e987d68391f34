//! The doctor's check that only opened namespaces can start machines. An administrator *opens* a
//! namespace by binding the ClusterRole `proxy-operator-machines` to the operator there.

use std::collections::BTreeSet;

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicyBinding;
use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, ResourceAttributes, SubjectAccessReviewSpec,
};
use kube::api::PostParams;
use kube::{Api, ResourceExt};

use super::not_readable;
use crate::error::Error;
use crate::finding::{Finding, Level, Remedy};
use crate::secret_bindings::{self, OPENING, OPERATOR};
use crate::session::Session;

const SUBJECT: &str = "machines";

/// Finds the namespaces that have machines but are not opened. `home` is the operator's namespace.
/// Most users may not ask for that, and get no finding.
pub(super) async fn check_namespaces(
    session: &Session,
    home: &str,
    pools: &[ProxyPool],
    proxies: &[Proxy],
) -> Vec<Finding> {
    let of_pools = pools
        .iter()
        .filter(|pool| pool.spec.template.spec.is_managed())
        .filter_map(ResourceExt::namespace);
    let of_proxies = proxies
        .iter()
        .filter(|proxy| proxy.is_managed())
        .filter_map(ResourceExt::namespace);
    let namespaces: BTreeSet<_> = of_pools.chain(of_proxies).collect();
    if !namespaces.is_empty() && is_policy_missing(session).await {
        let message = format!(
            "the admission policy {OPENING} is not in force, so whoever may create proxies can start machines in any namespace"
        );
        let remedy =
            "install the chart or the manifest of this version, see docs/operate/upgrade.md";
        return vec![Finding::new(Level::Warn, SUBJECT, message).remedy(remedy)];
    }
    let mut findings = Vec::new();
    for namespace in &namespaces {
        match Box::pin(is_opened(&session.in_namespace(namespace), home)).await {
            Ok(true) => {},
            Ok(false) => findings.push(not_opened(namespace, home)),
            Err(error) if error.is_forbidden() => {},
            Err(error) => findings.push(not_readable(SUBJECT, &error)),
        }
    }
    findings
}

/// Whether the policy is known to have no binding.
async fn is_policy_missing(session: &Session) -> bool {
    let api: Api<ValidatingAdmissionPolicyBinding> = Api::all(session.client.clone());
    let get = async || api.get_metadata_opt(OPENING).await;
    let found =
        Box::pin(session.request_for("validatingadmissionpolicybindings", "get", get)).await;
    matches!(found, Ok(None))
}

/// Asks the same question as the policy, for the namespace of the session.
async fn is_opened(session: &Session, home: &str) -> Result<bool, Error> {
    let review = LocalSubjectAccessReview {
        spec: SubjectAccessReviewSpec {
            user: Some(format!("system:serviceaccount:{home}:{OPERATOR}")),
            groups: Some(vec![
                "system:serviceaccounts".to_owned(),
                format!("system:serviceaccounts:{home}"),
            ]),
            resource_attributes: Some(ResourceAttributes {
                group: Some(names::GROUP.to_owned()),
                resource: Some("providers".to_owned()),
                verb: Some("offer".to_owned()),
                namespace: Some(session.namespace.clone()),
                ..ResourceAttributes::default()
            }),
            ..SubjectAccessReviewSpec::default()
        },
        ..LocalSubjectAccessReview::default()
    };
    let api = Api::namespaced(session.client.clone(), &session.namespace);
    let params = PostParams::default();
    let create = async || api.create(&params, &review).await;
    let answer =
        Box::pin(session.request_for("localsubjectaccessreviews", "create", create)).await?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}

fn not_opened(namespace: &str, home: &str) -> Finding {
    let message = format!(
        "namespace {namespace} is not opened, so its users can change and scale the proxies and pools that it has, but create only external ones"
    );
    Finding::new(Level::Note, SUBJECT, message).remedy(Remedy::run(
        "if they may start machines, add the namespace to the Helm value secretNamespaces, or open it as an administrator of the cluster",
        secret_bindings::opening_command(home, namespace),
    ))
}
