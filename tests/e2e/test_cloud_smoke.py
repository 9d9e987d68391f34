"""Tests scripts/cloud-smoke.sh, with which users try their real cloud account, by running it against fake clouds."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from urllib.parse import urljoin

import pytest
from crawling import REPOSITORY

# Each run starts a control plane of its own.
pytestmark = [pytest.mark.group("slow"), pytest.mark.alone]

AWS_CREDENTIALS = "[default]\naws_access_key_id = fake-key\naws_secret_access_key = any\n"
#: What `gcloud auth application-default login` writes.
GOOGLE_LOGIN = {"type": "authorized_user", "client_id": "id", "client_secret": "any", "refresh_token": "any"}
ACCOUNTS = {
    "gcp": {"PROJECT": "my-project"},
    "hetzner": {"HCLOUD_TOKEN": "any"},
    "digitalocean": {"DIGITALOCEAN_TOKEN": "any", "SSH_KEY": "512189"},
    "ec2": {"ZONE": "eu-west-1a", "SUBNET": "subnet-0000000000000000a", "SECURITY_GROUP": "sg-00000000000000001"},
}
DEFAULT_AND_OTHER_TYPE = {
    "gcp": ("e2-micro", "e2-small"),
    "hetzner": ("cx23", "cpx12"),
    "digitalocean": ("s-1vcpu-1gb", "s-2vcpu-2gb"),
    "ec2": ("t4g.nano", "t3.nano"),
}


def checkout_with_space(folder: Path, programs: Path) -> Path:
    """Links the repository and the programs into a folder whose path has a space, as many have on a laptop."""
    checkout = folder / "My Projects, old"
    checkout.mkdir()
    for name in ["config", "hack", "manifests", "testing", "tests"]:
        (checkout / name).symlink_to(REPOSITORY / name)
    (checkout / "programs").symlink_to(programs)
    return checkout


def smoke_test(cloud: str, folder: Path, sold_out: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs the script against a fake cloud in which the machine type `sold_out` is out of stock."""
    program = shutil.which("fake-gce" if cloud == "gcp" else "fake-hetzner")
    assert program
    fake_command = [program, "--proxy-port=3128"]
    # These two fakes have no program of their own.
    if cloud in ("digitalocean", "ec2"):
        fake_command += ["--cloud", cloud]
    if sold_out:
        (folder / "script.yaml").write_text(f"soldOut: [{{machineType: {sold_out}}}]")
        fake_command.append(f"--script={folder / 'script.yaml'}")
    (folder / "aws").write_text(AWS_CREDENTIALS)
    checkout = checkout_with_space(folder, Path(program).parent)
    target = os.environ["TEST_TARGET"]
    authority = Path(os.environ["TEST_TARGET_CA"])
    echo = urljoin(target, "/")
    key = authority.with_name("echo.key")
    with subprocess.Popen(fake_command, stdout=subprocess.PIPE, text=True) as fake:
        try:
            assert fake.stdout
            endpoint = fake.stdout.readline().split()[-1]
            (checkout / "google.json").write_text(json.dumps(GOOGLE_LOGIN | {"token_uri": f"{endpoint}/fake/token"}))
            settings = {
                "YES": "1",
                "TIMEOUT": "2m",
                "SMOKE_PROGRAMS": str(checkout / "programs"),
                "ENDPOINT": endpoint,
                "TARGET": target,
                "CURL_CA_BUNDLE": str(authority),
                "OPERATOR_FLAGS": f"--echo-url={echo} --echo-key-file={key} --probe-ca-file={authority}",
                "AWS_SHARED_CREDENTIALS_FILE": str(folder / "aws"),
                "GOOGLE_APPLICATION_CREDENTIALS": str(checkout / "google.json"),
            }
            return subprocess.run(
                [checkout / "tests/e2e/scripts/cloud-smoke.sh", cloud],
                env=os.environ | settings | ACCOUNTS[cloud] | variables,
                capture_output=True,
                text=True,
                check=False,
            )
        finally:
            fake.terminate()


@pytest.mark.parametrize("cloud", ACCOUNTS)
def test_the_smoke_test_passes(cloud: str, tmp_path: Path) -> None:
    default_type, other_type = DEFAULT_AND_OTHER_TYPE[cloud]
    done = smoke_test(cloud, tmp_path, sold_out=default_type, MACHINE_TYPE=other_type)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "CONNECT: 407" in done.stdout
    assert "The instance existed for" in done.stdout


def test_another_image_gets_the_template_too(tmp_path: Path) -> None:
    done = smoke_test("gcp", tmp_path, SMOKE_IMAGE="projects/ubuntu-os-cloud/global/images/family/ubuntu-2204-lts")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "CONNECT: 407" in done.stdout


def test_the_last_error_is_the_remedy_for_an_account(tmp_path: Path) -> None:
    done = smoke_test("digitalocean", tmp_path, SSH_KEY="1")
    assert done.returncode == 1
    assert "the team has no SSH key 1" in done.stderr.splitlines()[-1], done.stderr
    assert "Create the instance" not in done.stdout


def test_a_sold_out_type_ends_with_the_variable_that_chooses_another(tmp_path: Path) -> None:
    done = smoke_test("hetzner", tmp_path, sold_out="cx23")
    assert done.returncode == 1
    assert "cpx12" in done.stderr.splitlines()[-1], done.stderr
    assert "set MACHINE_TYPE" in done.stderr.splitlines()[-1]
    assert "Create the instance" not in done.stdout
