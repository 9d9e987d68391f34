//! [`Scope`] names the proxy or the pool that a finding is about, and writes the commands that act
//! on it.

use std::fmt;

use crawl_api::names::LABEL_POOL;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_endpoint::ProxyEndpoint;
use kube::ResourceExt;
use runtime_kit::shell;

/// One proxy, or a group of proxies. A group is a pool, or the proxies of a namespace that belong to no pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Scope {
    pub(crate) namespace: String,
    pub(crate) pool: Option<String>,
    /// `None` for a group.
    pub(crate) proxy: Option<String>,
}

impl Scope {
    pub(crate) fn group_of(namespace: &str, pool: Option<&str>) -> Self {
        Self {
            namespace: namespace.to_owned(),
            pool: pool.map(str::to_owned),
            proxy: None,
        }
    }

    pub(crate) fn of_pool(pool: &ProxyPool) -> Self {
        let namespace = pool.namespace().unwrap_or_default();
        Self::group_of(&namespace, Some(&pool.name_any()))
    }

    pub(crate) fn of_proxy(proxy: &Proxy) -> Self {
        Self {
            namespace: proxy.namespace().unwrap_or_default(),
            pool: proxy.pool().map(|pool| pool.name.clone()),
            proxy: Some(proxy.name_any()),
        }
    }

    pub(crate) fn of_endpoint(endpoint: &ProxyEndpoint) -> Self {
        Self {
            namespace: endpoint.namespace().unwrap_or_default(),
            pool: endpoint.labels().get(LABEL_POOL).cloned(),
            proxy: Some(endpoint.name_any()),
        }
    }

    /// The group of a proxy, or the group itself.
    pub(crate) fn group(&self) -> Self {
        Self::group_of(&self.namespace, self.pool.as_deref())
    }

    /// The subject of a sentence, such as `pool crawlers/eu`.
    pub(crate) fn describe(&self) -> String {
        match (&self.proxy, &self.pool) {
            (Some(_), _) => format!("proxy {self}"),
            (None, Some(_)) => format!("pool {self}"),
            (None, None) => format!("namespace {self} (proxies outside pools)"),
        }
    }

    /// The command `kubectl px VERB` for the proxy or the pool. It is `None` for the proxies
    /// outside pools, because no flag selects them.
    pub(crate) fn command(&self, verb: &str) -> Option<String> {
        match (&self.proxy, &self.pool) {
            (Some(proxy), _) => Some(format!(
                "kubectl px {verb} {} {}",
                shell::word(proxy),
                self.namespace_flag()
            )),
            (None, Some(_)) => Some(format!(
                "kubectl px {verb} --pool {}",
                shell::word(&self.to_string())
            )),
            (None, None) => None,
        }
    }

    /// A command of kubectl itself for the Proxy or the ProxyPool.
    pub(crate) fn kubectl_command(&self, verb: &str) -> String {
        let object = match &self.proxy {
            Some(proxy) => format!("proxy {}", shell::word(proxy)),
            None => format!(
                "proxypool {}",
                shell::word(self.pool.as_deref().unwrap_or_default())
            ),
        };
        format!("kubectl {verb} {object} {}", self.namespace_flag())
    }

    pub(crate) fn doctor_command(&self) -> String {
        self.command("doctor")
            .unwrap_or_else(|| format!("kubectl px doctor {}", self.namespace_flag()))
    }

    pub(crate) fn forgive_command(&self, site: Option<&str>) -> String {
        let command = self
            .command("forgive")
            .unwrap_or_else(|| format!("kubectl px forgive --all {}", self.namespace_flag()));
        match site {
            Some(site) => format!("{command} --site {}", shell::word(site)),
            None => command,
        }
    }

    /// The command that lets the operator continue. A member of a pool is resumed with its pool.
    pub(crate) fn resume_command(&self) -> String {
        let what = match (&self.pool, &self.proxy) {
            // The name comes from an ownerReference, which may have any text, and must not become a flag.
            (Some(pool), _) if pool.starts_with('-') => format!("--pool={}", shell::word(pool)),
            (Some(pool), _) => shell::word(pool),
            (None, proxy) => format!(
                "--proxy {}",
                shell::word(proxy.as_deref().unwrap_or_default())
            ),
        };
        format!("kubectl px resume {what} {}", self.namespace_flag())
    }

    pub(crate) fn namespace_flag(&self) -> String {
        format!("-n {}", shell::word(&self.namespace))
    }
}

/// `NAMESPACE/NAME`, or only the namespace.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.proxy.as_ref().or(self.pool.as_ref()) {
            Some(name) => write!(f, "{}/{name}", self.namespace),
            None => f.write_str(&self.namespace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_quote_every_text_that_a_shell_would_interpret() {
        let pool = Scope::group_of("n", Some("a;id"));
        assert_eq!(
            pool.forgive_command(Some("$(id).example")),
            "kubectl px forgive --pool 'n/a;id' --site '$(id).example'"
        );
        assert_eq!(pool.resume_command(), "kubectl px resume 'a;id' -n n");
        let namespace = Scope::group_of("n;id", None);
        assert_eq!(namespace.doctor_command(), "kubectl px doctor -n 'n;id'");
        let flag = Scope::group_of("n", Some("-A"));
        assert_eq!(flag.resume_command(), "kubectl px resume --pool=-A -n n");
    }
}
