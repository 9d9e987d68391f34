//! Finds the field that a user probably meant by one that the schema does not have.

use super::structural::Schema;

/// Words that users may try, each with the path of the field that they mean.
pub(crate) type Synonyms = &'static [(&'static str, &'static str)];

/// The shortest name that counts as the beginning of another one.
const MIN_PREFIX_BYTES: usize = 3;
/// The shortest name in which a typing error is recognised.
const MIN_TYPO_BYTES: usize = 5;
/// The most letters that one typing error changes. Two letters may be swapped.
const MAX_TYPO_BYTES: usize = 2;

/// How an unknown name resembles that of a field. The best comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    Same,
    Synonym,
    Abbreviation,
    Typo,
    Extension,
}

/// Names the field that is most like the one at the path `unknown`, or else all fields beside it.
pub(crate) fn hint(schema: &Schema, synonyms: Synonyms, unknown: &str) -> Option<String> {
    let (parent, name) = split(unknown);
    let declared_parent = without_indexes(parent);
    let name = normalized(name);
    let fields = schema.field_paths();
    let mut siblings = Vec::new();
    let mut candidates = Vec::new();
    for field in &fields {
        let (field_parent, field_name) = split(field);
        let is_sibling = field_parent == declared_parent;
        if is_sibling {
            siblings.push(field_name);
        } else if field.starts_with("status") || field.contains('[') {
            // Nobody misplaces a field of the status or of an item so far that this would help.
            continue;
        }
        let is_synonym = synonyms
            .iter()
            .any(|(word, meant)| meant == field && normalized(word) == name);
        let likeness = if is_synonym {
            Some(Likeness::Synonym)
        } else {
            likeness(&name, &normalized(field_name))
        };
        // A sibling is named with the indexes that the unknown field has.
        let path = if is_sibling && !parent.is_empty() {
            format!("{parent}.{field_name}")
        } else {
            field.clone()
        };
        let depth = field.matches('.').count();
        candidates.extend(likeness.map(|likeness| (likeness, !is_sibling, depth, path)));
    }
    match candidates.into_iter().min() {
        Some((.., path)) if path == unknown => Some("write it as nested objects".to_owned()),
        Some((.., path)) => Some(format!("did you mean {path:?}?")),
        None if siblings.is_empty() => None,
        None => Some(format!("the fields there are {}", siblings.join(", "))),
    }
}

/// Splits a path into that of the parent, and the name of the field.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('.').unwrap_or(("", path))
}

/// Turns `rules[3].hosts[0]` into `rules[].hosts[]`.
fn without_indexes(path: &str) -> String {
    let parts: Vec<_> = path
        .split('[')
        .map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()))
        .collect();
    parts.join("[")
}

/// The letters and digits of a name, in lower case.
fn normalized(name: &str) -> Vec<u8> {
    name.bytes()
        .filter(u8::is_ascii_alphanumeric)
        .map(|byte| byte.to_ascii_lowercase())
        .collect()
}

fn likeness(given: &[u8], field: &[u8]) -> Option<Likeness> {
    let shorter = given.len().min(field.len());
    if given == field {
        Some(Likeness::Same)
    } else if shorter >= MIN_PREFIX_BYTES && field.starts_with(given) {
        Some(Likeness::Abbreviation)
    } else if shorter >= MIN_TYPO_BYTES && differ_in_one_place(given, field) {
        Some(Likeness::Typo)
    } else if shorter >= MIN_PREFIX_BYTES && given.starts_with(field) {
        Some(Likeness::Extension)
    } else {
        None
    }
}

/// Whether two names are equal except for [`MAX_TYPO_BYTES`] adjacent letters.
fn differ_in_one_place(a: &[u8], b: &[u8]) -> bool {
    let equal_start = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let rest_of_a = a[equal_start..].iter().rev();
    let rest_of_b = b[equal_start..].iter().rev();
    let equal_end = rest_of_a.zip(rest_of_b).take_while(|(a, b)| a == b).count();
    a.len().max(b.len()) - equal_start - equal_end <= MAX_TYPO_BYTES
}
