//! How every command names a pool: `--pool NAME` or `--pool NAMESPACE/NAME`.

use crawl_api::lease::PoolRef;
use runtime_kit::names::{dns_label_errors, subdomain_errors};

use crate::error::Error;
use crate::session::{KubeFlags, Session};

#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct PoolFlags {
    /// Pool to lease from, as NAME or NAMESPACE/NAME.
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
}

impl PoolFlags {
    /// The value of `--pool`, as it was written.
    pub(crate) fn text(&self) -> Option<&str> {
        self.pool.as_deref()
    }

    pub(crate) fn resolve(&self) -> Result<Option<PoolRef>, Error> {
        self.resolve_with(None)
    }

    /// Returns the pool that `--pool` or the command's `argument` names. Fails if they contradict
    /// each other.
    pub(crate) fn resolve_with(&self, argument: Option<&str>) -> Result<Option<PoolRef>, Error> {
        let (Some(argument), Some(flag)) = (argument, self.text()) else {
            return argument.or_else(|| self.text()).map(parse_pool).transpose();
        };
        let first = parse_pool(argument)?;
        let second = parse_pool(flag)?;
        let has_two_namespaces = first.namespace.is_some() && second.namespace.is_some();
        if first.name != second.name || (has_two_namespaces && first != second) {
            return Err(Error::Usage(format!(
                "{argument} and --pool {flag} name different pools: write only --pool NAME or --pool NAMESPACE/NAME"
            )));
        }
        Ok(Some(PoolRef {
            name: first.name,
            namespace: first.namespace.or(second.namespace),
        }))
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
            "fleet/eu --pool eu",
            "eu --pool fleet/eu",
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
            ("--pool=", "must be NAME or NAMESPACE/NAME"),
            ("--pool EU", "in lower case"),
            ("--pool a/b/c", "must be NAME"),
            ("--pool ../eu", "must be NAME"),
            ("--pool eu,geo=us", "must be NAME"),
            ("--pool a.b/eu", "must be NAME"),
        ] {
            let error = resolve(line).expect_err(line).to_string();
            assert!(error.contains(problem), "{line}: {error}");
        }
    }
}
