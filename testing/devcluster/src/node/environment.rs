//! The environment variables of a container.

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod};
use kube::ResourceExt;

use super::network::PodNetwork;
use crate::error::{Error, Result};

pub(super) struct Environment {
    pub(super) variables: Vec<(String, String)>,
}

impl Environment {
    pub(super) fn of(pod: &Pod, container: &Container, network: &PodNetwork) -> Result<Self> {
        let mut variables = vec![("HOSTNAME".to_owned(), pod.name_any())];
        for variable in container.env.iter().flatten() {
            let value = read_value(pod, variable, network).ok_or_else(|| Error::Pod {
                container: container.name.clone(),
                problem: format!("the source of variable {} is not supported", variable.name),
            })?;
            variables.push((variable.name.clone(), value));
        }
        Ok(Self { variables })
    }

    /// Replaces each `$(NAME)` in the text with the value of that variable.
    pub(super) fn expand(&self, text: &str) -> String {
        self.variables
            .iter()
            .fold(text.to_owned(), |text, (name, value)| {
                text.replace(&format!("$({name})"), value)
            })
    }
}

/// The value of a variable, or `None` if it comes from a source that this node does not support.
fn read_value(pod: &Pod, variable: &EnvVar, network: &PodNetwork) -> Option<String> {
    let Some(source) = &variable.value_from else {
        return Some(variable.value.clone().unwrap_or_default());
    };
    match source.field_ref.as_ref()?.field_path.as_str() {
        "metadata.name" => Some(pod.name_any()),
        "metadata.namespace" => pod.namespace(),
        "status.podIP" => Some(network.address.to_string()),
        _ => None,
    }
}
