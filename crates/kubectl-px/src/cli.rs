//! The command lines of the two plugins, `kubectl px` and `kubectl create lease`, with the examples
//! for their help.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Arg, Args as _, Command, CommandFactory, Parser};

use crate::autoscaler::AutoscalerCommand;
use crate::completion;
use crate::connect::Connect;
use crate::cool::{Cool, Forgive};
use crate::cordon::{self, CordonFlags, DrainFlags, Operation};
use crate::dashboard::{self, Dashboard};
use crate::doctor::Doctor;
use crate::error::Error;
use crate::history::HistoryArgs;
use crate::lease::create::CreateLease;
use crate::lease::hold::Hold;
use crate::lease::list::List;
use crate::lease::release::Release;
use crate::lease::renew::Renew;
use crate::lease::report::Report;
use crate::lease::rotate::Rotate;
use crate::pool_create::CreatePool;
use crate::pool_list::ListPools;
use crate::replace::Replace;
use crate::resume::Resume;
use crate::session::{GLOBAL_FLAGS, KubeFlags};
use crate::terminal::{exit_code, print};
use crate::top::Top;
use crate::version::Version;
use crate::why::Why;

/// What follows the description and the examples, in the order of kubectl's own help texts.
const HELP_TEMPLATE_END: &str = "\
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
  kubectl px doctor eu-1
  kubectl px doctor --pool eu";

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

const REPLACE_EXAMPLES: &str = "\
Examples:
  # Give a whole pool new addresses, and wait until it has them
  kubectl px replace --pool eu --wait

  # Leave a zone that you have removed from the pool's placements
  kubectl px replace --pool eu --zone europe-west1-b

  # Leave a dearer machine type when the preferred one is in stock again
  kubectl px replace --pool eu --machine-type cpx12

  # Show which proxies would go if you left a cloud
  kubectl px replace --provider aws --dry-run

  # Replace one member
  kubectl px replace eu-4zkl4";

const COOL_EXAMPLES: &str = "\
Examples:
  # Lease the exit of a proxy to nobody for this site, for a day
  kubectl px cool eu-1 --site shop.example.com --for 24h";

const FORGIVE_EXAMPLES: &str = "\
Examples:
  # Allow leases for a site again after a wrong report of a ban
  kubectl px forgive eu-1 --site shop.example.com

  # End all cooldowns of a pool
  kubectl px forgive --pool eu";

const TOP_EXAMPLES: &str = "\
Examples:
  # Show how the crawls and the exits of a pool work
  kubectl px top --pool eu

  # Show the state of every crawl in the cluster, the worst first
  kubectl px top --by crawl -A

  # Show which sites ban
  kubectl px top --by site

  # Show where the money went in the last week
  kubectl px top --since 7d --by site,pool,namespace";

const HISTORY_EXAMPLES: &str = "\
Examples:
  # Show why the machines of a pool were replaced
  kubectl px history eu

  # Find the machine that had an address
  kubectl px history 203.0.113.7

  # Save the machines of a namespace with their costs
  kubectl px history -n fleet -o csv > machines.csv";

const WHY_EXAMPLES: &str = "\
Examples:
  # Find out why the crawl of a site is slow, or gets no proxy
  kubectl px why --pool eu --site shop.example.com

  # Explain the proxies of a shared pool that have a label, for the crawlers of one team
  kubectl px why -n shop-team --pool fleet/dc -l geo=de";

const RESUME_EXAMPLES: &str = "\
Examples:
  # Let a pool create instances again
  kubectl px resume --pool eu

  # The same for a proxy that belongs to no pool
  kubectl px resume --proxy eu-1";

const LIST_EXAMPLES: &str = "\
Examples:
  # Show the leases of your namespace
  kubectl px lease list

  # Show who uses the pool eu of the namespace fleet, in all namespaces
  kubectl px lease list -n fleet --pool eu

  # Show whom the drain of a proxy would hit
  kubectl px lease list -n fleet --proxy eu-1";

const POOL_LIST_EXAMPLES: &str = "\
Examples:
  # Show what the crawlers of your namespace may use
  kubectl px pool list

  # Then lease a proxy that has one of the labels
  kubectl create lease --pool fleet/dc -l geo=de";

const RELEASE_EXAMPLES: &str = "\
Examples:
  # Give a proxy back
  kubectl px lease release shop-0";

const VERSION_EXAMPLES: &str = "\
Examples:
  # Show what runs here and in the cluster
  kubectl px version";

const RENEW_EXAMPLES: &str = "\
Examples:
  # Use a proxy for longer
  kubectl px lease renew shop-0";

const REPORT_EXAMPLES: &str = "\
Examples:
  # The site has answered, even if it refused the request
  kubectl px lease report shop-0 --result OK --http-status 404

  # The site has banned the exit IP. Start a cooldown, and end the lease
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
    /// List the pools that you may use, or create one from your list of proxies.
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Find out what is wrong, and what to do.
    ///
    /// Checks the installation, or shows the state of one proxy or pool.
    #[command(after_help = DOCTOR_EXAMPLES)]
    Doctor(Box<Doctor>),
    /// Show pools, proxies, bans, leases and AutoScalers in your browser.
    ///
    /// Serves a live, read-only page on 127.0.0.1.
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
    /// Allows no new leases. Existing leases end within spec.drainTimeoutSeconds of the proxy. A drained proxy keeps
    /// its machine, and its pool starts no other. For that, use `kubectl px replace`.
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain(Box<DrainFlags>),
    /// Give members of pools new machines, and so new addresses.
    ///
    /// Each pool replaces them in a rolling update, as its spec.strategy says. The new members go where its
    /// spec.placements say. The request is stored in spec.replaceRequests, so it continues if you stop this command.
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace(Box<Replace>),
    /// Put the exits of proxies into cooldown for a site.
    ///
    /// Allows no new leases for the site. Existing leases stay, and exits that are created later
    /// are not covered. To keep all exits from a site, set spec.blocked in its ProxySite.
    #[command(after_help = COOL_EXAMPLES)]
    Cool(Box<Cool>),
    /// End the cooldowns of proxies, also those after bans.
    #[command(after_help = FORGIVE_EXAMPLES)]
    Forgive(Box<Forgive>),
    /// Show how each crawl is going, and pages, refusals, bytes and cost by exit, site or pool.
    ///
    /// Exits and sites are shown for the last hour. With --since, -A, or the keys pool, namespace and
    /// day, it shows daily sums with their cost, by default those of today.
    #[command(after_help = TOP_EXAMPLES)]
    Top(Box<Top>),
    /// Show the machines that run or have ended, why each was replaced, and what it has cost.
    ///
    /// A pool keeps its last 100 ended machines, and a Proxy without a pool its last ten.
    #[command(after_help = HISTORY_EXAMPLES)]
    History(Box<HistoryArgs>),
    /// Show how the crawl of a site is going, and which proxies can be leased.
    ///
    /// With --site, the first line says what limits the crawl, and what helps.
    #[command(after_help = WHY_EXAMPLES)]
    Why(Box<Why>),
    /// Let the operator continue after it has stopped creating or replacing instances.
    ///
    /// If many instances disappear or fail at once, or new ones pass no probe, the operator waits until you have removed
    /// the cause and run this command. Instances that still fail are then replaced, and lose their addresses. It also lets a pool replace banned members again after it has stopped.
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
    /// Show the version of the plugins, and the images of the servers.
    #[command(after_help = VERSION_EXAMPLES)]
    Version(Box<Version>),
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
    /// Show leases with their pool, site and exit.
    ///
    /// The owner of a pool also sees the leases that other namespaces have in it.
    /// These objects are proxyleases. `kubectl get leases` shows Kubernetes' own Leases instead.
    #[command(after_help = LIST_EXAMPLES)]
    List(Box<List>),
    /// End leases, and free their proxies.
    ///
    /// This does the same as `kubectl delete proxylease`.
    #[command(after_help = RELEASE_EXAMPLES)]
    Release(Box<Release>),
    /// Renew leases, so that their TTL starts again.
    #[command(after_help = RENEW_EXAMPLES)]
    Renew(Box<Renew>),
    /// Report the result of a request through a leased proxy.
    ///
    /// Reports keep a proxy healthy that works for you although its probes fail. An exit that is banned or
    /// rate limited goes into cooldown for the site.
    #[command(after_help = REPORT_EXAMPLES)]
    Report(Box<Report>),
    /// Give a lease another exit.
    ///
    /// The lease keeps its name. Its session, if it has one, keeps the new exit. To report a ban, use `report`.
    #[command(after_help = ROTATE_EXAMPLES)]
    Rotate(Box<Rotate>),
}

#[derive(Debug, clap::Subcommand)]
enum PoolCommand {
    Create(Box<CreatePool>),
    /// Show the pools from which you may lease in your namespace, with their free slots and labels.
    ///
    /// It needs no permission to read pools. A lease can select among the proxies of a pool by these labels.
    #[command(after_help = POOL_LIST_EXAMPLES)]
    List(Box<ListPools>),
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
            PxCommand::Lease(LeaseCommand::List(list)) => Box::pin(list.run()).await,
            PxCommand::Lease(LeaseCommand::Release(release)) => Box::pin(release.run()).await,
            PxCommand::Lease(LeaseCommand::Renew(renew)) => Box::pin(renew.run()).await,
            PxCommand::Lease(LeaseCommand::Report(report)) => Box::pin(report.run()).await,
            PxCommand::Lease(LeaseCommand::Rotate(rotate)) => Box::pin(rotate.run()).await,
            PxCommand::Pool(PoolCommand::Create(create)) => Box::pin(create.run()).await,
            PxCommand::Pool(PoolCommand::List(list)) => Box::pin(list.run()).await,
            PxCommand::Doctor(doctor) => Box::pin(doctor.run()).await,
            PxCommand::Dashboard(dashboard) => Box::pin(dashboard.run()).await,
            PxCommand::Cordon(flags) => Box::pin(cordon::run(Operation::Cordon, *flags)).await,
            PxCommand::Uncordon(flags) => Box::pin(cordon::run(Operation::Uncordon, *flags)).await,
            PxCommand::Drain(flags) => Box::pin(cordon::run_drain(*flags)).await,
            PxCommand::Replace(replace) => Box::pin(replace.run()).await,
            PxCommand::Cool(cool) => Box::pin(cool.run()).await,
            PxCommand::Forgive(forgive) => Box::pin(forgive.run()).await,
            PxCommand::Top(top) => Box::pin(top.run()).await,
            PxCommand::History(history) => Box::pin(history.run()).await,
            PxCommand::Why(why) => Box::pin(why.run()).await,
            PxCommand::Resume(resume) => Box::pin(resume.run()).await,
            PxCommand::Autoscaler(command) => Box::pin(command.run()).await,
            PxCommand::Version(version) => Box::pin(version.run()).await,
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
    std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned())
}

/// Returns the words to complete if a script of `kubectl px completion` has run the plugin, which
/// it does with `__complete` as the first argument.
fn words_to_complete() -> Option<Vec<String>> {
    let mut arguments = arguments();
    let first = arguments.next()?;
    if first != "__complete" {
        return None;
    }
    Some(arguments.collect())
}

fn print_completions(mut command: Command, words: &[String]) -> ExitCode {
    command.build();
    let names = |argument: &Arg| match runtime() {
        Ok(runtime) => runtime.block_on(completion::names::list(argument, words)),
        Err(_) => Vec::new(),
    };
    exit_code(print(&completion::complete(&command, words, names)))
}

/// Parses the command line. If it asks for help or is invalid, this prints the help or the error,
/// and returns the exit status: 0 or 1, as kubectl does.
fn parse<C: Parser>() -> Result<C, ExitCode> {
    let matches = with_kubectl_help(C::command()).try_get_matches();
    matches
        .and_then(|matches| C::from_arg_matches(&matches))
        .map_err(|error| {
            // A command without its subcommand shows its help and succeeds, as in kubectl.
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
    // As a part of the template, the examples are never wrapped. A wrapped command could not be pasted.
    let examples = command
        .get_after_help()
        .map(|text| format!("{text}\n\n"))
        .unwrap_or_default();
    let global = KubeFlags::augment_args(Command::default());
    command
        .help_template(format!("{{about}}\n\n{examples}{HELP_TEMPLATE_END}"))
        .mut_args(|flag| {
            if flag.get_help_heading() != Some(GLOBAL_FLAGS) {
                flag
            } else if global
                .get_arguments()
                .any(|global_flag| global_flag.get_id() == flag.get_id())
            {
                flag.hide_short_help(true).hide_long_help(true)
            } else {
                // clap also gives the heading to the flags that are declared after the global ones.
                flag.help_heading(None::<&str>)
            }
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
mod tests;
