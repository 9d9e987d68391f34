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

/// The kind of a write, which is drawn before its content.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Create,
    Apply,
    /// What `kubectl apply` sends without `--server-side`.
    ClientSideApply,
    Replace,
    MergePatch,
    JsonPatch,
    Reset,
    Delete,
}

/// Draws one sequence of writes to the widget `name`.
///
/// A change in the order or number of its random draws gives every seed another sequence, also the seeds that the
/// comparison keeps because they once showed a difference.
pub(super) struct Generator<'a> {
    random: StdRng,
    name: &'a str,
    /// The owner references to choose from. Their objects exist.
    owners: &'a [Value],
    /// The fields that this sequence writes.
    focus: Vec<&'static str>,
    versions: &'static [&'static str],
    /// A sequence with client-side applies neither resets the managers nor deletes the widget. In an object without
    /// managers, our server gives the fields of a client-side apply to a manager of their own, and would differ from
    /// kube-apiserver.
    has_client_side_applies: bool,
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
        let has_client_side_applies = random.random_ratio(15, 100);
        Self {
            random,
            name,
            owners,
            focus,
            versions,
            has_client_side_applies,
        }
    }

    /// Returns six to ten writes, of which the first creates the widget.
    pub(super) fn sequence(mut self) -> Vec<Write> {
        let length: i32 = self.random.random_range(6..=10);
        (0..length).map(|index| self.write(index)).collect()
    }

    /// Draws the write at `index` of the sequence.
    fn write(&mut self, index: i32) -> Write {
        let is_first = index == 0;
        let version = self.pick(self.versions);
        let wants_status = !is_first && self.chance(15);
        let kind = if is_first {
            self.first_kind()
        } else {
            self.later_kind()
        };
        let needs_main_resource =
            matches!(kind, Kind::ClientSideApply | Kind::JsonPatch | Kind::Delete);
        let of_status = wants_status && !needs_main_resource;
        let action = self.action(kind, version, of_status);
        let manager = self.manager(kind, is_first);
        let dry_run = !is_first && self.chance(5);
        Write {
            manager,
            version,
            of_status,
            dry_run,
            action,
        }
    }

    /// Draws the kind of the write that creates the widget.
    fn first_kind(&mut self) -> Kind {
        let percentile: i32 = self.random.random_range(0..100);
        if percentile < 25 && !self.has_client_side_applies {
            Kind::Create
        } else {
            Kind::Apply
        }
    }

    /// Draws the kind of any write after the first.
    fn later_kind(&mut self) -> Kind {
        let percentile: i32 = self.random.random_range(0..100);
        if percentile < 60 {
            return Kind::Apply;
        }
        if self.has_client_side_applies && self.chance(60) {
            return Kind::ClientSideApply;
        }
        let may_clear_managers = !self.has_client_side_applies;
        match percentile {
            60..70 => Kind::Replace,
            70..83 => Kind::MergePatch,
            93..96 if may_clear_managers => Kind::Reset,
            96.. if may_clear_managers => Kind::Delete,
            _ => Kind::JsonPatch,
        }
    }

    /// Draws the content of a write.
    fn action(&mut self, kind: Kind, version: &str, of_status: bool) -> Action {
        match kind {
            Kind::Create => Action::Create(self.object(version)),
            Kind::Apply => Action::Apply {
                manifest: self.manifest(version, of_status),
                force: self.chance(35),
            },
            Kind::ClientSideApply => self.client_side_apply(version),
            Kind::Replace => Action::Replace(self.patch(of_status)),
            Kind::MergePatch => Action::MergePatch(self.patch(of_status)),
            Kind::JsonPatch => self.json_patch(),
            Kind::Reset => reset(),
            Kind::Delete => Action::Delete,
        }
    }

    /// Draws the field manager of a write.
    fn manager(&mut self, kind: Kind, is_first: bool) -> String {
        let managers: &[&str] = if kind != Kind::Apply {
            // Only two managers write without an apply. With more, the servers would merge the oldest
            // entries of `managedFields`, and the result would depend on the time.
            &["a", "b"]
        } else if self.has_client_side_applies && !is_first {
            &["a", "kubectl", "kubectl"]
        } else {
            &["a", "b", "c"]
        };
        self.pick(managers).to_owned()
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
            // The field `free` takes any JSON.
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

    /// Draws the manifest of an apply. It sometimes also has a part that the server ignores: the spec in an apply to
    /// `status`, or the status in an apply to the main resource.
    fn manifest(&mut self, version: &str, of_status: bool) -> Value {
        // With several versions, kube-apiserver would report conflicts in such an ignored part.
        let may_have_ignored_part = self.versions.len() == 1;
        let mut manifest = self.object(version);
        if of_status {
            manifest["status"] = self.status();
            let keeps_spec = may_have_ignored_part && self.chance(30);
            if !keeps_spec {
                manifest["metadata"] = json!({"name": self.name});
                manifest.as_object_mut().unwrap().remove("spec");
                return manifest;
            }
        }
        if may_have_ignored_part && self.chance(10) {
            manifest["status"] = self.status();
        }
        manifest
    }

    /// Draws a merge patch, which sets some fields and removes others.
    fn patch(&mut self, of_status: bool) -> Value {
        if of_status {
            return json!({"status": self.status()});
        }
        let mut patch = Value::Object(Map::new());
        for field in self.subset(&self.focus.clone()) {
            let removes_field = !self.chance(80);
            let value = if removes_field {
                Value::Null
            } else {
                self.field(field)
            };
            patch[Self::parent(field)][field] = value;
        }
        patch
    }

    /// Draws a JSON patch with one operation.
    fn json_patch(&mut self) -> Action {
        // kube-apiserver cannot convert a set with duplicates, or compare it with the annotation.
        let may_duplicate = self.versions.len() == 1 && !self.has_client_side_applies;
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
