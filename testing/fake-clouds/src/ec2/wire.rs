//! Reads and writes EC2's wire format for the fake: a request is a form with numbered lists, and a
//! response is XML. Both are handled as JSON values here, and are checked against the *model*, an
//! extract of AWS's description of the API that `hack/generate/extract-ec2-model.py` generates.

use std::fmt::Write as _;

use serde_json::{Value, json};

/// Turns `Filter.1.Name=a` into `{"Filter": [{"Name": "a"}]}`. All values stay strings.
pub(super) fn parse_form(text: &str) -> Result<Value, String> {
    let mut tree = json!({});
    for (name, value) in url::form_urlencoded::parse(text.as_bytes()) {
        let leaf = name
            .split('.')
            .try_fold(&mut tree, child)
            .filter(|leaf| leaf.is_null())
            .ok_or_else(|| format!("{name} is repeated or out of order"))?;
        *leaf = value.into();
    }
    Ok(tree)
}

/// Returns the field or the numbered item that `part` names, and adds it if it is new. Items count from 1.
fn child<'a>(node: &'a mut Value, part: &str) -> Option<&'a mut Value> {
    let number = part.parse::<usize>().ok();
    if node.is_null() {
        *node = number.map_or_else(|| json!({}), |_| json!([]));
    }
    let Some(number) = number else {
        return Some(node.as_object_mut()?.entry(part).or_insert(Value::Null));
    };
    let list = node.as_array_mut()?;
    if number == list.len() + 1 {
        list.push(Value::Null);
    }
    list.get_mut(number.checked_sub(1)?)
}

/// Checks a request or a response against its tree in the model. `at` is its path, for error messages. In the
/// model, an object with the key `item` is a list, an array has the allowed values, and a string names a type.
pub(super) fn check(model: &Value, value: &Value, at: &str) -> Result<(), String> {
    let is_valid = match (model, value) {
        (Value::Object(members), Value::Object(fields)) if !members.contains_key("item") => {
            return fields.iter().try_for_each(|(name, field)| {
                let at = format!("{at}.{name}");
                let member = members.get(name);
                check(
                    member.ok_or_else(|| format!("{at} is not recognized"))?,
                    field,
                    &at,
                )
            });
        },
        (Value::Object(list), Value::Array(items)) if list.contains_key("item") => {
            return items
                .iter()
                .try_for_each(|item| check(&model["item"], item, at));
        },
        // A response leaves out what is null.
        (_, Value::Null) => true,
        (Value::Array(values), _) => values.contains(value),
        (Value::String(kind), Value::String(_) | Value::Number(_) | Value::Bool(_)) => {
            let text = leaf_text(value);
            match kind.as_str() {
                "boolean" => text.parse::<bool>().is_ok(),
                "integer" | "long" => text.parse::<i64>().is_ok(),
                "timestamp" => text.parse::<jiff::Timestamp>().is_ok(),
                _ => true,
            }
        },
        (_, _) => false,
    };
    if is_valid {
        Ok(())
    } else {
        Err(format!("{at} cannot be {value}"))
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
    for (name, content) in elements.into_iter().filter(|(_, each)| !each.is_null()) {
        let _written = match to_xml(content) {
            content if content.is_empty() => write!(xml, "\n<{name}/>"),
            content => write!(xml, "\n<{name}>{content}</{name}>"),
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
