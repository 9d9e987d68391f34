//! Classifies EC2's errors. Their code decides, because the HTTP status misleads.
//!
//! For example, "not found" has the status 400, and a lack of capacity has 500.

use std::error::Error as _;
use std::time::Duration;

use runtime_kit::ErrorClass;
use serde::Deserialize;

use super::model::{Id, StateReason};
use crate::Error;
use crate::OutOfStock;
use crate::http::{Response, shorten};

/// The pause after a throttled call. EC2 does not say how long to wait, but it refills its buckets every second.
const THROTTLE_PAUSE: Duration = Duration::from_secs(2);
/// The error codes with which a zone says that it cannot supply an instance type. We suggest no
/// other types, because no call reports capacity, but EC2's own message names other zones.
const OUT_OF_STOCK: [&str; 3] = [
    "InsufficientInstanceCapacity",
    "SpotMaxPriceTooLow",
    // The zone does not offer the instance type.
    "Unsupported",
];
const SUBNET_IS_FULL: &str = "InsufficientFreeAddressesInSubnet";
/// The state reason of an instance that was accepted, and then found no capacity.
const NO_STOCK_AT_LAUNCH: &str = "Server.InsufficientInstanceCapacity";

#[derive(Debug, thiserror::Error)]
#[error("EC2 answers: {message} ({code}, request {request})")]
struct ErrorResponse {
    code: String,
    message: String,
    request: String,
}

#[derive(Deserialize)]
struct ErrorBody {
    #[serde(rename = "Errors")]
    errors: Errors,
    #[serde(rename = "RequestID", default)]
    request: String,
}

#[derive(Deserialize)]
struct Errors {
    #[serde(rename = "Error")]
    each: Vec<ApiError>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ApiError {
    code: String,
    #[serde(default)]
    message: String,
}

/// The error for a response that is no success. `what` completes "cannot …", and `action` is the
/// name of the call.
pub(super) fn api_error(what: &str, action: &str, response: &Response) -> Error {
    let Some(mut cause) = parse_first_error(&response.body) else {
        return response.gateway_error(what);
    };
    let class = class_of(&cause.code, response.status.is_client_error());
    let default_pause = (class == ErrorClass::RateLimited).then_some(THROTTLE_PAUSE);
    let message = match remedy(&cause.code, &cause.message, action) {
        Some(advice) => format!("cannot {what}: {advice}"),
        None => format!("cannot {what}"),
    };
    cause.message = shorten(&cause.message);
    Error::new(class, message)
        .with_retry_after(response.retry_after(class).or(default_pause))
        .caused_by(cause)
}

/// Reads the first error in the body of a response. Returns `None` if the body is not one of EC2's.
fn parse_first_error(body: &[u8]) -> Option<ErrorResponse> {
    let ErrorBody { errors, request } = quick_xml::de::from_reader::<_, ErrorBody>(body).ok()?;
    let ApiError { code, message } = errors.each.into_iter().next()?;
    Some(ErrorResponse {
        code,
        message,
        request,
    })
}

/// EC2's code for the error.
pub(super) fn code(error: &Error) -> Option<&str> {
    Some(&error.source()?.downcast_ref::<ErrorResponse>()?.code)
}

/// Marks the error of a create with its zone if only that zone lacks capacity or addresses, so that
/// another zone can be tried.
pub(super) fn with_zone(error: Error, zone: &str, instance_type: &str) -> Error {
    match code(&error) {
        Some(code) if OUT_OF_STOCK.contains(&code) => {
            error.out_of_stock(&OutOfStock::new(zone, Some(instance_type)))
        },
        Some(SUBNET_IS_FULL) => error.exhausted_in(zone),
        Some(_) | None => error,
    }
}

/// Converts the reason for an instance's state into the error of its create. Returns `None` if the
/// reason is not about a failed start, for example if somebody has terminated the instance.
pub(super) fn launch_error(
    id: Id<'_>,
    StateReason { code, message }: StateReason,
) -> Option<Error> {
    let class = match code.as_str() {
        NO_STOCK_AT_LAUNCH | "Client.VolumeLimitExceeded" => ErrorClass::Quota,
        "Server.InternalError" => ErrorClass::Transient,
        "Client.InternalError" => ErrorClass::Invalid,
        code if code.starts_with("Client.Invalid") => ErrorClass::Invalid,
        _ => return None,
    };
    let what = format!("instance {} in {} did not start", id.instance, id.zone);
    let error = Error::new(class, what).caused_by(shorten(&message));
    if code == NO_STOCK_AT_LAUNCH {
        return Some(error.out_of_stock(&OutOfStock::new(id.zone, None)));
    }
    Some(error)
}

fn class_of(code: &str, is_client_error: bool) -> ErrorClass {
    match code {
        "InvalidInstanceID.NotFound" | "InvalidInstanceID.Malformed" => ErrorClass::NotFound,
        "IdempotentInstanceTerminated" | "IdempotentParameterMismatch" => ErrorClass::AlreadyExists,
        "RequestLimitExceeded" | "RequestResourceCountExceeded" | "Throttling" => {
            ErrorClass::RateLimited
        },
        "AuthFailure"
        | "InvalidClientTokenId"
        | "RequestExpired"
        | "SignatureDoesNotMatch"
        | "MissingAuthenticationToken" => ErrorClass::Unauthenticated,
        "UnauthorizedOperation"
        | "AuthFailure.ServiceLinkedRoleCreationNotPermitted"
        | "OptInRequired"
        | "Blocked"
        | "PendingVerification"
        | "OperationNotPermitted" => ErrorClass::Forbidden,
        "IncorrectInstanceState" | "InvalidPaginationToken" => ErrorClass::Transient,
        "MaxSpotInstanceCountExceeded" | SUBNET_IS_FULL => ErrorClass::Quota,
        _ if OUT_OF_STOCK.contains(&code) || code.ends_with("LimitExceeded") => ErrorClass::Quota,
        _ if is_client_error => ErrorClass::Invalid,
        _ => ErrorClass::Transient,
    }
}

/// What the user can do about an error with this code, if we know that.
fn remedy(code: &str, message: &str, action: &str) -> Option<String> {
    let remedy = match code {
        "UnauthorizedOperation" => {
            let more = if action == "RunInstances" {
                " and ec2:CreateTags"
            } else {
                ""
            };
            return Some(format!(
                "allow ec2:{action}{more}, as the policy in docs/providers/ec2.md does"
            ));
        },
        "AuthFailure" => "check the credentials, and that the account has enabled the region",
        "AuthFailure.ServiceLinkedRoleCreationNotPermitted" => {
            "run `aws iam create-service-linked-role --aws-service-name spot.amazonaws.com` once"
        },
        "RequestExpired" => "renew the credentials, or correct this machine's clock",
        "OptInRequired" => "subscribe to the image in the AWS Marketplace, or use another",
        "OperationNotPermitted" => "turn off the termination protection of the instance",
        "VcpuLimitExceeded" | "MaxSpotInstanceCountExceeded" => {
            "ask for more vCPUs in Service Quotas"
        },
        "InvalidGroup.NotFound" | "InvalidGroupId.Malformed" => {
            "correct securityGroups in ec2.regions"
        },
        "InvalidSubnetID.NotFound" | "InvalidSubnetID.Malformed" => {
            "correct the subnet in ec2.regions or placement.subnetwork"
        },
        SUBNET_IS_FULL => "name a larger subnet in ec2.regions",
        "InvalidKeyPair.NotFound" => "import the key pair into this region, or correct ec2.keyName",
        // This refusal has no code of its own.
        _ if message.contains("instance type is not eligible for Free Tier") => {
            "the account is on AWS's free plan, so set ec2.instanceType or placement.machineType to t4g.micro"
        },
        "InvalidInstanceType" => "correct ec2.instanceType or placement.machineType",
        _ if code.starts_with("InvalidAMIID.") => "correct ec2.image or placement.image",
        _ => return None,
    };
    Some(remedy.into())
}
