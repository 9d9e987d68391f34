//! The subresource `scale`, which is a `Scale` of `autoscaling/v1`. The CustomResourceDefinition declares the paths of
//! its fields (see `k8s.io/apiextensions-apiserver/pkg/registry/customresource/etcd.go`).

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceSubresourceScale;
use serde_json::{Map, Value, json};

use crate::error::ApiError;

/// Group and version of `Scale`.
pub(crate) const GROUP_VERSION: (&str, &str) = ("autoscaling", "v1");
pub(crate) const KIND: &str = "Scale";

/// JSON pointers to the fields of an object that its scale shows.
#[derive(Debug)]
pub(crate) struct ScalePaths {
    spec_replicas: String,
    status_replicas: String,
    selector: Option<String>,
}

impl ScalePaths {
    pub(crate) fn new(declared: &CustomResourceSubresourceScale) -> Self {
        let pointer = |path: &String| path.replace('.', "/");
        Self {
            spec_replicas: pointer(&declared.spec_replicas_path),
            status_replicas: pointer(&declared.status_replicas_path),
            selector: declared.label_selector_path.as_ref().map(pointer),
        }
    }

    /// The scale of an object. Zero replicas are left out, as in Go.
    ///
    /// # Errors
    /// 500 when the object does not have the field for the number of replicas.
    pub(crate) fn scale_of(&self, object: &Value) -> Result<Value, ApiError> {
        let replicas = object
            .pointer(&self.spec_replicas)
            .and_then(Value::as_i64)
            .ok_or_else(|| {
                let path = self.spec_replicas.replace('/', ".");
                let what = format!("the spec replicas field {path:?} does not exist");
                ApiError::internal(&what, "it is not set and has no default")
            })?;
        let current = object
            .pointer(&self.status_replicas)
            .and_then(Value::as_i64);
        let metadata: Map<_, _> = [
            "name",
            "namespace",
            "uid",
            "resourceVersion",
            "creationTimestamp",
        ]
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), object["metadata"].get(name)?.clone())))
        .collect();
        let (group, version) = GROUP_VERSION;
        let mut scale = json!({
            "kind": KIND,
            "apiVersion": format!("{group}/{version}"),
            "metadata": metadata,
            "spec": {},
            "status": {"replicas": current.unwrap_or_default()},
        });
        if replicas != 0 {
            scale["spec"]["replicas"] = json!(replicas);
        }
        let selector = self.selector.as_ref().and_then(|at| object.pointer(at));
        if let Some(selector) = selector {
            scale["status"]["selector"] = selector.clone();
        }
        Ok(scale)
    }

    /// Sets the number of replicas of an object to that of its scale.
    ///
    /// # Errors
    /// 400 when `spec.replicas` is not a 32-bit number.
    pub(crate) fn set_replicas(&self, object: &mut Value, scale: &Value) -> Result<(), ApiError> {
        let replicas = scale.pointer("/spec/replicas").unwrap_or(&Value::Null);
        let replicas = match replicas.as_i64() {
            None if replicas.is_null() => 0,
            Some(number) if i32::try_from(number).is_ok() => number,
            _ => {
                return Err(ApiError::bad_request(format!(
                    "{KIND} in version \"v1\" cannot be handled as a {KIND}: spec.replicas is not a 32-bit number: {replicas}"
                )));
            },
        };
        let mut field = object;
        for name in self.spec_replicas.split('/').skip(1) {
            field = &mut field[name];
        }
        *field = json!(replicas);
        Ok(())
    }
}
