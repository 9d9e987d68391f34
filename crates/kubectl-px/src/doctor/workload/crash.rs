//! Explains why a container of a server has ended. The chart lets the kubelet copy the end of the
//! log into the container's status, and the server's last error is there.

use k8s_openapi::api::core::v1::ContainerStateTerminated;
use runtime_kit::shell;
use serde_json::Value;

use super::Workload;
use crate::finding::{Finding, Remedy};
use crate::secret_bindings::OPERATOR;

impl Workload {
    pub(super) fn crash(
        &self,
        pod: &str,
        container: &str,
        end: &ContainerStateTerminated,
    ) -> Finding {
        if end.reason.as_deref() == Some("OOMKilled") {
            let values = if self.server == OPERATOR {
                "operator"
            } else {
                "leaseApiserver"
            };
            return self.failure(
                format!("container {container} of pod {pod} has run out of memory (OOMKilled)"),
                format!("raise its limit, which for the server is {values}.resources.limits.memory in the chart's values"),
            );
        }
        let code = end.exit_code;
        let ended = format!("container {container} of pod {pod} has ended with status {code}");
        let Some(error) = end.message.as_deref().and_then(last_error) else {
            return self.failure(ended, self.read_log(container));
        };
        // The words are those of the embedded store and of the container runtime.
        let remedy = if error.contains("another process") {
            Remedy::run(
                "the store is locked. Stop the other pod that uses the volume, which may be on a node that is cut off",
                self.kubectl("get pods -o wide"),
            )
        } else if error.contains("data is damaged") {
            Remedy::from("restore a backup, see docs/operate/store.md#damaged-files")
        } else if error.contains("exec format error") {
            Remedy::from(
                "build the image for the platform of the nodes, see docs/start/install.md#build-the-image",
            )
        } else {
            self.read_log(container)
        };
        self.failure(format!("{ended}: {error}"), remedy)
    }

    fn read_log(&self, container: &str) -> Remedy {
        let logs = format!("logs --previous -c {}", shell::word(container));
        Remedy::run("read its log", self.kubectl_for_pods(&logs))
    }
}

/// The line of a log that says why the program has ended. That is the last one, unless hints follow
/// it, as they do after a wrong flag or a panic.
fn last_error(log: &str) -> Option<String> {
    let lines = || log.lines().rev().map(str::trim);
    let line = lines()
        .find(|line| line.starts_with("error: "))
        .or_else(|| lines().find(|line| !line.is_empty() && !line.starts_with("note: ")))?;
    let record: Value = serde_json::from_str(line).unwrap_or_default();
    let text = record["error"]
        .as_str()
        .or_else(|| record["message"].as_str());
    Some(text.unwrap_or(line).to_owned())
}
