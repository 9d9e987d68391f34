//! The doctor's check for machines that were made from an older built-in template. The operator
//! never replaces a machine for that reason, so their owner has to ask for it.

use std::collections::BTreeMap;

use crawl_api::proxy::Proxy;
use crawl_api::replace_request::MAX_NAMES;
use kube::ResourceExt;
use runtime_kit::plural::count_with;
use runtime_kit::shell;

use crate::doctor::deletion::is_deleting;
use crate::finding::{Finding, Level, Remedy, Scope, Topic};

/// The number of proxies that the message of a finding names.
const NAMES_SHOWN: usize = 10;

/// Returns a note for each pool that has such machines, and one for each namespace that has them
/// outside pools.
pub(in crate::doctor) fn check_templates(proxies: &[Proxy]) -> Vec<Finding> {
    let mut by_group: BTreeMap<Scope, Vec<&Proxy>> = BTreeMap::new();
    for proxy in proxies {
        if has_older_template(proxy) && !is_deleting(proxy) {
            let group = Scope::of_proxy(proxy).group();
            by_group.entry(group).or_default().push(proxy);
        }
    }
    let findings = by_group.into_iter().map(|(group, older)| {
        let names: Vec<_> = older.iter().map(|proxy| proxy.name_any()).collect();
        let message = format!(
            "in {}, {} an older built-in template: {}",
            group.describe(),
            count_with(names.len(), "machine has", "machines have"),
            list_names(&names)
        );
        Finding::new(Level::Note, "templates", message)
            .remedy(renewal_remedy(&group, &names))
            .about(Topic::Other, older.into_iter().map(Scope::of_proxy))
    });
    findings.collect()
}

fn has_older_template(proxy: &Proxy) -> bool {
    proxy
        .status
        .as_ref()
        .and_then(|status| status.built_in_template.as_ref())
        .is_some_and(|template| template.outdated)
}

fn list_names(names: &[String]) -> String {
    match names.split_at_checked(NAMES_SHOWN) {
        Some((shown, others)) if !others.is_empty() => {
            format!("{} and {} more", shown.join(", "), others.len())
        },
        Some(_) | None => names.join(", "),
    }
}

/// The command names each member, so that those with the newest template keep their machines.
fn renewal_remedy(group: &Scope, names: &[String]) -> Remedy {
    if group.pool.is_none() {
        return "they keep working. To renew one, create another Proxy, and then delete the old one".into();
    }
    let which = if names.len() > MAX_NAMES {
        format!("the first {MAX_NAMES}")
    } else {
        "them".to_owned()
    };
    let words: Vec<_> = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| shell::word(name))
        .collect();
    Remedy::run(
        format!(
            "they keep working. To give {which} new machines with the newest template, and with other addresses, run"
        ),
        format!(
            "kubectl px replace {} {}",
            words.join(" "),
            group.namespace_flag()
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::doctor::fleet::check_fleet;

    fn proxy(name: &str, pool: Option<&str>, outdated: bool) -> Proxy {
        let owners: Vec<_> = pool
            .iter()
            .map(|pool| {
                json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": pool, "uid": pool, "controller": true})
            })
            .collect();
        let proxy = json!({
            "metadata": {"name": name, "namespace": "crawlers", "ownerReferences": owners},
            "spec": {"provider": "gcp"},
            "status": {"builtInTemplate": {"name": "squid-per-lease", "outdated": outdated}},
        });
        serde_json::from_value(proxy).unwrap()
    }

    fn command(finding: &Finding) -> Option<&str> {
        finding.remedy.as_ref()?.command.as_deref()
    }

    #[test]
    fn only_machines_with_an_older_template_are_named_and_renewed() {
        let proxies = [
            proxy("eu-a", Some("eu"), true),
            proxy("eu-b", Some("eu"), false),
            proxy("eu-c", Some("eu"), true),
            proxy("us-a", Some("us"), false),
            proxy("single", None, true),
        ];
        let mut findings = check_fleet(&proxies, &[]);
        findings.retain(|finding| finding.subject == "templates");
        let [single, pool] = findings.as_slice() else {
            panic!("{findings:#?}");
        };
        assert_eq!(pool.level, Level::Note);
        assert_eq!(
            pool.message,
            "in pool crawlers/eu, 2 machines have an older built-in template: eu-a, eu-c"
        );
        assert_eq!(
            command(pool),
            Some("kubectl px replace eu-a eu-c -n crawlers")
        );
        // `px replace` refuses a Proxy without a pool.
        assert!(single.message.ends_with(": single"), "{single:?}");
        assert_eq!(command(single), None);
    }

    #[test]
    fn the_command_for_a_large_pool_names_no_more_members_than_a_request_can() {
        let proxies: Vec<_> = (0..300)
            .map(|number| proxy(&format!("eu-{number}"), Some("eu"), true))
            .collect();
        let finding = &check_templates(&proxies)[0];
        assert!(
            finding.message.ends_with("eu-9 and 290 more"),
            "{finding:?}"
        );
        assert_eq!(command(finding).unwrap().matches("eu-").count(), MAX_NAMES);
    }
}
