//! How every command names a pool: `--pool NAME` or `--pool NAMESPACE/NAME`.

use crawl_api::lease::PoolRef;
use runtime_kit::names::{dns_label_errors, subdomain_errors};
use runtime_kit::shell;

use crate::error::Error;
use crate::session::{KubeFlags, Session};

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct PoolFlags {
    /// Pool to lease from, as NAME or NAMESPACE/NAME.
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,

    /// An older way to write --pool NAMESPACE/NAME.
    #[arg(long, value_name = "NAME", hide = true)]
    pool_namespace: Option<String>,
}

impl PoolFlags {
    /// The value of `--pool`, as it was written.
    pub(crate) fn text(&self) -> Option<&str> {
        self.pool.as_deref()
    }

    pub(crate) fn resolve(&self) -> Result<Option<PoolRef>, Error> {
        self.resolve_with(None)
    }

    /// Returns the pool that the flags and the command's `argument` name. Fails if they contradict
    /// each other.
    pub(crate) fn resolve_with(&self, argument: Option<&str>) -> Result<Option<PoolRef>, Error> {
        // A pool can be named in up to three ways. Collect each as the user wrote it, and as
        // parsed.
        let mut spellings = Vec::new();
        let mut pools = Vec::new();
        for (flag, text) in [("", argument), ("--pool ", self.text())] {
            if let Some(text) = text {
                spellings.push(format!("{flag}{text}"));
                pools.push(parse_pool(text)?);
            }
        }
        if let Some(namespace) = &self.pool_namespace {
            let Some(PoolRef { name, .. }) = pools.first() else {
                return Err(Error::Usage(format!(
                    "--pool-namespace needs a pool: write --pool {}/NAME",
                    shell::word(namespace)
                )));
            };
            spellings.push(format!("--pool-namespace {namespace}"));
            pools.push(parse_pool(&format!("{namespace}/{name}"))?);
        }
        // Prefer a spelling that has a namespace. All others must agree with it.
        let Some(pool) = pools.iter().max_by_key(|pool| pool.namespace.is_some()) else {
            return Ok(None);
        };
        let agrees = |other: &PoolRef| {
            other.name == pool.name && (other.namespace.is_none() || other == pool)
        };
        if !pools.iter().all(agrees) {
            return Err(Error::Usage(format!(
                "{} name different pools: write only --pool NAME or --pool NAMESPACE/NAME",
                spellings.join(" and ")
            )));
        }
        Ok(Some(pool.clone()))
    }
}

/// Parses `NAME` or `NAMESPACE/NAME`. It accepts only names that an object can have, because they
/// become parts of URLs and label selectors.
fn parse_pool(text: &str) -> Result<PoolRef, Error> {
    let is_valid = |pool: &PoolRef| {
        let mut namespaces = pool.namespace.iter();
        subdomain_errors(&pool.name).is_empty()
            && namespaces.all(|namespace| dns_label_errors(namespace).is_empty())
    };
    let pool = forwarder::parse_pool(text).ok().filter(is_valid);
    pool.ok_or_else(|| {
        Error::Usage(format!(
            "the pool {text:?} must be NAME or NAMESPACE/NAME, in lower case"
        ))
    })
}

impl KubeFlags {
    /// A session in the namespace of a pool, for commands that work on the pool or its proxies.
    pub(crate) async fn session_for_pool(&self, pool: Option<&PoolRef>) -> Result<Session, Error> {
        let session = self.session().await?;
        let Some(PoolRef {
            name,
            namespace: Some(namespace),
        }) = pool
        else {
            return Ok(session);
        };
        if self.has_namespace() && session.namespace != *namespace {
            return Err(Error::Usage(format!(
                "--namespace {} contradicts the pool {namespace}/{name}: this command works in the namespace of the \
                 pool, so leave out one of the two namespaces",
                session.namespace
            )));
        }
        Ok(session.in_namespace(namespace))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        argument: Option<String>,
        #[command(flatten)]
        pool: PoolFlags,
    }

    fn resolve(line: &str) -> Result<Option<PoolRef>, Error> {
        let command = Command::parse_from(["x"].into_iter().chain(line.split_whitespace()));
        command.pool.resolve_with(command.argument.as_deref())
    }

    #[test]
    fn all_spellings_name_the_same_pool() {
        for line in [
            "--pool fleet/eu",
            "fleet/eu",
            "--pool eu --pool-namespace fleet",
            "eu --pool-namespace fleet",
            "fleet/eu --pool eu",
            "eu --pool fleet/eu --pool-namespace fleet",
        ] {
            let expected = forwarder::parse_pool("fleet/eu").ok();
            assert_eq!(resolve(line).expect(line), expected, "{line}");
        }
        assert_eq!(resolve("eu").unwrap(), forwarder::parse_pool("eu").ok());
        assert_eq!(resolve("").unwrap(), None);
    }

    #[test]
    fn contradictions_and_impossible_names_are_refused() {
        for (line, problem) in [
            ("eu --pool us", "eu and --pool us name different pools"),
            ("a/eu --pool b/eu", "different pools"),
            ("--pool a/eu --pool-namespace b", "different pools"),
            ("--pool-namespace fleet", "write --pool fleet/NAME"),
            ("--pool=", "must be NAME or NAMESPACE/NAME"),
            ("--pool EU", "in lower case"),
            ("--pool a/b/c", "must be NAME"),
            ("--pool ../eu", "must be NAME"),
            ("--pool eu,geo=us", "must be NAME"),
            ("--pool eu --pool-namespace a.b", "must be NAME"),
        ] {
            let error = resolve(line).expect_err(line).to_string();
            assert!(error.contains(problem), "{line}: {error}");
        }
    }
}
