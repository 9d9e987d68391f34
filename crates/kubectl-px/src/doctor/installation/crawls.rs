//! Warns of the crawls that are in trouble, because a healthy pool says nothing about bans.

use runtime_kit::plural::count;
use runtime_kit::{Clock, SystemClock, shell};

use super::not_readable;
use crate::finding::{Finding, Level, Remedy};
use crate::session::Session;
use crate::summary::{Objects, Severity, SiteSummary, summarize};

const SUBJECT: &str = "crawls";
/// The most crawls that get a finding of their own.
const MAX_SHOWN: usize = 3;

/// Checks all namespaces if `all_namespaces` is set and the user may, and otherwise the session's.
pub(super) async fn check_crawls(session: &Session, all_namespaces: bool) -> Vec<Finding> {
    let now = SystemClock::new().now();
    let read = async |scope| Box::pin(Objects::read(session, scope, scope, None, now)).await;
    let own = Some(session.namespace.as_str());
    let objects = match read(own.filter(|_| !all_namespaces)).await {
        Err(error) if all_namespaces && error.is_forbidden() => read(own).await,
        objects => objects,
    };
    match objects {
        Ok(it) => describe(summarize(&it.leased, &it.owned, &it.sites, now).sites),
        Err(error) => vec![not_readable(SUBJECT, &error)],
    }
}

/// `crawls` begins with the worst.
fn describe(mut crawls: Vec<SiteSummary>) -> Vec<Finding> {
    crawls.retain(|crawl| crawl.level <= Severity::Warn);
    let finding = |crawl: &SiteSummary| {
        let of_owner = crawl
            .pool_namespace
            .as_ref()
            .filter(|_| crawl.is_seen_by_owner);
        let mut command = format!(
            "kubectl px why -n {} --site {}",
            shell::word(of_owner.unwrap_or(&crawl.namespace)),
            shell::word(&crawl.site)
        );
        if let (Some(namespace), Some(pool)) = (&crawl.pool_namespace, &crawl.pool) {
            command.push_str(" --pool ");
            command.push_str(&shell::word(&format!("{namespace}/{pool}")));
        }
        let message = format!("{}: {}", crawl.namespace, crawl.verdict);
        Finding::new(Level::Warn, SUBJECT, message).remedy(Remedy::run("see the details", command))
    };
    let mut findings: Vec<_> = crawls.iter().take(MAX_SHOWN).map(finding).collect();
    if crawls.len() > MAX_SHOWN {
        let more = count(crawls.len() - MAX_SHOWN, "more crawl");
        let message = format!("kubectl px top --by crawl shows {more} in trouble");
        findings.push(Finding::new(Level::Warn, SUBJECT, message));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::finding::render;
    use crate::summary::tests::{NOW, usage};

    #[test]
    fn only_a_crawl_in_trouble_is_named_with_a_command_for_its_reader() {
        let check = |activity| {
            render(&describe(
                summarize(&[usage(&activity)], &[], &[], NOW).sites,
            ))
        };
        assert!(!check(json!({})).contains("example.com"));
        let text = check(json!({"bannedProxies": 13}));
        assert!(
            text.contains("n: example.com has banned 13 of 20"),
            "{text}"
        );
        assert!(
            text.contains("kubectl px why -n n --site example.com --pool fleet/eu"),
            "{text}"
        );
    }
}
