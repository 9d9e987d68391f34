//! Generates random sequences of writes to one widget, a made-up kind, for the comparison of server-side apply with
//! kube-apiserver. There are only a few managers, names and values, so that managers often write the same field.

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Map, Value, json};

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// One request of a sequence, with the field manager that sends it and the API version that it
/// uses.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) manager: String,
    pub(super) version: &'static str,
    /// Whether it goes to the subresource `status`.
    pub(super) of_status: bool,
    pub(super) dry_run: bool,
    pub(super) action: Action,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    Apply {
        manifest: Value,
        force: bool,
    },
    /// A create of this object. The test clears `managedFields` after it, because only kube-apiserver tracks
    /// managers from then on.
    Create(Value),
    /// `PUT` of the last response with this merge patch.
    Replace(Value),
    MergePatch(Value),
    JsonPatch(Value),
    Delete,
}

/// A patch that clears `managedFields`.
pub(super) fn reset() -> Action {
    Action::MergePatch(json!({"metadata": {"managedFields": [{}]}}))
}

/// Draws one sequence of writes to the widget `name`.
pub(super) struct Generator<'a> {
    random: StdRng,
    name: &'a str,
    /// The owner references to choose from. Their objects exist.
    owners: &'a [Value],
    /// The fields that this sequence writes.
    focus: Vec<&'static str>,
    versions: &'static [&'static str],
}

impl<'a> Generator<'a> {
    pub(super) fn new(seed: u64, name: &'a str, owners: &'a [Value]) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut focus = vec![
            "text",
            "count",
            "port",
            "inner",
            "pair",
            "env",
            "groups",
            "args",
            "tags",
            "ports",
            "free",
            "labels",
            "annotations",
            "finalizers",
            "ownerReferences",
        ];
        focus.shuffle(&mut random);
        focus.truncate(random.random_range(1..=5));
        let versions: &[_] = if random.random_ratio(1, 4) {
            &["v1", "v2"]
        } else {
            &["v1"]
        };
        Self {
            random,
            name,
            owners,
            focus,
            versions,
        }
    }

    /// Returns six to ten writes, of which the first creates the widget.
    pub(super) fn sequence(mut self) -> Vec<Write> {
        // A sequence with client-side applies neither resets the managers nor deletes the widget.
        // In an object without managers, our server gives the fields of a client-side apply to a
        // manager of their own, and would differ from kube-apiserver.
        let is_client_side = self.chance(15);
        let length = self.random.random_range(6..=10);
        (0..length)
            .map(|index| self.write(index, is_client_side))
            .collect()
    }

    /// Draws the write at `index` of a sequence. `is_client_side` says whether that sequence has client-side
    /// applies.
    fn write(&mut self, index: i32, is_client_side: bool) -> Write {
        let is_first = index == 0;
        let version = self.pick(self.versions);
        let mut of_status = !is_first && self.chance(15);
        // The ranges are shares in percent. The last arm, a JSON patch, takes what is left.
        let action = match self.random.random_range(0..100) {
            0..25 if is_first && !is_client_side => Action::Create(self.object(version)),
            percentile if percentile < 60 || is_first => Action::Apply {
                manifest: self.manifest(version, of_status),
                force: self.chance(35),
            },
            _ if is_client_side && self.chance(60) => {
                of_status = false;
                self.client_side_apply(version)
            },
            60..70 => Action::Replace(self.patch(of_status)),
            70..83 => Action::MergePatch(self.patch(of_status)),
            93..96 if !is_client_side => reset(),
            96.. if !is_client_side => Action::Delete,
            _ => {
                of_status = false;
                // kube-apiserver cannot convert a set with duplicates, or compare it with the annotation.
                let may_duplicate = self.versions.len() == 1 && !is_client_side;
                self.json_patch(may_duplicate)
            },
        };
        // Only two managers write without an apply. With more, the servers would merge the oldest
        // entries of `managedFields`, and the result would depend on the time.
        let managers: &[_] = match action {
            Action::Apply { .. } if is_client_side && !is_first => &["a", "kubectl", "kubectl"],
            Action::Apply { .. } => &["a", "b", "c"],
            Action::Create(_)
            | Action::Replace(_)
            | Action::MergePatch(_)
            | Action::JsonPatch(_)
            | Action::Delete => &["a", "b"],
        };
        Write {
            manager: self.pick(managers).to_owned(),
            version,
            of_status: of_status && !matches!(action, Action::Delete),
            dry_run: !is_first && self.chance(5),
            action,
        }
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.random.random_range(0..of.len())].clone()
    }

    /// Draws a subset, in a random order.
    fn subset<T: Clone>(&mut self, of: &[T]) -> Vec<T> {
        let mut some = of.to_vec();
        some.shuffle(&mut self.random);
        some.truncate(self.random.random_range(0..=of.len()));
        some
    }

    fn word(&mut self) -> Value {
        self.pick(&["x", "x", "y"]).into()
    }

    /// Draws a map with up to three keys, whose values come from `value`.
    fn map(&mut self, value: impl Fn(&mut Self) -> Value) -> Value {
        let keys = self.subset(&["k", "l", "m"]).into_iter();
        Value::Object(keys.map(|key| (key.to_owned(), value(self))).collect())
    }

    /// An object with some of these fields.
    fn object_with_some(&mut self, fields: &[(&str, Value)]) -> Value {
        let fields = self.subset(fields).into_iter();
        Value::Object(fields.map(|(k, v)| (k.to_owned(), v)).collect())
    }

    /// Draws an object that may have the fields `a` and `b`.
    fn pair(&mut self) -> Value {
        let fields = [("a", self.word()), ("b", self.pick(&[1, 2]).into())];
        self.object_with_some(&fields)
    }

    /// Draws a value for the field with this name.
    fn field(&mut self, name: &str) -> Value {
        match name {
            "text" => self.word(),
            // The schema allows at most 9, so a few writes are invalid.
            "count" => self.pick(&[1, 1, 1, 3, 3, 3, 3, 10]).into(),
            "port" => self.pick(&[json!(80), json!("http")]),
            "inner" | "pair" => self.pair(),
            "env" | "labels" | "annotations" => self.map(Self::word),
            "groups" => self.map(Self::pair),
            "args" | "tags" => self.subset(&["p", "q", "r", "s"]).into(),
            "finalizers" => self.subset(&["example.com/p", "example.com/q"]).into(),
            "ownerReferences" => self.subset(self.owners).into(),
            "ports" => {
                let keys = [
                    json!({"port": 1}),
                    json!({"port": 1, "protocol": "UDP"}),
                    json!({"port": 2, "protocol": "TCP"}),
                ];
                let items = self.subset(&keys).into_iter().map(|mut item| {
                    let fields = [("name", self.word()), ("env", self.map(Self::word))];
                    json_patch::merge(&mut item, &self.object_with_some(&fields));
                    item
                });
                items.collect()
            },
            _ => self.map(|this| {
                let values = [
                    this.word(),
                    this.pair(),
                    this.pair(),
                    json!([1]),
                    json!([2]),
                ];
                this.pick(&values)
            }),
        }
    }

    /// The top-level field that a field is in.
    fn parent(field: &str) -> &'static str {
        match field {
            "labels" | "annotations" | "finalizers" | "ownerReferences" => "metadata",
            _ => "spec",
        }
    }

    fn status(&mut self) -> Value {
        let conditions = self
            .subset(&["Ready", "Done"])
            .into_iter()
            .map(|kind| json!({"type": kind, "reason": self.word()}))
            .collect();
        let fields = [("phase", self.word()), ("conditions", conditions)];
        self.object_with_some(&fields)
    }

    fn object(&mut self, version: &str) -> Value {
        let mut object = json!({
            "apiVersion": format!("apply.example.com/{version}"), "kind": "Widget",
            "metadata": {"name": self.name}, "spec": {},
        });
        for field in self.focus.clone() {
            if self.chance(65) {
                object[Self::parent(field)][field] = self.field(field);
            }
        }
        object
    }

    /// Draws the manifest of an apply. It sometimes also has the part that the subresource, or the main resource,
    /// ignores.
    fn manifest(&mut self, version: &str, of_status: bool) -> Value {
        let mut manifest = self.object(version);
        if of_status {
            manifest["status"] = self.status();
        }
        // With several versions, kube-apiserver would report conflicts in such an ignored part.
        let is_one_version = self.versions.len() == 1;
        if of_status && !(is_one_version && self.chance(30)) {
            manifest["metadata"] = json!({"name": self.name});
            manifest.as_object_mut().unwrap().remove("spec");
        } else if is_one_version && self.chance(10) {
            manifest["status"] = self.status();
        }
        manifest
    }

    fn patch(&mut self, of_status: bool) -> Value {
        if of_status {
            return json!({"status": self.status()});
        }
        let mut patch = Value::Object(Map::new());
        for field in self.subset(&self.focus.clone()) {
            let value = self.chance(80).then(|| self.field(field));
            patch[Self::parent(field)][field] = value.into();
        }
        patch
    }

    fn json_patch(&mut self, may_duplicate: bool) -> Action {
        let field = self.pick(&self.focus.clone());
        let path = format!("/{}/{field}", Self::parent(field));
        let adds_whole_field = !self.chance(50);
        let operation = match field {
            _ if adds_whole_field => json!({"op": "add", "path": path, "value": self.field(field)}),
            "finalizers" if may_duplicate => {
                json!({"op": "add", "path": path + "/-", "value": "example.com/p"})
            },
            "tags" | "ports" | "args" => json!({"op": "remove", "path": path + "/0"}),
            _ => json!({"op": "remove", "path": path}),
        };
        Action::JsonPatch(json!([operation]))
    }

    /// Draws a merge patch with the annotation that `kubectl apply` writes without `--server-side`.
    fn client_side_apply(&mut self, version: &str) -> Action {
        let mut patch = self.object(version);
        let text = patch.to_string();
        patch["metadata"]["annotations"][LAST_APPLIED] = text.into();
        Action::MergePatch(patch)
    }
}
