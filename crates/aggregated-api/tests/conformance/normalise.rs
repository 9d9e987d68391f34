//! Removes from the answers of a conformance case what two correct servers may answer differently,
//! such as uids and times. After that, the answers of our server must equal those of the *oracle*,
//! the Go sample-apiserver.
//!
//! [`transcript`] applies the rules, and [`RULES`] describes them for the page `conformance.md`.
//! Nothing ties the two together, so a change of a rule needs a change of its text. [`differences`]
//! then compares two normalised answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value, json};

use crate::gadgets;

/// The name of each rule, with what it changes and why.
pub(crate) const RULES: [(&str, &str); 18] = [
    (
        "headers",
        "only those that clients act on are compared: content-type, retry-after, warning, cache-control, vary, location, content-encoding, x-content-type-options, and that there is an etag and an audit-id; Date and Content-Length say nothing, and the transfer coding is the HTTP library's",
    ),
    (
        "deprecation warning",
        "the sample calls its v1alpha1 deprecated in every answer; ours deprecates nothing",
    ),
    (
        "resourceVersion",
        "two stores count differently; an object's version becomes its rank among all object versions of the case, a list's, table's or bookmark's the number of object versions that are not newer, so order, equality and staleness are still compared",
    ),
    (
        "uid",
        "random; numbered by first appearance, so that equal stays equal",
    ),
    (
        "timestamps",
        "the clock; a time of the right form becomes <time>, any other text stays as it is",
    ),
    (
        "null creationTimestamp",
        "Go encodes a zero time as null, or not at all, depending on the type; clients read both alike",
    ),
    (
        "managedFields",
        "ours begin with the first apply (row 188), so they are compared only if they have an entry of an apply; they are sorted by manager, because upstream sorts them by the second of the change",
    ),
    (
        "generation",
        "the sample's strategies set none; ours sets it for every kind, as recommended for new APIs",
    ),
    (
        "empty spec and status",
        "Go always encodes these structs; leaving an empty one out is the same to every client",
    ),
    (
        "kind of list items",
        "typed Go lists leave kind and apiVersion of items out, CustomResourceDefinitions and ours give them; clients accept both",
    ),
    (
        "form of errors",
        "Go indents an error that it cannot negotiate and ends it without a newline; nobody reads errors by their spaces, and what row 28 asks is a case of its own",
    ),
    ("server addresses", "each server has its own"),
    (
        "continue",
        "opaque; only that there is one is compared, what it leads to is a step of its own",
    ),
    (
        "numbers of revisions in messages",
        "two stores count differently",
    ),
    (
        "storage version hash",
        "it is computed from the storage version: the sample stores flunders as v1alpha1, ours as v1beta1",
    ),
    (
        "group of the gadgets",
        "ours serves it beside the sample group, while the oracle's control plane has it as a definition; it is taken out of lists of groups",
    ),
    (
        "descriptions",
        "prose for people; that a description is there is still compared",
    ),
    (
        "column of the age",
        "the sample's columns are those of Go's default convertor, Name and Created At; ours are those of CustomResourceDefinitions, Name and Age with the age rendered; both are cut to the name, and a case of its own checks ours",
    ),
];

/// The headers whose values are compared.
const HEADERS: [&str; 8] = [
    "content-type",
    "retry-after",
    "warning",
    "cache-control",
    "vary",
    "location",
    "content-encoding",
    "x-content-type-options",
];

static TIME: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ$").ok());
/// Matches a revision in a message. The first group is the text before the number.
static REVISION_TEXTS: LazyLock<Option<Regex>> = LazyLock::new(|| {
    Regex::new(r"(resource version: |current: |in record \(|precondition \(|\()\d+").ok()
});

/// Applies every rule to the answers of one server, each of which comes with the number of its step.
pub(crate) fn transcript(answers: &[(usize, Value)]) -> Vec<(usize, Value)> {
    // A rank depends on the versions in all answers, so they are collected before any is rewritten.
    let mut ranks = Ranks::default();
    for (_, answer) in answers {
        ranks.collect(answer);
    }
    let mut uids = BTreeMap::new();
    answers
        .iter()
        .map(|(number, answer)| {
            let mut normalised = answer.clone();
            if let Some(headers) = normalised.get_mut("headers") {
                *headers = allowed_headers(headers);
            }
            remove_form_of_error(&mut normalised);
            rewrite(&mut normalised, &ranks, &mut uids);
            (*number, normalised)
        })
        .collect()
}

/// Removes from an error whether its body was indented (`pretty`), and whether it ended with a newline.
fn remove_form_of_error(answer: &mut Value) {
    let is_error = answer["status"]
        .as_u64()
        .is_some_and(|status| status >= 400);
    if is_error && let Some(members) = answer.as_object_mut() {
        members.remove("pretty");
        members.remove("newline");
    }
}

/// Keeps only the headers that are compared. Of `etag` and `audit-id`, it keeps only their
/// presence.
fn allowed_headers(headers: &Value) -> Value {
    let mut kept = Map::new();
    for name in HEADERS {
        let mut values = match headers.get(name) {
            Some(Value::Array(several)) => several.clone(),
            one => one.into_iter().cloned().collect(),
        };
        values.retain(|value| !value.as_str().is_some_and(is_deprecation));
        if !values.is_empty() {
            kept.insert(name.to_owned(), Value::Array(values));
        }
    }
    for name in ["etag", "audit-id"] {
        if headers.get(name).is_some() {
            kept.insert(name.to_owned(), json!("<present>"));
        }
    }
    Value::Object(kept)
}

/// Whether a header is the oracle's warning that its v1alpha1 is deprecated.
fn is_deprecation(warning: &str) -> bool {
    warning.contains("is deprecated in v1.3+")
}

/// The resource versions of all objects in the answers of a case. A version's position among them
/// is the same on both servers.
#[derive(Default)]
struct Ranks(BTreeSet<u64>);

impl Ranks {
    fn collect(&mut self, value: &Value) {
        match value {
            Value::Object(members) => {
                if let Some(metadata) = members.get("metadata")
                    && metadata.get("name").is_some()
                    && let Some(version) = version(metadata)
                {
                    self.0.insert(version);
                }
                members.values().for_each(|value| self.collect(value));
            },
            Value::Array(items) => items.iter().for_each(|value| self.collect(value)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {},
        }
    }

    /// The number of collected versions that are not newer than `version`.
    fn rank(&self, version: u64) -> usize {
        self.0.range(..=version).count()
    }
}

fn version(metadata: &Value) -> Option<u64> {
    metadata.get("resourceVersion")?.as_str()?.parse().ok()
}

/// Normalises a value and everything in it. `uids` has the number of each uid that has appeared so
/// far.
fn rewrite(value: &mut Value, ranks: &Ranks, uids: &mut BTreeMap<String, usize>) {
    match value {
        Value::Object(members) => {
            rewrite_object(members, ranks, uids);
            members
                .values_mut()
                .for_each(|value| rewrite(value, ranks, uids));
        },
        Value::Array(items) => items
            .iter_mut()
            .for_each(|value| rewrite(value, ranks, uids)),
        Value::String(text) => {
            if TIME.as_ref().is_some_and(|time| time.is_match(text)) {
                "<time>".clone_into(text);
            }
        },
        Value::Null | Value::Bool(_) | Value::Number(_) => {},
    }
}

/// Applies the rules that concern the members of one JSON object. [`rewrite`] then descends into them.
fn rewrite_object(
    members: &mut Map<String, Value>,
    ranks: &Ranks,
    uids: &mut BTreeMap<String, usize>,
) {
    if let Some(Value::Object(metadata)) = members.get_mut("metadata") {
        rewrite_metadata(metadata, ranks, uids);
    }
    for name in ["spec", "status"] {
        if members.get(name) == Some(&json!({})) {
            members.remove(name);
        }
    }
    if let Some(Value::String(uid)) = members.get_mut("uid") {
        *uid = numbered(uid, uids);
    }
    if let Some(Value::String(message)) = members.get_mut("message")
        && let Some(texts) = REVISION_TEXTS.as_ref()
    {
        *message = texts.replace_all(message, "${1}<revision>").into_owned();
    }
    remove_kind_of_items(members);
    if let Some(addresses) = members.get_mut("serverAddressByClientCIDRs") {
        *addresses = json!("<addresses>");
    }
    if let Some(Value::Array(groups)) = members.get_mut("groups") {
        groups.retain(|group| group["name"] != gadgets::GROUP);
    }
    if let Some(Value::String(hash)) = members.get_mut("storageVersionHash") {
        "<hash>".clone_into(hash);
    }
    if let Some(Value::String(description)) = members.get_mut("description") {
        "<text>".clone_into(description);
    }
    cut_table(members);
}

/// Removes `kind` and `apiVersion` from the items of a list, where they only repeat those of the
/// list.
fn remove_kind_of_items(members: &mut Map<String, Value>) {
    let Some(list_kind) = members.get("kind").and_then(Value::as_str) else {
        return;
    };
    let item_kind = list_kind
        .strip_suffix("List")
        .unwrap_or_default()
        .to_owned();
    // Both servers give the kind of these items, so it is compared.
    if item_kind == "PartialObjectMetadata" {
        return;
    }
    let Some(Value::Array(items)) = members.get_mut("items") else {
        return;
    };
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        if item.get("kind").and_then(Value::as_str) == Some(item_kind.as_str()) {
            item.remove("kind");
            item.remove("apiVersion");
        }
    }
}

/// Sorts the `managedFields` if they have an entry of an apply, and removes them otherwise.
fn sort_or_remove_managed_fields(metadata: &mut Map<String, Value>) {
    if let Some(Value::Array(entries)) = metadata.get_mut("managedFields")
        && entries.iter().any(|entry| entry["operation"] == "Apply")
    {
        entries.sort_by_key(|entry| {
            ["manager", "operation", "subresource"].map(|field| entry[field].to_string())
        });
        return;
    }
    metadata.remove("managedFields");
}

fn rewrite_metadata(
    metadata: &mut Map<String, Value>,
    ranks: &Ranks,
    uids: &mut BTreeMap<String, usize>,
) {
    // The metadata of a list, a table or a bookmark has no name.
    let named = metadata.contains_key("name");
    if let Some(Value::String(version)) = metadata.get_mut("resourceVersion")
        && let Ok(number) = version.parse()
    {
        let rank = ranks.rank(number);
        *version = if named {
            format!("<version {rank}>")
        } else {
            format!("<at or after version {rank}>")
        };
    }
    sort_or_remove_managed_fields(metadata);
    metadata.remove("generation");
    if metadata.get("creationTimestamp") == Some(&Value::Null) {
        metadata.remove("creationTimestamp");
    }
    if let Some(Value::String(uid)) = metadata.get_mut("uid") {
        *uid = numbered(uid, uids);
    }
    if let Some(Value::String(token)) = metadata.get_mut("continue")
        && !token.is_empty()
    {
        "<token>".clone_into(token);
    }
}

/// Replaces a uid with a number in the order of appearance. A uid that was already replaced stays
/// as it is, because the uid in `metadata` comes here twice: with its parent, and as a member of its own object.
fn numbered(uid: &str, uids: &mut BTreeMap<String, usize>) -> String {
    if uid.starts_with("<uid ") {
        return uid.to_owned();
    }
    let next = uids.len() + 1;
    let number = *uids.entry(uid.to_owned()).or_insert(next);
    format!("<uid {number}>")
}

/// Cuts a table to its first column, which has the name.
fn cut_table(members: &mut Map<String, Value>) {
    if members.get("kind") != Some(&json!("Table")) {
        return;
    }
    if let Some(Value::Array(columns)) = members.get_mut("columnDefinitions") {
        columns.truncate(1);
    }
    if let Some(Value::Array(rows)) = members.get_mut("rows") {
        for row in rows {
            if let Some(Value::Array(cells)) = row.get_mut("cells") {
                cells.truncate(1);
            }
        }
    }
}

/// Returns a line for each place where two normalised values differ. `path` is the place of the
/// values themselves.
pub(crate) fn differences(ours: &Value, oracle: &Value, path: &str) -> Vec<String> {
    match (ours, oracle) {
        (Value::Object(mine), Value::Object(theirs)) => {
            let names: BTreeSet<_> = mine.keys().chain(theirs.keys()).collect();
            names
                .into_iter()
                .flat_map(|name| {
                    let path = format!("{path}/{name}");
                    match (mine.get(name), theirs.get(name)) {
                        (Some(mine), Some(theirs)) => differences(mine, theirs, &path),
                        (mine, theirs) => vec![line(&path, mine, theirs)],
                    }
                })
                .collect()
        },
        (Value::Array(mine), Value::Array(theirs)) if mine.len() == theirs.len() => mine
            .iter()
            .zip(theirs)
            .enumerate()
            .flat_map(|(index, (mine, theirs))| {
                differences(mine, theirs, &format!("{path}/{index}"))
            })
            .collect(),
        _ if ours == oracle => Vec::new(),
        _ => vec![line(path, Some(ours), Some(oracle))],
    }
}

fn line(path: &str, ours: Option<&Value>, oracle: Option<&Value>) -> String {
    let text = |value: Option<&Value>| {
        value.map_or_else(|| "nothing".to_owned(), crate::pattern::shortened)
    };
    format!("{path}: ours {}, the oracle {}", text(ours), text(oracle))
}
