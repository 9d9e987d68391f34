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
    // The word is the value of a flag, as in `--pool eu`.
    if let Some(previous) = before.last()
        && let Some(flag) = find_flag(command, previous)
        && takes_value(flag)
    {
        return render_flag_values(value_candidates(flag, typed, &names), flag);
    }
    // The word is a flag with its value, as in `--pool=eu`.
    if let Some((flag_name, typed_value)) = typed.split_once('=')
        && let Some(flag) = find_flag(command, flag_name)
    {
        let mut candidates = value_candidates(flag, typed_value, &names);
        for candidate in &mut candidates {
            candidate.word = format!("{flag_name}={}", candidate.word);
        }
        return render_flag_values(candidates, flag);
    }
    if typed.starts_with('-') {
        return render_answer(flag_candidates(command, typed), NO_FILES);
    }
    // The word is a subcommand or a positional argument.
    let mut candidates = subcommand_candidates(command, typed);
    if let Some(argument) = command.get_positionals().next() {
        candidates.extend(value_candidates(argument, typed, &names));
    }
    render_answer(candidates, NO_FILES)
}

/// A word that the shell may offer.
struct Candidate {
    word: String,
    /// It is empty if the word has no help.
    description: String,
}

impl Candidate {
    /// Describes the word with the first line of its help.
    fn new(word: String, help: Option<&StyledStr>) -> Self {
        let text = help.map(ToString::to_string).unwrap_or_default();
        let description = text.lines().next().unwrap_or_default().to_owned();
        Self { word, description }
    }
}

/// The long flags of a command that begin with `typed`.
fn flag_candidates(command: &Command, typed: &str) -> Vec<Candidate> {
    command
        .get_arguments()
        .filter(|flag| !flag.is_hide_set())
        .filter_map(|flag| {
            let word = format!("--{}", flag.get_long()?);
            Some(Candidate::new(word, flag.get_help()))
        })
        .filter(|candidate| candidate.word.starts_with(typed))
        .collect()
}

/// The subcommands that begin with `typed`.
fn subcommand_candidates(command: &Command, typed: &str) -> Vec<Candidate> {
    command
        .get_subcommands()
        .filter(|sub| !sub.is_hide_set())
        .map(|sub| Candidate::new(sub.get_name().to_owned(), sub.get_about()))
        .filter(|candidate| candidate.word.starts_with(typed))
        .collect()
}

/// The values of an argument that begin with `typed`: first its fixed choices, and then the `names`
/// of objects.
fn value_candidates(
    argument: &Arg,
    typed: &str,
    names: &impl Fn(&Arg) -> Vec<String>,
) -> Vec<Candidate> {
    let choices = argument
        .get_possible_values()
        .into_iter()
        .map(|value| Candidate::new(value.get_name().to_owned(), value.get_help()));
    let objects = names(argument)
        .into_iter()
        .map(|name| Candidate::new(name, None));
    choices
        .chain(objects)
        .filter(|candidate| candidate.word.starts_with(typed))
        .collect()
}

/// Finds the flag for a word like `--pool` or `-n`.
pub(crate) fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let mut flags = command.get_arguments();
    if let Some(long) = word.strip_prefix("--") {
        return flags.find(|flag| flag.get_long() == Some(long));
    }
    let short = word.strip_prefix('-')?.chars().next_back()?;
    flags.find(|flag| flag.get_short() == Some(short))
}

fn takes_value(flag: &Arg) -> bool {
    flag.get_action().takes_values()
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
    for Candidate { word, description } in candidates {
        text.push_str(&word);
        if !description.is_empty() {
            text.push('\t');
            text.push_str(&description);
        }
        text.push('\n');
    }
    text.push_str(directive);
    text.push('\n');
    text
}
