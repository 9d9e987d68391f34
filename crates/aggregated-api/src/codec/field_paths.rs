//! Finds a few fields in the JSON of an object, without decoding the others.

use std::fmt;

use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, Visitor};
use serde::{Deserializer, de};
use serde_json::value::RawValue;

/// A list of paths such as `status.holder.username`. The empty path stands for the whole object.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FieldPaths {
    paths: Vec<String>,
    root: Node,
}

/// A field that is on at least one of the paths.
#[derive(Debug, Default, PartialEq, Eq)]
struct Node {
    name: String,
    /// The indices of the paths that end at this field.
    ending_paths: Vec<usize>,
    children: Vec<Self>,
}

impl FieldPaths {
    pub(crate) fn new(paths: Vec<String>) -> Self {
        let mut root = Node::default();
        for (index, path) in paths.iter().enumerate() {
            let node = path.split_terminator('.').fold(&mut root, Node::child);
            node.ending_paths.push(index);
        }
        Self { paths, root }
    }

    pub(crate) fn paths(&self) -> &[String] {
        &self.paths
    }

    /// The JSON at each path, as a part of `object`. It is `None` where the field is missing.
    ///
    /// # Errors
    /// `object` is not JSON.
    pub(crate) fn find<'a>(
        &self,
        object: &'a [u8],
    ) -> serde_json::Result<Vec<Option<&'a RawValue>>> {
        let mut found = vec![None; self.paths.len()];
        if !self.root.ending_paths.is_empty() {
            self.root
                .search(serde_json::from_slice(object)?, &mut found)?;
            return Ok(found);
        }
        // The usual case needs no first pass to find the end of the object.
        let text = str::from_utf8(object).map_err(<serde_json::Error as de::Error>::custom)?;
        self.root.search_children(text, &mut found)?;
        Ok(found)
    }
}

impl Node {
    /// The child of this name, which is added if it is missing.
    fn child(&mut self, name: &str) -> &mut Self {
        let known = self.children.iter().position(|child| child.name == name);
        let index = known.unwrap_or_else(|| {
            self.children.push(Self {
                name: name.to_owned(),
                ..Self::default()
            });
            self.children.len() - 1
        });
        &mut self.children[index]
    }

    /// Records the paths that end at or below this field, whose JSON is `value`.
    fn search<'a>(
        &self,
        value: &'a RawValue,
        found: &mut [Option<&'a RawValue>],
    ) -> serde_json::Result<()> {
        for index in &self.ending_paths {
            found[*index] = Some(value);
        }
        self.search_children(value.get(), found)
    }

    fn search_children<'a>(
        &self,
        json: &'a str,
        found: &mut [Option<&'a RawValue>],
    ) -> serde_json::Result<()> {
        if self.children.is_empty() || !json.starts_with('{') {
            return Ok(());
        }
        let search = ChildSearch { node: self, found };
        serde_json::Deserializer::from_str(json).deserialize_map(search)
    }
}

/// Reads a JSON object, and skips the fields that are no children of `node`.
struct ChildSearch<'s, 'a> {
    node: &'s Node,
    found: &'s mut [Option<&'a RawValue>],
}

impl<'a> Visitor<'a> for ChildSearch<'_, 'a> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<M: MapAccess<'a>>(self, mut fields: M) -> Result<(), M::Error> {
        while let Some(child) = fields.next_key_seed(ChildByName(self.node))? {
            if let Some(child) = child {
                let searched = child.search(fields.next_value()?, self.found);
                searched.map_err(de::Error::custom)?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

/// Reads the name of a field, and returns the child of that name.
struct ChildByName<'s>(&'s Node);

impl<'s, 'a> DeserializeSeed<'a> for ChildByName<'s> {
    type Value = Option<&'s Node>;

    fn deserialize<D: Deserializer<'a>>(self, name: D) -> Result<Self::Value, D::Error> {
        name.deserialize_str(self)
    }
}

impl<'s> Visitor<'_> for ChildByName<'s> {
    type Value = Option<&'s Node>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the name of a field")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.children.iter().find(|child| child.name == name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_path_finds_what_a_json_pointer_finds() {
        let object = json!({
            "a\"": 0,
            "spec": {"status": {"phase": "nested"}, "list": [{"x": 1}], "none": null},
            "status": {"phase": "a \"b\"", "holder": {"name": "ü", "uid": 7}},
        });
        let text = object.to_string();
        let mut paths = vec![
            "status.phase",
            "status",
            "status.holder.uid",
            "status.phase",
            "status.phase.deeper",
            "spec.none",
            "spec.none.deeper",
            "spec.list.x",
            "missing.field",
        ];
        for last in ["spec.list", ""] {
            paths.push(last);
            let searched = FieldPaths::new(paths.iter().map(|path| (*path).to_owned()).collect());
            let found = searched.find(text.as_bytes()).unwrap();
            for (path, found) in paths.iter().zip(found) {
                let pointer = format!("/{}", path.replace('.', "/"));
                let expected = object.pointer(pointer.trim_end_matches('/'));
                let found: Option<Value> = found.map(|raw| raw.get().parse().unwrap());
                assert_eq!(found.as_ref(), expected, "{path}");
            }
        }
    }
}
