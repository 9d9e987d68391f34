"""Finds the leases of a holder, and ends them by taking that holder's role away."""

import json
import subprocess
import time


def kubectl(arguments: str) -> str:
    return subprocess.check_output(f"kubectl {arguments}", shell=True, text=True)


namespace = kubectl("config view --minify -o 'jsonpath={..namespace}'")
holder = f"system:serviceaccount:{namespace}:leaver"


def bound() -> list[str]:
    selector = f"status.holder.username={holder},status.phase=Bound"
    leases = json.loads(kubectl(f"get proxyleases -o json --field-selector {selector}"))["items"]
    return [lease["metadata"]["name"] for lease in leases]


kubectl("px pool create datacenter --from-file datacenter.txt")
kubectl(f"create rolebinding leaver --clusterrole=crawl-leaser --serviceaccount={namespace}:leaver")
while subprocess.run(["kubectl", "auth", "can-i", "create", "proxyleases", "--quiet", "--as", holder]).returncode:
    time.sleep(0.5)
kubectl(f"create lease leaving --pool datacenter --wait 2m --ttl 30m --as {holder}")
kubectl("create lease staying --pool datacenter --wait 2m --ttl 30m")
assert bound() == ["leaving"]
listed = kubectl(f"px lease list --holder {holder}")
assert "leaving" in listed and "staying" not in listed, listed

kubectl("delete rolebinding leaver")
while bound():
    time.sleep(2)
ended = json.loads(kubectl("get proxylease leaving -o json"))["status"]
assert ended["phase"] == "Revoked" and "AccessLost" in [each["reason"] for each in ended["conditions"]], ended
assert kubectl("get proxylease staying -o 'jsonpath={.status.phase}'") == "Bound"
kubectl("delete proxyleases leaving staying")
