//! Compares the CustomResourceDefinitions with those of the last release in `released-crds/`.
//! Objects that are stored in clusters must stay valid and keep all fields, so a schema may only
//! become wider. CONTRIBUTING.md says what to do when this fails.
//!
//! Nobody can compare two CEL rules in general. So a new or changed rule is accepted only in a few
//! forms that cannot refuse an old object. `accepts_old_objects` lists them. A `rule` is an entry of
//! `x-kubernetes-validations`, which has its CEL text under the key `rule`.

use std::path::Path;

use serde_json::{Map, Value, json};

use crate::crds::{crds, to_yaml};

const KEEPS_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns why some values that are valid in `old` are refused by `new`, or lose a field.
fn find_breaks(path: &str, old: &Map<String, Value>, new: &Map<String, Value>) -> Vec<String> {
    let mut breaks = Vec::new();
    let old_properties = object_under(old, "properties");
    let new_properties = object_under(new, "properties");
    for (name, schema) in &old_properties {
        let path = format!("{path}.{name}");
        match new_properties.get(name) {
            Some(new) => breaks.extend(find_breaks(&path, &object(schema), &object(new))),
            None => breaks.push(format!("{path} is gone")),
        }
    }
    for keyword in ["items", "additionalProperties"] {
        if old.contains_key(keyword) {
            let path = format!("{path}[]");
            breaks.extend(find_breaks(
                &path,
                &object_under(old, keyword),
                &object_under(new, keyword),
            ));
        }
    }
    if old.contains_key(KEEPS_UNKNOWN_FIELDS) && !new.contains_key(KEEPS_UNKNOWN_FIELDS) {
        breaks.push(format!("{path} no longer keeps unknown fields"));
    }
    // Any other keyword that is gone is a restriction that was lifted, so only those of the new schema are checked.
    for (keyword, value) in new {
        if !accepts_old_values(keyword, old, new) {
            let before = old.get(keyword).unwrap_or(&Value::Null);
            breaks.push(format!("{path}: {keyword} was {before} and is {value}"));
        }
    }
    breaks
}

/// Whether a keyword of the `new` schema accepts at least what the `old` schema has accepted.
fn accepts_old_values(keyword: &str, old: &Map<String, Value>, new: &Map<String, Value>) -> bool {
    let before = old.get(keyword);
    let after = &new[keyword];
    match keyword {
        // The first two refuse nothing, and `find_breaks` compares the schemas under the others.
        "default" | "description" | "properties" | "items" | "additionalProperties" => true,
        KEEPS_UNKNOWN_FIELDS => *after == true,
        "required" => {
            let required_before = elements(before);
            elements(Some(after))
                .iter()
                .all(|name| has_default(new, name) || required_before.contains(name))
        },
        "enum" => {
            let allowed = elements(Some(after));
            before.is_some() && elements(before).iter().all(|value| allowed.contains(value))
        },
        "x-kubernetes-validations" => elements(Some(after))
            .iter()
            .all(|rule| accepts_old_objects(old, rule)),
        // A limit may only become wider, and a new limit is a break.
        _ if keyword.starts_with("min") => {
            before.is_some_and(|limit| limit.as_f64() >= after.as_f64())
        },
        _ if keyword.starts_with("max") => {
            before.is_some_and(|limit| limit.as_f64() <= after.as_f64())
        },
        _ => before == Some(after),
    }
}

/// Whether the field with this name has a default in the schema of its object.
fn has_default(schema: &Map<String, Value>, name: &Value) -> bool {
    let properties = object_under(schema, "properties");
    let property = properties.get(name.as_str().unwrap_or_default());
    property.is_some_and(|property| property.get("default").is_some())
}

/// Whether a rule has one of the forms that accept every object that the `old` schema accepts.
fn accepts_old_objects(old: &Map<String, Value>, rule: &Value) -> bool {
    let old_rules = elements(old.get("x-kubernetes-validations"));
    let is_old_or_wider = old_rules
        .iter()
        .any(|old_rule| old_rule["rule"] == rule["rule"] || adds_alternative(old_rule, rule));
    let concerns_only_new_fields =
        || restricts_only_new_field(old, rule) || restricts_only_new_field_of_item(old, rule);
    is_old_or_wider || relaxes_rule_of_field(old, rule) || concerns_only_new_fields()
}

/// Whether a rule is `OLD || …`, and so accepts all that the old rule did. The rest must have no `?`, because that binds less
/// tightly than `||` and would make the old rule a part of its condition.
fn adds_alternative(old: &Value, rule: &Value) -> bool {
    let start = format!("{} || ", old["rule"].as_str().unwrap());
    let rest = rule["rule"].as_str().unwrap().strip_prefix(&start);
    rest.is_some_and(|rest| !rest.contains('?'))
}

/// Whether a rule of an object is `!has(self.FIELD) || …` or `… || !has(self.FIELD)`, where the field is new. Old objects
/// lack the field, so they pass. The first form may begin with further `!has(…)` terms.
fn restricts_only_new_field(old: &Map<String, Value>, rule: &Value) -> bool {
    let text = rule["rule"].as_str().unwrap();
    let mut fields: Vec<_> = text
        .split(" || ")
        .map_while(|term| term.strip_prefix("!has(self.")?.strip_suffix(')'))
        .collect();
    // After a `?`, the last term would belong to only one branch of the rule.
    if !text.contains('?')
        && let Some((_, last_term)) = text.rsplit_once(" || !has(self.")
    {
        fields.extend(last_term.strip_suffix(')'));
    }
    fields.iter().any(|path| is_new_field(old, path))
}

/// Whether `path`, such as `auth.perLease`, names a field that the `old` schema does not have.
fn is_new_field(old: &Map<String, Value>, path: &str) -> bool {
    let is_path = path.chars().all(|c| c.is_alphanumeric() || c == '.');
    if !is_path {
        return false;
    }
    let mut schema = old.clone();
    for name in path.split('.') {
        let properties = object_under(&schema, "properties");
        let Some(field_schema) = properties.get(name) else {
            return true;
        };
        schema = object(field_schema);
    }
    false
}

/// Whether a rule of an object is `… || !has(self.LIST) || self.LIST.all(p, !has(p.FIELD))`, where the field is new.
fn restricts_only_new_field_of_item(old: &Map<String, Value>, rule: &Value) -> bool {
    let text = rule["rule"].as_str().unwrap();
    object_under(old, "properties")
        .iter()
        .any(|(list, schema)| {
            let before_field = format!(" || !has(self.{list}) || self.{list}.all(p, !has(p.");
            let rest = text.split_once(&before_field);
            let field = rest.and_then(|(_, rest)| rest.strip_suffix("))"));
            field.is_some_and(|name| {
                name.chars().all(char::is_alphanumeric)
                    && schema["items"]["properties"][name].is_null()
            })
        })
}

/// Whether a rule of an object is `A || …`, where `A` was a rule of one of its required fields. In the object's rule,
/// that field is `self.FIELD` instead of `self`.
fn relaxes_rule_of_field(old: &Map<String, Value>, rule: &Value) -> bool {
    let text = |rule: &Value| rule["rule"].as_str().unwrap().to_owned();
    elements(old.get("required")).iter().any(|name| {
        let name = name.as_str().unwrap();
        let rules = elements(old["properties"][name].get("x-kubernetes-validations"));
        rules.iter().any(|field_rule| {
            let moved = text(field_rule).replace("self", &format!("self.{name}"));
            text(rule).starts_with(&format!("{moved} || "))
        })
    })
}

fn object(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}

/// The object under a keyword of a schema. It is empty if the keyword is missing.
fn object_under(schema: &Map<String, Value>, keyword: &str) -> Map<String, Value> {
    schema.get(keyword).map(object).unwrap_or_default()
}

fn elements(list: Option<&Value>) -> Vec<Value> {
    list.and_then(Value::as_array).cloned().unwrap_or_default()
}

/// Returns the name of the kind, and the schemas of its versions.
fn schemas_by_version(definition: &str) -> (String, Map<String, Value>) {
    let definition: Value = serde_saphyr::from_str(definition).unwrap();
    let versions = elements(definition["spec"].get("versions"));
    let schemas = versions.into_iter().map(|version| {
        let name = version["name"].as_str().unwrap().to_owned();
        (name, version["schema"]["openAPIV3Schema"].clone())
    });
    let name = definition["metadata"]["name"].as_str().unwrap();
    (name.to_owned(), schemas.collect())
}

#[test]
fn objects_of_the_last_release_stay_valid() {
    let current: Vec<_> = crds()
        .into_iter()
        .map(|crd| schemas_by_version(&to_yaml(&crd).unwrap()))
        .collect();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("released-crds");
    let mut breaks = Vec::new();
    for file in std::fs::read_dir(folder).unwrap() {
        let released = std::fs::read_to_string(file.unwrap().path()).unwrap();
        let (kind, old) = schemas_by_version(&released);
        let found = current.iter().find(|(name, _)| *name == kind);
        let (_, new) = found.unwrap_or_else(|| panic!("{kind} is gone"));
        // The versions are compared as if they were fields.
        let old = object(&json!({"properties": old}));
        let new = object(&json!({"properties": new}));
        breaks.extend(find_breaks(&kind, &old, &new));
    }
    assert!(
        breaks.is_empty(),
        "objects in clusters would break, see \"Compatibility\" in CONTRIBUTING.md:\n{}",
        breaks.join("\n")
    );
}

#[test]
fn only_changes_that_break_objects_are_found() {
    let schema = |field: Value, required: Value| {
        object(&json!({"type": "object", "properties": {"field": field}, "required": required}))
    };
    let old = json!({"type": "string", "enum": ["a", "b"], "minLength": 1, "maxLength": 9});
    // Each row has the field's new schema, and the keyword that breaks objects, if any.
    for (new, breaking_keyword) in [
        (
            json!({"type": "string", "enum": ["a", "b", "c"], "minLength": 0, "maxLength": 10}),
            None,
        ),
        (
            json!({"type": "string", "description": "New.", "default": "b"}),
            None,
        ),
        (json!({"type": "integer"}), Some("type")),
        (json!({"type": "string", "enum": ["a"]}), Some("enum")),
        (json!({"type": "string", "minLength": 2}), Some("minLength")),
        (json!({"type": "string", "maxLength": 8}), Some("maxLength")),
        (json!({"type": "string", "pattern": "^a"}), Some("pattern")),
        (
            json!({"type": "string", "x-kubernetes-validations": [{"rule": "self != 'a'"}]}),
            Some("validations"),
        ),
    ] {
        let breaks = find_breaks(
            "spec",
            &schema(old.clone(), json!([])),
            &schema(new.clone(), json!([])),
        );
        assert_eq!(
            breaks.len(),
            usize::from(breaking_keyword.is_some()),
            "{new}: {breaks:?}"
        );
        assert!(
            breaking_keyword.is_none_or(|keyword| breaks[0].contains(keyword)),
            "{new}: {breaks:?}"
        );
    }
    // A field may become optional, but it may neither become required nor disappear.
    let optional = schema(old.clone(), json!([]));
    let required = schema(old, json!(["field"]));
    assert_eq!(find_breaks("spec", &required, &optional), [""; 0]);
    assert_eq!(find_breaks("spec", &optional, &required).len(), 1);
    assert_eq!(
        find_breaks("spec", &optional, &object(&json!({"type": "object"}))),
        ["spec.field is gone"]
    );
}

#[test]
fn a_schema_may_begin_to_keep_unknown_fields_but_not_stop() {
    let pruning = object(&json!({"type": "object"}));
    let keeping = object(&json!({"type": "object", KEEPS_UNKNOWN_FIELDS: true}));
    assert_eq!(find_breaks("spec", &pruning, &keeping), [""; 0]);
    assert_eq!(
        find_breaks("spec", &keeping, &pruning),
        ["spec no longer keeps unknown fields"]
    );
}

#[test]
fn a_rule_may_get_an_alternative_or_restrict_a_new_field() {
    let schema = |rule: &str| {
        let rules = json!([{"rule": rule}]);
        object(
            &json!({"properties": {"old": {"properties": {"old": {}}}}, "x-kubernetes-validations": rules}),
        )
    };
    // The released rule is `self.old > 1`. The released schema has the fields `old` and `old.old`, so each `new` is a new field.
    for (rule, is_break) in [
        ("self.old > 1 || self.old == 0", false),
        ("self.old > 5 || !has(self.new)", false),
        ("self.old > 1 && self.old < 5", true),
        ("self.old > 1 || true ? false : true", true),
        ("self.old > 5 || !has(self.old)", true),
        ("!has(self.old.new) || false", false),
        ("!has(self.old) || !has(self.old.new) || false", false),
        ("!has(self.old) || !has(self.old.old) || false", true),
        ("!has(self.old.old) || false", true),
    ] {
        let breaks = find_breaks("spec", &schema("self.old > 1"), &schema(rule));
        assert_eq!(!breaks.is_empty(), is_break, "{rule}");
    }
}
