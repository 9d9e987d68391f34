//! Decides whether our server and kube-apiserver have responded alike to a write, and recognises the differences that are
//! known and intended. *Ours* is always the response of our server, and *theirs* that of kube-apiserver.

use serde_json::{Value, json};

use super::super::sequences::{Action, Write};
use super::{Response, Stored, takes_effect};

/// Shows both responses to a write if they differ. `before` is what the servers had stored before it.
pub(super) fn describe_difference(
    write: &Write,
    before: &Stored,
    ours: &Response,
    theirs: &Response,
) -> Option<String> {
    let mut our_result = comparable(ours);
    let mut their_result = comparable(theirs);
    if takes_effect(write, ours) {
        // If kube-apiserver stores nothing, we must not store anything either. The reverse need not hold, because only
        // kube-apiserver stores a mere change in the order of managers.
        let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
        let we_store_nothing = version(&ours.body) == version(&before.ours);
        let they_store_nothing = version(&theirs.body) == version(&before.theirs);
        // So these two values differ only if we have stored something and kube-apiserver has not.
        our_result["stores nothing"] = (we_store_nothing && they_store_nothing).into();
        their_result["stores nothing"] = they_store_nothing.into();
    }
    if our_result == their_result {
        return None;
    }
    let messages = [&ours.body["message"], &theirs.body["message"]];
    Some(format!(
        "ours:   {our_result}\ntheirs: {their_result}\nmessages: {messages:?}"
    ))
}

/// Whether kube-apiserver has refused an apply because of a null that it has left itself.
///
/// When an apply removes the last part of an object or list that somebody still owns, kube-apiserver leaves null, and
/// refuses that for a custom resource. We accept the apply, as it does for built-in kinds.
pub(super) fn has_refused_its_own_null(Response { code, body }: &Response) -> bool {
    let message = body["message"].as_str().unwrap_or_default();
    *code == 422 && message.contains(r#"Invalid value: "null""#)
}

/// Whether the responses to a write differ in one of the ways that this crate's README lists. `old` is what
/// kube-apiserver had stored before.
pub(super) fn is_documented_deviation(
    write: &Write,
    old: &Value,
    ours: &Response,
    theirs: &Response,
) -> bool {
    if !matches!(write.action, Action::Apply { .. }) {
        return false;
    }
    // The apply has a conflict, and its result also cannot be converted. Each server names the fault that it finds first.
    let our_message = ours.body["message"].as_str().unwrap_or_default();
    if our_message.starts_with("failed to prune fields") && theirs.code == 409 {
        return true;
    }
    let Some(managers) = old["metadata"]["managedFields"].as_array() else {
        // We give the fields of a client-side apply to its manager.
        let annotations = &old["metadata"]["annotations"];
        return annotations["kubectl.kubernetes.io/last-applied-configuration"].is_string();
    };
    // kube-apiserver prunes a field that is owned in one version, if its parent is owned only in another.
    let has_several_versions = managers
        .iter()
        .any(|entry| entry["apiVersion"] != managers[0]["apiVersion"]);
    has_several_versions && only_lacks_fields(&theirs.body, &ours.body)
}

/// Whether the spec and status of `pruned` differ from those of `full`, but only in fields that `pruned` lacks.
fn only_lacks_fields(pruned: &Value, full: &Value) -> bool {
    let spec_and_status = |object: &Value| json!([object["spec"], object["status"]]);
    let changes = json_patch::diff(&spec_and_status(full), &spec_and_status(pruned));
    let is_removal = |operation| matches!(operation, &json_patch::PatchOperation::Remove(_));
    !changes.is_empty() && changes.iter().all(is_removal)
}

/// Sorts a JSON array, and the members of all objects in it.
fn sort(list: &mut Value) {
    list.sort_all_objects();
    if let Some(items) = list.as_array_mut() {
        items.sort_by_key(Value::to_string);
    }
}

/// A response without what differs between two servers: identifiers, times, and the orders that depend on them.
fn comparable(Response { code, body }: &Response) -> Value {
    let mut body = body.clone();
    if body["kind"] == "Status" {
        let mut causes = body["details"]["causes"].take();
        if causes[0]["reason"] != "FieldManagerConflict" {
            return json!({"code": code, "reason": body["reason"]});
        }
        sort(&mut causes);
        return json!({"code": code, "reason": body["reason"], "message": body["message"], "causes": causes});
    }
    let metadata = &mut body["metadata"];
    // The response to the write that removes the last finalizer was never stored, so kube-apiserver has not cleaned it.
    if metadata["deletionTimestamp"].is_string() {
        let empty = [Value::Null, json!({}), json!([])];
        let fields = metadata.as_object_mut().unwrap();
        fields.retain(|_, value| !empty.contains(value));
    }
    for name in [
        "uid",
        "resourceVersion",
        "creationTimestamp",
        "deletionTimestamp",
    ] {
        metadata[name] = metadata[name].is_string().into();
    }
    for entry in metadata["managedFields"]
        .as_array_mut()
        .into_iter()
        .flatten()
    {
        entry["time"] = Value::Null;
    }
    sort(&mut metadata["managedFields"]);
    json!({"code": code, "object": body})
}
