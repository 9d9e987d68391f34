//! The command lines of the two plugins.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory, Parser};

use crate::autoscaler::AutoscalerCommand;
use crate::completion;
use crate::connect::Connect;
use crate::cool::{Cool, Forgive};
use crate::cordon::{self, CordonFlags, DrainFlags, Operation};
use crate::dashboard::{self, Dashboard};
use crate::doctor::Doctor;
use crate::error::Error;
use crate::lease::create::CreateLease;
use crate::lease::hold::Hold;
use crate::lease::renew::Renew;
use crate::lease::report::Report;
use crate::lease::rotate::Rotate;
use crate::resume::Resume;
use crate::session::GLOBAL_FLAGS;
use crate::terminal::{exit_code, print};
use crate::top::Top;
use crate::why::Why;

/// The order of kubectl's own help texts.
const HELP_TEMPLATE: &str = "\
{about}{after-help}

{usage-heading} {usage}

{all-args}

Use \"kubectl options\" for a list of global flags, such as --context. They work here, too.";

const PX_EXAMPLES: &str = "\
Examples:
  # Find out what is wrong, and what to do
  kubectl px doctor

  # Use a pool through one proxy URL
  kubectl px connect --pool eu

  # Run a command with a leased proxy
  kubectl px lease hold --pool eu -- curl https://shop.example.com/

  # Move crawlers away from a proxy before you work on it
  kubectl px drain eu-1 --wait";

const DOCTOR_EXAMPLES: &str = "\
Examples:
  # Check the installation. The exit status is 1 if something does not work
  kubectl px doctor

  # Show the state of a proxy or pool, and what happens next
  kubectl px doctor eu-1";

const CORDON_EXAMPLES: &str = "\
Examples:
  # Cordon a proxy
  kubectl px cordon eu-1

  # Cordon all proxies of a pool in a zone
  kubectl px cordon --pool eu --zone europe-west1-b";

const UNCORDON_EXAMPLES: &str = "\
Examples:
  # Allow leases on a proxy again
  kubectl px uncordon eu-1";

const DRAIN_EXAMPLES: &str = "\
Examples:
  # Drain a proxy and wait until no lease is left
  kubectl px drain eu-1 --wait

  # Drain all proxies in a zone, and wait for ten minutes at most
  kubectl px drain --zone europe-west1-b --wait --timeout 10m";

const COOL_EXAMPLES: &str = "\
Examples:
  # Use the exit of a proxy no more for a site today
  kubectl px cool eu-1 --target shop.example.com --for 24h";

const FORGIVE_EXAMPLES: &str = "\
Examples:
  # Allow leases for a site again after a wrong report of a ban
  kubectl px forgive eu-1 --target shop.example.com

  # End all cooldowns of a pool
  kubectl px forgive --pool eu";

const TOP_EXAMPLES: &str = "\
Examples:
  # Show how the exits of a pool work
  kubectl px top --pool eu

  # Show which sites ban
  kubectl px top --by site";

const WHY_EXAMPLES: &str = "\
Examples:
  # Find out why there is no proxy for a site
  kubectl px why eu --target shop.example.com";

const RESUME_EXAMPLES: &str = "\
Examples:
  # Let a pool create instances again
  kubectl px resume eu

  # The same for a proxy that belongs to no pool
  kubectl px resume --proxy eu-1";

const RENEW_EXAMPLES: &str = "\
Examples:
  # Use a proxy for longer
  kubectl px lease renew shop-0";

const REPORT_EXAMPLES: &str = "\
Examples:
  # The site has answered, even if it refused the request
  kubectl px lease report shop-0 --result OK --http-status 404

  # The site has banned the exit IP. It rests for this site, and the lease ends
  kubectl px lease report shop-0 --result Banned --http-status 403 --then Release";

const ROTATE_EXAMPLES: &str = "\
Examples:
  # Continue through another exit, and print its URL
  kubectl px lease rotate shop-0 -o url";

const COMPLETION_EXAMPLES: &str = "\
Examples:
  # Complete in this shell
  source <(kubectl px completion bash)";

/// Manage crawling proxies, and use them.
#[derive(Debug, Parser)]
#[command(name = "kubectl-px", bin_name = "kubectl px", version, after_help = PX_EXAMPLES)]
struct Px {
    #[command(subcommand)]
    command: PxCommand,
}

#[derive(Debug, clap::Subcommand)]
enum PxCommand {
    Connect(Box<Connect>),
    /// Use a proxy, and report how it works.
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Find out what is wrong, and what to do.
    ///
    /// Checks the installation, or shows the state of one proxy or pool.
    #[command(after_help = DOCTOR_EXAMPLES)]
    Doctor(Box<Doctor>),
    /// Show pools, proxies, bans, leases and AutoScalers in your browser.
    ///
    /// Serves a live, read-only page on 127.0.0.1. Without --namespace it shows all namespaces that you may read.
    #[command(after_help = dashboard::EXAMPLES)]
    Dashboard(Box<Dashboard>),
    /// Allow no new leases on proxies.
    ///
    /// Existing leases stay.
    #[command(after_help = CORDON_EXAMPLES)]
    Cordon(Box<CordonFlags>),
    /// Allow leases on cordoned or drained proxies again.
    #[command(after_help = UNCORDON_EXAMPLES)]
    Uncordon(Box<CordonFlags>),
    /// Move crawlers away from proxies.
    ///
    /// Allows no new leases. Existing leases end within spec.drainTimeoutSeconds of the proxy.
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain(Box<DrainFlags>),
    /// Let the exits of proxies rest for a site.
    ///
    /// Allows no new leases for the site. Existing leases stay, and exits that are created later
    /// are not covered. To keep all exits from a site, set spec.blocked in its ProxySite.
    #[command(after_help = COOL_EXAMPLES)]
    Cool(Box<Cool>),
    /// End the cooldowns of proxies, also those after bans.
    #[command(after_help = FORGIVE_EXAMPLES)]
    Forgive(Box<Forgive>),
    /// Show successes, bans and bytes by exit and site.
    ///
    /// Lease holders have reported them in the last hour.
    #[command(after_help = TOP_EXAMPLES)]
    Top(Box<Top>),
    /// Show which proxies of a pool can be leased for a site, and why not the others.
    ///
    /// With --target, it also says what limits the rate of the crawl, and whether more exits would
    /// help.
    #[command(after_help = WHY_EXAMPLES)]
    Why(Box<Why>),
    /// Create instances again after many were deleted.
    ///
    /// If many instances disappear at once, the operator creates no new ones until you have found out
    /// why and run this command.
    #[command(after_help = RESUME_EXAMPLES)]
    Resume(Box<Resume>),
    /// Explain and change AutoScalers.
    #[command(subcommand, visible_alias = "as")]
    Autoscaler(AutoscalerCommand),
    /// Print a shell completion script for both plugins.
    ///
    /// With kubectl_complete-px on your PATH, kubectl's own completion also completes `kubectl px`. It
    /// cannot complete plugins of built-in commands, such as `kubectl create lease`. This script completes
    /// the plugins if you run them as kubectl-px and kubectl-create-lease.
    #[command(after_help = COMPLETION_EXAMPLES)]
    Completion {
        /// Shell that runs the script.
        shell: Shell,
    },
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Shell {
    Bash,
    Fish,
    Zsh,
}

#[derive(Debug, clap::Subcommand)]
enum LeaseCommand {
    Hold(Box<Hold>),
    /// Let the time of leases begin again.
    #[command(after_help = RENEW_EXAMPLES)]
    Renew(Box<Renew>),
    /// Report the result of a request through a leased proxy.
    ///
    /// Reports keep a proxy healthy that works for you although its probes fail. An exit that is banned or
    /// rate limited rests for the site.
    #[command(after_help = REPORT_EXAMPLES)]
    Report(Box<Report>),
    /// Give a lease another exit.
    ///
    /// The lease keeps its name. Its session, if it has one, keeps the new exit. To report a ban, use `report`.
    #[command(after_help = ROTATE_EXAMPLES)]
    Rotate(Box<Rotate>),
}

/// Runs `kubectl create lease`.
pub fn run_create_lease() -> ExitCode {
    if let Some(words) = words_to_complete() {
        return print_completions(CreateLease::command(), &words);
    }
    with_runtime(async || match parse::<CreateLease>() {
        Ok(command) => Box::pin(command.run()).await,
        Err(code) => code,
    })
}

/// Runs `kubectl px`.
pub fn run_px() -> ExitCode {
    if let Some(words) = words_to_complete() {
        return print_completions(Px::command(), &words);
    }
    with_runtime(async || match parse::<Px>() {
        Ok(Px { command }) => match command {
            PxCommand::Connect(connect) => Box::pin(connect.run()).await,
            PxCommand::Lease(LeaseCommand::Hold(hold)) => Box::pin(hold.run()).await,
            PxCommand::Lease(LeaseCommand::Renew(renew)) => Box::pin(renew.run()).await,
            PxCommand::Lease(LeaseCommand::Report(report)) => Box::pin(report.run()).await,
            PxCommand::Lease(LeaseCommand::Rotate(rotate)) => Box::pin(rotate.run()).await,
            PxCommand::Doctor(doctor) => Box::pin(doctor.run()).await,
            PxCommand::Dashboard(dashboard) => Box::pin(dashboard.run()).await,
            PxCommand::Cordon(flags) => Box::pin(cordon::run(Operation::Cordon, *flags)).await,
            PxCommand::Uncordon(flags) => Box::pin(cordon::run(Operation::Uncordon, *flags)).await,
            PxCommand::Drain(flags) => Box::pin(cordon::run_drain(*flags)).await,
            PxCommand::Cool(cool) => Box::pin(cool.run()).await,
            PxCommand::Forgive(forgive) => Box::pin(forgive.run()).await,
            PxCommand::Top(top) => Box::pin(top.run()).await,
            PxCommand::Why(why) => Box::pin(why.run()).await,
            PxCommand::Resume(resume) => Box::pin(resume.run()).await,
            PxCommand::Autoscaler(command) => Box::pin(command.run()).await,
            PxCommand::Completion { shell } => exit_code(print(match shell {
                Shell::Bash => include_str!("completion/bash.sh"),
                Shell::Fish => include_str!("completion/fish.fish"),
                Shell::Zsh => include_str!("completion/zsh.zsh"),
            })),
        },
        Err(code) => code,
    })
}

/// Completes the arguments of `kubectl px`. kubectl runs this.
pub fn run_px_completion() -> ExitCode {
    let words: Vec<_> = arguments().collect();
    print_completions(Px::command(), &words)
}

fn arguments() -> impl Iterator<Item = String> {
    let arguments = std::env::args_os().skip(1);
    arguments.map(|word| word.to_string_lossy().into_owned())
}

/// The scripts of `kubectl px completion` run a plugin with `__complete` and the words to complete.
fn words_to_complete() -> Option<Vec<String>> {
    let mut arguments = arguments();
    (arguments.next()? == "__complete").then(|| arguments.collect())
}

fn print_completions(mut command: Command, words: &[String]) -> ExitCode {
    command.build();
    let names = |argument: &Arg| match runtime() {
        Ok(runtime) => runtime.block_on(completion::names::list(argument, words)),
        Err(_) => Vec::new(),
    };
    exit_code(print(&completion::complete(&command, words, names)))
}

/// Returns the exit status if the arguments ask for help or are invalid: 0 or 1, as kubectl does.
fn parse<C: Parser>() -> Result<C, ExitCode> {
    let matches = with_kubectl_help(C::command()).try_get_matches();
    matches
        .and_then(|matches| C::from_arg_matches(&matches))
        .map_err(|error| {
            if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
                return exit_code(print(&error.render().ansi().to_string()));
            }
            match error.print() {
                Ok(()) if !error.use_stderr() => ExitCode::SUCCESS,
                Ok(()) | Err(_) => ExitCode::FAILURE,
            }
        })
}

/// Shows help texts as kubectl does: examples first, and no global flags.
fn with_kubectl_help(command: Command) -> Command {
    command
        .help_template(HELP_TEMPLATE)
        .mut_args(|flag| {
            let is_global = flag.get_help_heading() == Some(GLOBAL_FLAGS);
            flag.hide_short_help(is_global).hide_long_help(is_global)
        })
        .mut_subcommands(with_kubectl_help)
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    runtime_kit::tls::install_default_provider();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

fn with_runtime(main: impl AsyncFnOnce() -> ExitCode) -> ExitCode {
    match runtime() {
        Ok(runtime) => runtime.block_on(main()),
        Err(source) => exit_code(Err(Error::System {
            action: "cannot start",
            source,
        })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_lines_are_valid() {
        with_kubectl_help(Px::command()).debug_assert();
        with_kubectl_help(CreateLease::command()).debug_assert();
    }

    #[test]
    fn help_shows_examples_first_and_no_global_flags() {
        let mut command = with_kubectl_help(Px::command());
        let drain = command.find_subcommand_mut("drain").expect("a command");
        let help = drain.render_long_help().to_string();
        let position = |text: &str| {
            help.find(text)
                .unwrap_or_else(|| panic!("{text} in {help}"))
        };
        assert!(position("Examples:") < position("Usage:"));
        assert!(position("--namespace") < position("kubectl options"));
        assert!(!help.contains("--kubeconfig"), "{help}");
    }

    #[test]
    fn hold_needs_a_command_after_the_dashes() {
        let parse = |args: &[&str]| Px::try_parse_from([&["x", "lease", "hold"], args].concat());
        assert!(parse(&["--pool", "eu"]).is_err());
        assert!(parse(&["shop-0", "--pool", "eu", "--", "curl", "--pool", "x"]).is_ok());
    }

    #[test]
    fn a_report_needs_a_result() {
        let parse = |args: &[&str]| Px::try_parse_from([&["x", "lease", "report"], args].concat());
        assert!(parse(&["shop-0", "--result", "OK", "--http-status", "403"]).is_ok());
        assert!(parse(&["shop-0", "--result", "Error"]).is_ok());
        assert!(parse(&["shop-0"]).is_err());
        assert!(parse(&["shop-0", "--result", "banned", "--then", "release"]).is_ok());
        assert!(parse(&["shop-0", "--result", "Blocked"]).is_err());
        assert!(parse(&["shop-0", "--result", "OK", "--http-status", "600"]).is_err());
    }

    #[test]
    fn proxies_are_named_or_selected_and_not_both() {
        let parse = |args: &[&str]| Px::try_parse_from([&["x"], args].concat());
        assert!(parse(&["drain", "a", "b", "--wait", "--timeout", "5m"]).is_ok());
        assert!(parse(&["cordon", "-l", "geo=eu", "--pool", "eu", "--zone", "z"]).is_ok());
        assert!(parse(&["cordon", "a", "--pool", "eu"]).is_err());
        assert!(parse(&["uncordon", "--all", "-o", "json"]).is_ok());
        assert!(
            parse(&["cordon", "a", "--wait"]).is_err(),
            "there is nothing to wait for"
        );
        let cool = ["cool", "a", "--target", "shop.example.com", "--for", "2h"];
        assert!(parse(&cool).is_ok());
        assert!(parse(&["cool", "a"]).is_err(), "without a duration");
        assert!(parse(&["forgive", "--pool", "eu"]).is_ok());
        assert!(parse(&["resume"]).is_err());
        assert!(parse(&["resume", "eu"]).is_ok());
        assert!(parse(&["resume", "--proxy", "eu-1"]).is_ok());
        assert!(parse(&["doctor"]).is_ok());
        assert!(parse(&["top", "--pool", "eu", "--by", "site"]).is_ok());
        assert!(parse(&["why", "eu", "--target", "shop.example.com"]).is_ok());
        assert!(parse(&["why"]).is_err(), "without a pool");
        assert!(parse(&["lease", "renew", "a", "b"]).is_ok());
        assert!(parse(&["lease", "renew"]).is_err());
    }

    #[test]
    fn a_boost_has_replicas_and_a_duration_or_ends() {
        let parse = |args: &[&str]| {
            Px::try_parse_from([&["x", "as", "boost", "shop"], args].concat()).is_ok()
        };
        assert!(parse(&["--min", "20", "--for", "2h"]));
        assert!(parse(&["--end"]));
        for invalid in [
            &["--min", "20"][..],
            &["--for", "2h"],
            &[],
            &["--end", "--min", "2"],
        ] {
            assert!(!parse(invalid), "{invalid:?}");
        }
    }

    #[test]
    fn commands_flags_values_and_names_are_completed() {
        // Stands for the names of objects.
        let placeholder = |argument: &Arg| {
            let placeholder = argument.get_value_names().unwrap_or_default().first();
            placeholder.map(ToString::to_string).into_iter().collect()
        };
        let px = |words: &[&str]| {
            let mut command = Px::command();
            command.build();
            let words: Vec<_> = words.iter().map(ToString::to_string).collect();
            completion::complete(&command, &words, placeholder)
        };
        let create = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(ToString::to_string).collect();
            completion::complete(&CreateLease::command(), &words, placeholder)
        };
        assert_eq!(
            px(&["le"]),
            "lease\tUse a proxy, and report how it works\n:4\n"
        );
        let commands = px(&["lease", "h"]);
        assert!(commands.starts_with("hold\tRun a command with a leased proxy\n"));
        assert!(px(&["lease", "hold", "--po"]).contains("--pool\tPool to lease from"));
        assert!(px(&["completion", ""]).contains("bash\n"));
        assert!(px(&["dr"]).starts_with("drain\tMove crawlers away from proxies"));
        assert!(
            px(&["drain", "--z"]).contains("--zone\tSelect proxies whose instance is in this zone")
        );
        assert_eq!(px(&["doctor", "-o", "j"]), "json\tJSON for programs\n:4\n");
        assert_eq!(px(&["lease", "hold", "--pool", "eu", "--", ""]), ":0\n");
        assert_eq!(create(&["--scheme", "so"]), "socks5\n:4\n");
        assert_eq!(create(&["--scheme=so"]), "--scheme=socks5\n:4\n");
        assert_eq!(create(&["--kubeconfig", "x"]), ":0\n");
        assert_eq!(create(&["--pool", ""]), "POOL\n:4\n");
        assert_eq!(px(&["drain", ""]), "PROXY\n:4\n");
        assert_eq!(px(&["drain", "eu-1", "P"]), "PROXY\n:4\n");
        assert_eq!(px(&["drain", "x"]), ":4\n");
        assert_eq!(px(&["cordon", "--pool=P"]), "--pool=POOL\n:4\n");
        assert_eq!(px(&["doctor", ""]), "PROXY|POOL\n:4\n");
        assert_eq!(px(&["lease", "report", ""]), "LEASE\n:4\n");
        assert_eq!(px(&["lease", "renew", ""]), "LEASE\n:4\n");
        assert_eq!(px(&["why", ""]), "POOL\n:4\n");
        assert_eq!(px(&["as", "why", ""]), "AUTOSCALER\n:4\n");
        assert_eq!(px(&["top", "--by", "si"]), "site\tEach site\n:4\n");
    }

    #[test]
    fn a_negative_duration_is_refused_with_the_range() {
        for (flag, range) in [("--ttl", "10 to 86400"), ("--wait", "0 to 3600")] {
            for value in ["-5", "-5m"] {
                let parsed = CreateLease::try_parse_from(["x", "--pool", "eu", flag, value]);
                let message = parsed.expect_err(flag).to_string();
                assert!(message.contains(range), "{message}");
            }
        }
    }
}
