//! Shell completion of commands, flags, values and object names.
//!
//! kubectl runs `kubectl_complete-px` with the words on the command line; the last one may be
//! incomplete. The answer has one candidate per line, with a tab and a description, and a last line
//! that says whether the shell may add file names. The scripts of `kubectl px completion` use the
//! same protocol.

pub(crate) mod names;

use clap::builder::StyledStr;
use clap::{Arg, Command, ValueHint};

/// The last line of an answer if the shell may add file names. Both codes are those of Cobra, the
/// library with which kubectl completes.
const FILES: &str = ":0";
/// The last line of an answer if the shell may not add file names.
const NO_FILES: &str = ":4";

/// Returns the answer for the shell. `names` lists the objects that an argument can name.
pub(crate) fn complete(
    root: &Command,
    words: &[String],
    names: impl Fn(&Arg) -> Vec<String>,
) -> String {
    let (typed, before) = match words.split_last() {
        Some((typed, before)) => (typed.as_str(), before),
        None => ("", words),
    };
    // After -- follows another command, whose arguments may be files.
    if before.iter().any(|word| word == "--") {
        return format!("{FILES}\n");
    }
    let command = before.iter().fold(root, |command, word| {
        command.find_subcommand(word).unwrap_or(command)
    });
    // The values of an argument that begin with `typed`, each with `prefix` before it.
    let values = |argument: &Arg, prefix: &str, typed: &str| {
        let names = names(argument)
            .into_iter()
            .map(|name| (name, String::new()));
        possible_values(argument)
            .chain(names)
            .filter(|(value, _)| value.starts_with(typed))
            .map(|(value, about)| (format!("{prefix}{value}"), about))
            .collect::<Vec<_>>()
    };
    // The word is the value of a flag, as in `--pool eu`.
    let flag_before = before
        .last()
        .and_then(|word| find_flag(command, word))
        .filter(|flag| takes_value(flag));
    if let Some(flag) = flag_before {
        return render_flag_values(values(flag, "", typed), flag);
    }
    // The word is a flag with its value, as in `--pool=eu`.
    if let Some((name, typed)) = typed.split_once('=')
        && let Some(flag) = find_flag(command, name)
    {
        return render_flag_values(values(flag, &format!("{name}="), typed), flag);
    }
    // The word is a flag, a subcommand or a positional argument.
    let candidates = if typed.starts_with('-') {
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
        flags
            .filter_map(|flag| Some((format!("--{}", flag.get_long()?), summary(flag.get_help()))))
            .filter(|(name, _)| name.starts_with(typed))
            .collect()
    } else {
        let commands = command
            .get_subcommands()
            .filter(|sub| !sub.is_hide_set())
            .map(|sub| (sub.get_name().to_owned(), summary(sub.get_about())));
        let positional = command.get_positionals().next();
        let values = positional.map(|argument| values(argument, "", typed));
        commands
            .filter(|(name, _)| name.starts_with(typed))
            .chain(values.unwrap_or_default())
            .collect()
    };
    render_answer(candidates, NO_FILES)
}

/// A word that the shell may offer, and its description.
type Candidate = (String, String);

/// Finds the flag for a word like `--pool` or `-n`.
pub(crate) fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let mut flags = command.get_arguments();
    if let Some(long) = word.strip_prefix("--") {
        let is_alias = |flag: &Arg| flag.get_all_aliases().unwrap_or_default().contains(&long);
        return flags.find(|flag| flag.get_long() == Some(long) || is_alias(flag));
    }
    let short = word.strip_prefix('-')?.chars().next_back()?;
    flags.find(|flag| flag.get_short() == Some(short))
}

fn takes_value(flag: &Arg) -> bool {
    flag.get_action().takes_values()
}

fn possible_values(argument: &Arg) -> impl Iterator<Item = Candidate> {
    let possible = argument.get_possible_values().into_iter();
    possible.map(|value| (value.get_name().to_owned(), summary(value.get_help())))
}

/// Returns the answer for the value of a flag. The shell may add file names if the flag takes a
/// path.
fn render_flag_values(candidates: Vec<Candidate>, flag: &Arg) -> String {
    let hint = flag.get_value_hint();
    let files = if matches!(hint, ValueHint::FilePath | ValueHint::AnyPath) {
        FILES
    } else {
        NO_FILES
    };
    render_answer(candidates, files)
}

/// Writes one candidate per line, and then the `directive`, which is `FILES` or `NO_FILES`.
fn render_answer(candidates: Vec<Candidate>, directive: &str) -> String {
    let mut text = String::new();
    for (name, about) in candidates {
        text.push_str(&name);
        if !about.is_empty() {
            text.push('\t');
            text.push_str(&about);
        }
        text.push('\n');
    }
    text.push_str(directive);
    text.push('\n');
    text
}

/// The first line of a help text.
fn summary(text: Option<&StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    text.lines().next().unwrap_or_default().to_owned()
}
