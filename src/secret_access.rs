//! Describes why the operator cannot use a Secret, and what to do about it.

use crawl_api::conditions;
use runtime_kit::{Classify, ErrorClass, shell};

/// Returns the reason and the message of a condition, after the API server refused access to a Secret or did
/// not answer.
pub(crate) fn describe_error(
    namespace: &str,
    name: &str,
    error: &kube::Error,
) -> (&'static str, String) {
    let text = runtime_kit::chain(error).to_string();
    if error.class() != ErrorClass::Forbidden {
        let message = format!("Secret {name} cannot be read: {text}");
        return (conditions::REASON_SECRET_UNREADABLE, message);
    }
    let account =
        runtime_kit::refused_service_account(&text).unwrap_or("proxy-operator:proxy-operator");
    // The message also suggests a RoleBinding for lease-apiserver. It reads the same Secrets, and a
    // namespace that lacks the operator's RoleBinding usually lacks this one too.
    let operator_namespace = account.split_once(':').map_or(account, |(first, _)| first);
    let bind = |program: &str, account: &str| {
        format!(
            "kubectl create rolebinding {program}-secrets -n {namespace} --clusterrole={program}-secrets \
             --serviceaccount={}",
            shell::word(account)
        )
    };
    let message = format!(
        "the operator may not use Secret {name}: {text}; allow it with: {} && {}",
        bind("proxy-operator", account),
        bind(
            "lease-apiserver",
            &format!("{operator_namespace}:lease-apiserver")
        )
    );
    (conditions::REASON_SECRET_FORBIDDEN, message)
}
