"""Works on an account of moto with boto3, for ec2_moto.rs. Prints JSON.

moto_account.py URL ACTION...   prepares two regions, and a user who may do only these actions
moto_account.py URL             describes the instances, by their names
"""

import base64
import json
import sys
from typing import Any

import boto3
import requests

URL, *ACTIONS = sys.argv[1:]
ZONES = ("eu-west-1a", "us-east-2b")


def client(service: str, region: str) -> Any:
    return boto3.client(service, region, endpoint_url=URL, aws_access_key_id="a", aws_secret_access_key="b")


def check_signatures(on: bool) -> None:
    requests.post(f"{URL}/moto-api/reset-auth", data="0" if on else "inf", timeout=120).raise_for_status()


def prepare_region(zone: str) -> dict[str, Any]:
    ec2 = client("ec2", zone[:-1])
    subnet = ec2.describe_subnets(Filters=[{"Name": "availability-zone", "Values": [zone]}])["Subnets"][0]
    group = ec2.create_security_group(GroupName="proxies", Description="proxies", VpcId=subnet["VpcId"])["GroupId"]
    ec2.authorize_security_group_ingress(
        GroupId=group, IpProtocol="tcp", FromPort=3128, ToPort=3128, CidrIp="203.0.113.0/24"
    )
    return {"name": zone[:-1], "securityGroups": [group], "zones": [{"name": zone, "subnet": subnet["SubnetId"]}]}


def prepare() -> dict[str, Any]:
    iam = client("iam", "us-east-1")
    iam.create_user(UserName="operator")
    # moto does not evaluate the conditions of EC2.
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": ACTIONS, "Resource": "*"}]}
    iam.put_user_policy(UserName="operator", PolicyName="proxies", PolicyDocument=json.dumps(policy))
    key = iam.create_access_key(UserName="operator")["AccessKey"]
    regions = [prepare_region(zone) for zone in ZONES]
    return {"key": key["AccessKeyId"], "secret": key["SecretAccessKey"], "regions": regions}


def describe() -> dict[str, Any]:
    found = {}
    for zone in ZONES:
        ec2 = client("ec2", zone[:-1])
        for reservation in ec2.describe_instances()["Reservations"]:
            (instance,) = reservation["Instances"]
            user_data = ec2.describe_instance_attribute(InstanceId=instance["InstanceId"], Attribute="userData")
            tags = {tag["Key"]: tag["Value"] for tag in instance["Tags"]}
            # ec2_moto.rs compares these values in this order.
            found[tags["Name"]] = [
                instance["ImageId"],
                instance["InstanceType"],
                instance["Placement"]["AvailabilityZone"],
                instance.get("InstanceLifecycle"),
                base64.b64decode(user_data["UserData"]["Value"]).decode(),
                instance["State"]["Name"],
            ]
    return found


check_signatures(on=False)
print(json.dumps(prepare() if ACTIONS else describe()))
check_signatures(on=True)
