//! What the command line asks for: the server, or work on its store.

use clap::{ArgMatches, Args as _, CommandFactory, FromArgMatches, Subcommand};

use crate::args::Args;
use crate::backup;

#[derive(Debug)]
pub enum Invocation {
    Serve(Args),
    Maintenance(Args),
    Backup(backup::Command),
}

#[derive(Debug, clap::Args)]
struct Mode {
    /// Serve only /healthz and /readyz, and leave the store closed, so that `lease-apiserver restore` can run in this pod.
    #[arg(long, env = "LEASE_APISERVER_MAINTENANCE")]
    maintenance: bool,
}

/// All flags and subcommands.
pub fn command() -> clap::Command {
    backup::Command::augment_subcommands(Mode::augment_args(Args::command()))
        .subcommand_negates_reqs(true)
        .args_conflicts_with_subcommands(true)
}

impl Invocation {
    /// Reads what [`command`] has parsed.
    pub fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        if matches.subcommand().is_some() {
            return backup::Command::from_arg_matches(matches).map(Self::Backup);
        }
        let args = Args::from_arg_matches(matches)?;
        Ok(if Mode::from_arg_matches(matches)?.maintenance {
            Self::Maintenance(args)
        } else {
            Self::Serve(args)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Invocation, clap::Error> {
        Invocation::from_matches(&command().try_get_matches_from(line.split(' '))?)
    }

    #[test]
    fn flags_of_the_server_are_not_accepted_and_ignored_before_a_subcommand() {
        command().debug_assert();
        assert!(matches!(
            parse("x --store=memory"),
            Ok(Invocation::Serve(_))
        ));
        assert!(matches!(parse("x check-backup"), Ok(Invocation::Backup(_))));
        assert!(parse("x --etcd-prefix=/a backup --store=memory").is_err());
        assert!(parse("x").is_err());
        assert!(parse("x restore").is_err());
    }
}
