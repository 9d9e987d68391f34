//! Reads and writes EC2's wire format for the fake: a request is a form with numbered lists, and a
//! response is XML. Both are handled as JSON values here, and are checked against the *model*, an
//! extract of AWS's description of the API that `hack/generate/extract-ec2-model.py` generates.

use std::fmt::Write as _;

use serde_json::{Value, json};

/// Turns `Filter.1.Name=a` into `{"Filter": [{"Name": "a"}]}`. All values stay strings.
pub(super) fn parse_form(text: &str) -> Result<Value, String> {
    let mut tree = json!({});
    for (name, value) in url::form_urlencoded::parse(text.as_bytes()) {
        let out_of_order = || format!("{name} is repeated or out of order");
        let mut node = &mut tree;
        for part in name.split('.') {
            node = get_or_add_child(node, part).ok_or_else(out_of_order)?;
        }
        if !node.is_null() {
            return Err(out_of_order());
        }
        *node = value.into();
    }
    Ok(tree)
}

/// Returns the field or the numbered item that `part` names, and adds it as null if it is new. Returns
/// `None` if `node` is of another kind, or if `part` skips a number. Items count from 1.
fn get_or_add_child<'a>(node: &'a mut Value, part: &str) -> Option<&'a mut Value> {
    let Ok(number) = part.parse::<usize>() else {
        if node.is_null() {
            *node = json!({});
        }
        return Some(node.as_object_mut()?.entry(part).or_insert(Value::Null));
    };
    if node.is_null() {
        *node = json!([]);
    }
    let list = node.as_array_mut()?;
    if number == list.len() + 1 {
        list.push(Value::Null);
    }
    list.get_mut(number.checked_sub(1)?)
}

/// Checks a request or a response against its tree in the model. `at` is its path, for error messages.
///
/// | in the model | allows |
/// |---|---|
/// | `{"item": MODEL}` | a list of such items |
/// | any other object | an object with some of these fields |
/// | an array | one of these values |
/// | a string | a single value of this type |
pub(super) fn check(model: &Value, value: &Value, at: &str) -> Result<(), String> {
    let is_list = model.get("item").is_some();
    match (model, value) {
        // A response leaves out what is null.
        (_, Value::Null) => Ok(()),
        (Value::Object(_), Value::Array(items)) if is_list => {
            for item in items {
                check(&model["item"], item, at)?;
            }
            Ok(())
        },
        (Value::Object(members), Value::Object(fields)) if !is_list => {
            for (name, field) in fields {
                let field_path = format!("{at}.{name}");
                let Some(member) = members.get(name) else {
                    return Err(format!("{field_path} is not recognized"));
                };
                check(member, field, &field_path)?;
            }
            Ok(())
        },
        (Value::Array(allowed), _) if allowed.contains(value) => Ok(()),
        (Value::String(type_name), _) if has_type(value, type_name) => Ok(()),
        (_, _) => Err(format!("{at} cannot be {value}")),
    }
}

/// Whether this is a single value whose text can be read as the type.
fn has_type(value: &Value, type_name: &str) -> bool {
    if value.is_object() || value.is_array() {
        return false;
    }
    let text = leaf_text(value);
    match type_name {
        "boolean" => text.parse::<bool>().is_ok(),
        "integer" | "long" => text.parse::<i64>().is_ok(),
        "timestamp" => text.parse::<jiff::Timestamp>().is_ok(),
        _ => true,
    }
}

fn leaf_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Writes the elements for the fields of an object, or an `item` for each value of an array.
pub(super) fn to_xml(value: &Value) -> String {
    let elements: Vec<(&str, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, each)| (&**name, each)).collect(),
        Value::Array(items) => items.iter().map(|item| ("item", item)).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            return leaf_text(value).replace('&', "&amp;").replace('<', "&lt;");
        },
    };
    let mut xml = String::new();
    for (name, child) in elements {
        if child.is_null() {
            continue;
        }
        let content = to_xml(child);
        let _infallible = if content.is_empty() {
            write!(xml, "\n<{name}/>")
        } else {
            write!(xml, "\n<{name}>{content}</{name}>")
        };
    }
    xml
}

/// Returns the text of a value, which is empty if the value is missing.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a list, which is empty if the value is missing.
pub(super) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_are_checked_against_the_model() {
        let model: Value = serde_json::from_str(super::super::MODEL).unwrap();
        let check = |form| check(&model["RunInstances"], &parse_form(form)?, "");
        check("MinCount=1&NetworkInterface.1.SecurityGroupId.1=sg-1").unwrap();
        // These have a wrong type, a repeated or unknown name, a list that does not count from 1,
        // or a value that is not allowed.
        for form in [
            "MinCount=one",
            "MinCount=1&MinCount=1",
            "minCount=1",
            "NetworkInterface.0.SubnetId=a",
            "NetworkInterface.2.SubnetId=a",
            "NetworkInterface.1.Groups.1=sg-1",
            "NetworkInterface.item.SubnetId=a",
            "MetadataOptions.HttpTokens=yes",
        ] {
            assert!(check(form).is_err(), "{form}");
        }
    }
}
