"""Applies manifests in the ways of kubectl, Helm and Flux.

kubectl and Helm are the real programs. For Flux, kubectl sends the requests that its controller sends.
"""

import json
import shlex
from abc import ABC, abstractmethod
from typing import Any

from administration import Administrator

Manifest = dict[str, Any]
#: The file with the manifests.
FILE = "pool.yaml"


class Tool(ABC):
    def __init__(self, administrator: Administrator, flags: str = "") -> None:
        self.administrator = administrator
        #: Further flags of the command that applies.
        self.flags = flags

    @abstractmethod
    def sync(self, manifests: list[Manifest]) -> None:
        """Makes the cluster follow these manifests."""

    def write(self, manifests: list[Manifest], file: str = FILE) -> None:
        (self.administrator.folder / file).write_text("\n---\n".join(map(json.dumps, manifests)))

    def _apply(self, manifests: list[Manifest], flags: str) -> None:
        self.write(manifests)
        self.administrator.run(f"kubectl apply -f {FILE} {flags}")

    def _live(self, manifest: Manifest) -> Manifest | None:
        name = f"{manifest['kind']} {manifest['metadata']['name']}"
        found = self.administrator.run(f"kubectl get {name} --ignore-not-found --show-managed-fields -o json")
        return json.loads(found) if found else None


class Kubectl(Tool):
    def sync(self, manifests: list[Manifest]) -> None:
        self._apply(manifests, self.flags)


class Helm(Tool):
    """With `--server-side=false`, Helm 4 computes the same patches as Helm 3."""

    RELEASE = "synced"

    def __init__(self, administrator: Administrator, flags: str = "") -> None:
        super().__init__(administrator, flags)
        (administrator.folder / "chart/templates").mkdir(parents=True)
        self.write([{"apiVersion": "v2", "name": "chart", "version": "1.0.0"}], "chart/Chart.yaml")

    def sync(self, manifests: list[Manifest]) -> None:
        self.write(manifests, f"chart/templates/{FILE}")
        self.administrator.run(f"helm upgrade --install {self.RELEASE} ./chart {self.flags}")


def _union(fields: dict[str, Any], others: dict[str, Any]) -> dict[str, Any]:
    return {key: _union(fields.get(key, {}), others.get(key, {})) for key in fields | others}


class Flux(Tool):
    """Follows `apply` in kustomize-controller 1.9, and `ApplyAll` in the package `ssa` of fluxcd/pkg."""

    MANAGER = "kustomize-controller"
    #: Flux takes the fields of each manager whose name begins like this, and who has used this operation.
    TAKEN_OVER = (("kubectl", "Apply"), ("kubectl", "Update"), ("before-first-apply", "Update"), (MANAGER, "Update"))

    def sync(self, manifests: list[Manifest]) -> None:
        for live in filter(None, map(self._live, manifests)):
            self._take_fields_over(live)
        self._apply(manifests, f"--server-side --force-conflicts --field-manager={self.MANAGER}")

    def _becomes_own(self, entry: dict[str, Any]) -> bool:
        if entry.get("subresource"):
            return False
        return entry["manager"] == self.MANAGER or any(
            entry["manager"].startswith(prefix) and entry["operation"] == operation
            for prefix, operation in self.TAKEN_OVER
        )

    def _take_fields_over(self, live: Manifest) -> None:
        metadata = live["metadata"]
        kept = [entry for entry in metadata["managedFields"] if not self._becomes_own(entry)]
        merged = [entry for entry in metadata["managedFields"] if self._becomes_own(entry)]
        own = merged[0] | {"manager": self.MANAGER, "operation": "Apply"}
        for entry in merged:
            own["fieldsV1"] = _union(own["fieldsV1"], entry["fieldsV1"])
        annotations = {"kubectl.kubernetes.io/last-applied-configuration": None}
        patch = json.dumps({"metadata": {"annotations": annotations, "managedFields": [*kept, own]}})
        self.administrator.run(
            f"kubectl patch {live['kind']} {metadata['name']} --field-manager={self.MANAGER} "
            f"--type=merge -p {shlex.quote(patch)}"
        )
