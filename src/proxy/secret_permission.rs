//! Checks whether a Secret may be used by a Proxy.
//!
//! Everybody who may create a Proxy can refer to any Secret of the namespace, and chooses where its
//! content is sent. So the Secret itself must name the hosts that may receive its credentials, or
//! have the label of a cloud-init.

use crawl_api::proxy::Proxy;
use crawl_api::{names, proxy_credentials};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use runtime_kit::shell;

/// The pattern that matches every host.
const ANY: &str = "*";

/// The Secret does not allow this use. The message has the command that allows it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotPermitted {
    #[error(
        "Secret {secret} does not allow {host} to receive its credentials. To allow it: kubectl annotate \
         secret {secret} -n {namespace} --overwrite {}={}",
        names::ANNOTATION_ALLOWED_HOSTS,
        shell::quoted(.hosts)
    )]
    Host {
        secret: String,
        namespace: String,
        host: String,
        /// The allowed hosts and this one.
        hosts: String,
    },
    #[error(
        "Secret {secret} has the login that a list gave for {issued_for}, so {receiver} does not receive it. Change \
         the line in the list instead, or use another Secret"
    )]
    OtherEndpoint {
        secret: String,
        issued_for: String,
        receiver: String,
    },
    #[error(
        "Secret {secret} does not allow every host to receive its credentials, and whoever writes \
         cloudInit and placement can make an instance send them anywhere. To allow that: kubectl \
         annotate secret {secret} -n {namespace} --overwrite {}='{ANY}'",
        names::ANNOTATION_ALLOWED_HOSTS
    )]
    Instance { secret: String, namespace: String },
    #[error(
        "Secret {secret} was not generated for this Proxy. If it is left from an earlier Proxy or a backup, \
         delete it to get new credentials: kubectl delete secret {secret} -n {namespace}. To use its \
         credentials, which an instance can send anywhere: kubectl annotate secret {secret} -n {namespace} \
         --overwrite {}='{ANY}'",
        names::ANNOTATION_ALLOWED_HOSTS
    )]
    NotGenerated { secret: String, namespace: String },
    #[error(
        "Secret {secret} does not have the label of a cloud-init. If it is one: kubectl label secret {secret} -n \
         {namespace} --overwrite {}=true",
        names::LABEL_CLOUD_INIT
    )]
    CloudInit { secret: String, namespace: String },
}

/// Checks that the credentials may be sent to the endpoint of an External proxy, or into the
/// instance of a Managed one.
pub(super) fn check_credentials(proxy: &Proxy, secret: &Secret) -> Result<(), NotPermitted> {
    let endpoint = proxy.spec.endpoint.as_ref();
    if proxy_credentials::allows_endpoint(secret, &proxy.uid().unwrap_or_default(), endpoint) {
        return Ok(());
    }
    if let Some(issued_for) = proxy_credentials::issued_for(secret) {
        return Err(NotPermitted::OtherEndpoint {
            secret: secret.name_any(),
            issued_for: issued_for.to_owned(),
            receiver: endpoint.map_or_else(|| "an instance".to_owned(), ToString::to_string),
        });
    }
    let allowed = proxy_credentials::allowed_hosts(secret);
    let secret = secret.name_any();
    let namespace = proxy.namespace().unwrap_or_default();
    match endpoint {
        Some(endpoint) => Err(NotPermitted::Host {
            secret,
            namespace,
            host: endpoint.host.clone(),
            hosts: [allowed.as_slice(), &[&endpoint.host]].concat().join(","),
        }),
        None if proxy.spec.auth.as_ref().is_some_and(|auth| auth.generate) => {
            Err(NotPermitted::NotGenerated { secret, namespace })
        },
        None => Err(NotPermitted::Instance { secret, namespace }),
    }
}

/// The annotation that ties a Secret to the endpoint of this Proxy, if a pool has created the Secret from a vendor's list
/// and it lacks that annotation. Releases up to 0.2.0 recorded only the host. The Proxy controller adds the annotation,
/// because the pool would miss members that were detached from it.
pub(super) fn missing_endpoint(proxy: &Proxy, secret: &Secret) -> Option<ObjectMeta> {
    let endpoint = proxy.spec.endpoint.as_ref()?;
    let is_from_list =
        is_controlled_by(proxy, secret) && secret.labels().contains_key(names::LABEL_POOL);
    let annotation = (
        names::ANNOTATION_ISSUED_FOR.to_owned(),
        endpoint.to_string(),
    );
    (is_from_list && proxy_credentials::issued_for(secret).is_none()).then(|| ObjectMeta {
        resource_version: secret.resource_version(),
        annotations: Some([annotation].into()),
        ..ObjectMeta::default()
    })
}

/// Checks that the Secret has the label of a cloud-init.
pub(super) fn check_cloud_init(proxy: &Proxy, secret: &Secret) -> Result<(), NotPermitted> {
    let label = secret.labels().get(names::LABEL_CLOUD_INIT);
    if label.is_some_and(|value| value == "true") {
        return Ok(());
    }
    Err(NotPermitted::CloudInit {
        secret: secret.name_any(),
        namespace: proxy.namespace().unwrap_or_default(),
    })
}

/// Whether the operator created the Secret for this Proxy.
pub(super) fn is_controlled_by(proxy: &Proxy, secret: &Secret) -> bool {
    proxy_credentials::is_controlled_by(secret, &proxy.uid().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use crawl_api::endpoint::{Endpoint, Scheme};
    use crawl_api::proxy::ProxySpec;
    use serde_json::{Value, json};

    use super::*;

    fn secret(metadata: &Value) -> Secret {
        let mut secret: Secret = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        secret.metadata.name = Some("vendor".into());
        secret
    }

    fn allowing(hosts: &str) -> Secret {
        secret(&json!({"annotations": {"crawl.example.com/allowed-hosts": hosts}}))
    }

    fn proxy(spec: ProxySpec) -> Proxy {
        let mut proxy = Proxy::new("p", spec);
        proxy.metadata.namespace = Some("crawlers".into());
        proxy.metadata.uid = Some("uid".into());
        proxy
    }

    fn external(host: &str) -> Proxy {
        proxy(ProxySpec::external(Endpoint {
            scheme: Scheme::Http,
            host: host.into(),
            port: 8080,
        }))
    }

    #[test]
    fn credentials_go_only_to_hosts_that_their_secret_names() {
        let vendor = external("gate.vendor.example");
        for hosts in [
            "gate.vendor.example",
            "other.example, GATE.vendor.example",
            "*.vendor.example",
            "*",
        ] {
            assert_eq!(
                check_credentials(&vendor, &allowing(hosts)),
                Ok(()),
                "{hosts}"
            );
        }
        for hosts in [
            "",
            "vendor.example",
            "*.gate.vendor.example",
            "*vendor.example",
            "gate.vendor.example.evil.example",
        ] {
            assert!(
                check_credentials(&vendor, &allowing(hosts)).is_err(),
                "{hosts}"
            );
        }
        let evil = external("gate.vendor.example.evil.example");
        assert!(check_credentials(&evil, &allowing("*.vendor.example")).is_err());
    }

    #[test]
    fn the_error_has_the_command_that_allows_the_host_and_keeps_the_others() {
        let refused = |secret: &Secret| {
            let refusal = check_credentials(&external("b.example"), secret).unwrap_err();
            refusal.to_string()
        };
        let command = "kubectl annotate secret vendor -n crawlers --overwrite \
                       crawl.example.com/allowed-hosts=";
        let without = refused(&secret(&json!({})));
        assert!(
            without.ends_with(&format!("{command}'b.example'")),
            "{without}"
        );
        let others = refused(&allowing("a.example, '; rm -rf ~"));
        assert!(
            others.ends_with(&format!("{command}'a.example,b.example'")),
            "{others}"
        );
    }

    /// The cloud-init and the image can send the credentials anywhere.
    #[test]
    fn instances_get_only_credentials_that_allow_every_host_or_were_generated_for_them() {
        let managed = proxy(ProxySpec::managed("local"));
        let refused = check_credentials(&managed, &allowing("a.example")).unwrap_err();
        assert!(
            refused.to_string().ends_with("allowed-hosts='*'"),
            "{refused}"
        );
        assert_eq!(check_credentials(&managed, &allowing("*")), Ok(()));
        let owned = |uid: &str| {
            secret(
                &json!({"ownerReferences": [{"apiVersion": "crawl.example.com/v1alpha1",
                "kind": "Proxy", "name": "p", "uid": uid, "controller": true}]}),
            )
        };
        assert_eq!(check_credentials(&managed, &owned("uid")), Ok(()));
        assert!(check_credentials(&managed, &owned("another")).is_err());
        assert!(check_credentials(&external("a.example"), &owned("uid")).is_err());
    }

    #[test]
    fn the_login_of_a_line_goes_only_to_its_scheme_host_and_port() {
        let issued_for = |endpoint| {
            secret(&json!({"annotations": {
                "crawl.example.com/allowed-hosts": "*", "crawl.example.com/issued-for": endpoint}}))
        };
        let check = |endpoint| check_credentials(&external("a.example"), &issued_for(endpoint));
        assert_eq!(check("http://a.example:8080"), Ok(()));
        for other in [
            "https://a.example:8080",
            "http://b.example:8080",
            "http://a.example:80",
        ] {
            assert!(check(other).is_err(), "{other}");
        }
        let managed = proxy(ProxySpec::managed("local"));
        assert!(check_credentials(&managed, &issued_for("http://a.example:8080")).is_err());
    }

    #[test]
    fn a_cloud_init_comes_from_a_labelled_secret() {
        let managed = proxy(ProxySpec::managed("local"));
        let labelled = |value| secret(&json!({"labels": {"crawl.example.com/cloud-init": value}}));
        assert_eq!(check_cloud_init(&managed, &labelled("true")), Ok(()));
        assert!(check_cloud_init(&managed, &labelled("false")).is_err());
        let refused = check_cloud_init(&managed, &secret(&json!({}))).unwrap_err();
        let command = "kubectl label secret vendor -n crawlers --overwrite \
                       crawl.example.com/cloud-init=true";
        assert!(refused.to_string().ends_with(command), "{refused}");
    }

    #[test]
    fn a_host_cannot_end_the_quotes_of_the_proposed_command() {
        let refusal = NotPermitted::Host {
            secret: "vendor".to_owned(),
            namespace: "crawlers".to_owned(),
            host: "a".to_owned(),
            hosts: "b';id;',a".to_owned(),
        };
        assert!(
            refusal.to_string().ends_with(r"='b'\'';id;'\'',a'"),
            "{refusal}"
        );
    }
}
