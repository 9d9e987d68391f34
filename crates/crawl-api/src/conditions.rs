//! The condition types and reasons of Proxy and ProxyPool. Each cause has its own reason.
//!
//! They are part of the API, because alerts and scripts compare them. All code reads and changes
//! lists of conditions with the functions of this module.
//!
//! A *surplus* member is one that its pool no longer needs after it has shrunk. A *placement* is a
//! zone, provider or machine type that a pool may use, and a *list* is a vendor's list of proxies.
//!
//! A comment that begins with "Of a pool" describes a condition of a ProxyPool. One that begins with "Event" describes the
//! reason of a Kubernetes event.
//!
//! The condition types come first, some of them with the few reasons that only they have. The other reasons follow by topic, and
//! the functions are at the end.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use crate::text::single_line;

// Condition types of a Proxy.

/// The instance (Managed) or the endpoint (External) exists and has an address.
pub const PROVISIONED: &str = "Provisioned";
/// Probes through the proxy succeed, and meet the expectations of the health check.
pub const HEALTHY: &str = "Healthy";
/// Present only while the proxy is drained: False while leases may exist, True afterwards. The drain timeout
/// begins when the condition is added.
pub const DRAINED: &str = "Drained";
/// The proxy can be leased: it is provisioned, healthy and not drained. Of a pool: all members are ready.
pub const READY: &str = "Ready";
/// Present only while a budget or limit prevents a create or a replacement. The reason names the limit. The
/// message says how long it applies, or what to do.
pub const WITHHELD: &str = "Withheld";
/// Present and True only while Healthy changes too often. It is then updated at most once a minute.
pub const FLAPPING: &str = "Flapping";
/// Present and True only while the proxy serves clients without a password, and `auth.allowedCIDRs` does not limit them. The
/// proxy can still be leased.
pub const OPEN: &str = "Open";
/// The operator's request without a password has passed through the proxy.
pub const REASON_NO_PASSWORD_NEEDED: &str = "NoPasswordNeeded";
/// Of a healthy proxy with `auth.perLease`. Present and True only while its machine has no current list of the live logins, so
/// that it may accept those of ended leases. The proxy can still be leased.
pub const LOGINS_OUTDATED: &str = "LoginsOutdated";
/// The machine does not confirm the list of logins that the operator sends.
pub const REASON_LIST_NOT_ACCEPTED: &str = "ListNotAccepted";
/// Present and True only while something other than the proxy probably causes its failure. The proxy is not
/// leased, and not replaced either. The reason names the probable cause.
pub const CORRELATED: &str = "FailureCorrelated";
/// Of a member of a pool. Present and True only while it needs another instance although its spec is unchanged. The member
/// stays in use until its pool replaces it.
pub const DRIFTED: &str = "Drifted";
/// A Secret with the cloud-init or the credentials has changed since the instance was created.
pub const REASON_SECRET_CHANGED: &str = "SecretChanged";
/// The generated credentials are older than `auth.rotateSeconds`.
pub const REASON_ROTATION_DUE: &str = "RotationDue";

// Condition types of a ProxyPool.

/// Of a pool. As in a Deployment, it is False when a rollout cannot continue by itself, otherwise True.
pub const PROGRESSING: &str = "Progressing";

/// Of a pool. Present and True only while it has surplus members, which it deletes when their leases have ended.
/// With `usePaidTime`, they also stay while they are paid for.
pub const SHRINKING: &str = "Shrinking";

/// Of a pool. Present and False only while its members are not where `placements` would put them. The pool moves
/// members only on request.
pub const PLACEMENTS_MET: &str = "PlacementsMet";
/// Members run in a zone or at a provider that `placements` does not list.
pub const REASON_OUTSIDE_PLACEMENTS: &str = "OutsidePlacements";
/// With `placementPolicy: Spread`, a placement has more members than its share, and another has fewer.
pub const REASON_SPREAD_UNEVEN: &str = "SpreadUneven";
/// Members run in a later placement than the preferred one, and cost more there.
pub const REASON_DEARER_PLACEMENT: &str = "DearerPlacement";
/// Members run in a later placement than the preferred one, and are not known to cost more there.
pub const REASON_LATER_PLACEMENT: &str = "LaterPlacement";

/// Of a pool. Present and False only while one of its `replaceRequests` has no effect.
pub const REQUESTS_VALID: &str = "RequestsValid";
/// A request has a field that does not exist, so it replaces nothing.
pub const REASON_UNKNOWN_FIELD: &str = "UnknownField";
/// No member has matched a request.
pub const REASON_NO_MEMBER_SELECTED: &str = "NoMemberSelected";

/// Of a pool. Present and False only while a password is older than `auth.rotateSeconds`, and the pool cannot replace its member.
pub const PASSWORDS_ROTATED: &str = "PasswordsRotated";
/// The member is paused, or the pool cannot start a successor.
pub const REASON_PASSWORD_OVERDUE: &str = "PasswordOverdue";

/// Of a pool with `external.listFrom`: True if every line of the list is a member. Otherwise the reason says
/// what is wrong. Members are never deleted because the list cannot be read.
pub const LIST_VALID: &str = "ListValid";

/// Of a proxy or a pool. Present and False only while a template in `exit.session` has a placeholder that does not exist.
pub const PLACEHOLDERS_VALID: &str = "PlaceholdersValid";
/// The vendor gets the placeholder as it is written. The message names it.
pub const REASON_UNKNOWN_PLACEHOLDER: &str = "UnknownPlaceholder";

/// Of a pool. Present and False only while a part of `allowedNamespaces` can match no namespace.
pub const ALLOWED_NAMESPACES_VALID: &str = "AllowedNamespacesValid";

/// Of a pool. Present and False only while one of its `fallbackPools` does not exist.
pub const FALLBACK_POOLS_FOUND: &str = "FallbackPoolsFound";

/// Of a pool. Present and False only while it should have more members than this project has been tested with. The pool
/// creates them anyway.
pub const SIZE_SUPPORTED: &str = "SizeSupported";

/// Of a pool with `replaceBanned`: True while it replaces the members that get banned, and False if it has stopped for a site
/// or has reached its limit.
pub const BAN_REPLACEMENT: &str = "BanReplacement";

// Reasons about a proxy's instance or endpoint, mostly of the condition Provisioned.

/// A reference in the spec is not a valid name, so it can never be found. The message has the field.
pub const REASON_INVALID_REFERENCE: &str = "InvalidReference";
/// The instance runs and has an address.
pub const REASON_CREATED: &str = "Created";
/// The proxy is External: `spec.endpoint` has its address.
pub const REASON_EXTERNAL_ENDPOINT: &str = "ExternalEndpoint";
/// The operator has not requested an instance yet.
pub const REASON_PENDING: &str = "Pending";
/// The operator has requested an instance, which does not run yet or has no address.
pub const REASON_PROVISIONING: &str = "Provisioning";
/// The instance did not run within provisioningTimeoutSeconds and is being replaced.
pub const REASON_PROVISIONING_TIMED_OUT: &str = "ProvisioningTimedOut";
/// The spec has changed, and the instance is being replaced.
pub const REASON_REPLACING: &str = "Replacing";
/// The instance was unhealthy or stopped for longer than unhealthyTimeoutSeconds and is being replaced.
pub const REASON_UNHEALTHY_TIMED_OUT: &str = "UnhealthyTimedOut";
/// The provider stopped or reclaimed the instance.
pub const REASON_PREEMPTED: &str = "Preempted";
/// Somebody other than the operator is stopping or deleting the instance.
pub const REASON_STOPPING: &str = "Stopping";
/// The instance is stopped, and the operator waits for it to be started again.
pub const REASON_STOPPED: &str = "Stopped";
/// The provider does not find the instance, but its proxy still answers, and so stays in use.
pub const REASON_INSTANCE_NOT_FOUND: &str = "InstanceNotFound";
/// Somebody other than the operator deleted the instance.
pub const REASON_INSTANCE_LOST: &str = "InstanceLost";
/// The instance is being deleted with its Proxy.
pub const REASON_DELETING: &str = "Deleting";
/// `spec.provider` is not in the operator's providers file.
pub const REASON_UNKNOWN_PROVIDER: &str = "UnknownProvider";
/// A Secret that the spec refers to is missing or incomplete.
pub const REASON_SECRET_NOT_FOUND: &str = "SecretNotFound";
/// The operator may not read or write a Secret that the spec refers to.
pub const REASON_SECRET_FORBIDDEN: &str = "SecretForbidden";
/// A Secret that the spec refers to does not allow this use: it does not name the host that would receive its
/// credentials, or is not marked as a cloud-init or as a list of proxies.
pub const REASON_SECRET_REF_NOT_PERMITTED: &str = "SecretRefNotPermitted";
/// A Secret that the spec refers to cannot be read at the moment.
pub const REASON_SECRET_UNREADABLE: &str = "SecretUnreadable";
/// The placeholders of `spec.cloudInit` cannot be filled in: one does not exist, or its value is missing or not
/// usable.
pub const REASON_CLOUD_INIT_INVALID: &str = "CloudInitInvalid";
/// The provider gave the instance the address of one that had failed shortly before. With the status False, the
/// instance is replaced once. With True, the replacement has the same address and is used.
pub const REASON_ADDRESS_REISSUED: &str = "AddressReissued";
/// `spec.paused` is set.
pub const REASON_PAUSED: &str = "Paused";
/// The account has reached a quota of its provider.
pub const REASON_QUOTA_EXCEEDED: &str = "QuotaExceeded";
/// The provider cannot deliver the machine type in that zone at present.
pub const REASON_OUT_OF_STOCK: &str = "OutOfStock";
/// The provider limits the rate of requests.
pub const REASON_RATE_LIMITED: &str = "RateLimited";
/// The provider rejected the operator's credentials.
pub const REASON_CREDENTIALS_REJECTED: &str = "CredentialsRejected";
/// The operator's account may not do this at the provider.
pub const REASON_FORBIDDEN: &str = "Forbidden";
/// The provider rejected the request as invalid: correct the spec.
pub const REASON_INVALID_SPEC: &str = "InvalidSpec";
/// An instance of this name exists and does not belong to this Proxy.
pub const REASON_NAME_TAKEN: &str = "NameTaken";
/// The provider failed. The operator tries again.
pub const REASON_PROVIDER_ERROR: &str = "ProviderError";

// Reasons of the condition Healthy.

/// The last probes succeeded.
pub const REASON_PROBE_SUCCEEDED: &str = "ProbeSucceeded";
/// Probes of one target fail, but lease holders report successful requests.
pub const REASON_TRAFFIC_REPORTED: &str = "TrafficReported";
/// Too few probes have finished to decide, or the proxy of a new instance is still starting.
pub const REASON_PROBE_PENDING: &str = "ProbePending";
/// There is no address to probe.
pub const REASON_NO_ENDPOINT: &str = "NoEndpoint";
/// The proxy's port refused the connection.
pub const REASON_CONNECTION_REFUSED: &str = "ConnectionRefused";
/// The proxy did not accept the connection in time.
pub const REASON_CONNECT_TIMEOUT: &str = "ConnectTimeout";
/// The proxy closed the connection before it answered.
pub const REASON_CONNECT_ABORTED: &str = "ConnectAborted";
/// The proxy's name does not resolve, or there is no route to it.
pub const REASON_CONNECT_FAILED: &str = "ConnectFailed";
/// The operator does not connect to the host in `spec.endpoint`: its address is neither public nor within
/// `--allow-proxy-cidrs`.
pub const REASON_ADDRESS_NOT_ALLOWED: &str = "AddressNotAllowed";
/// The proxy rejected the credentials (407).
pub const REASON_PROXY_AUTH_FAILED: &str = "ProxyAuthFailed";
/// The proxy accepted the connection but did not reach the probe's target.
pub const REASON_TARGET_UNREACHABLE: &str = "TargetUnreachable";
/// The probe did not finish within timeoutSeconds.
pub const REASON_PROBE_TIMED_OUT: &str = "ProbeTimedOut";
/// Something intercepts TLS: the certificate received through the proxy is not the target's.
pub const REASON_TLS_INTERCEPTED: &str = "TLSIntercepted";
/// TLS through the proxy failed for another reason than its certificate.
pub const REASON_TLS_FAILED: &str = "TLSFailed";
/// The TLS handshake with the proxy itself failed, perhaps because of its certificate.
pub const REASON_PROXY_TLS_FAILED: &str = "ProxyTLSFailed";
/// The HTTP status of the response is not one of expectedStatusCodes.
pub const REASON_UNEXPECTED_STATUS: &str = "UnexpectedStatus";
/// The body of the response is not what the target sends. It may be a captive portal.
pub const REASON_UNEXPECTED_CONTENT: &str = "UnexpectedContent";
/// The exit IP is not the expected one.
pub const REASON_WRONG_EXIT_IP: &str = "WrongExitIP";
/// The exit is in another country than expected.
pub const REASON_GEO_MISMATCH: &str = "GeoMismatch";
/// The last probes succeeded. No echo target (a URL that answers with the caller's address) is configured, so the exit
/// IP is unknown and not compared.
pub const REASON_EXIT_IP_UNKNOWN: &str = "ExitIPUnknown";
/// No probe has succeeded within provisioningTimeoutSeconds. The message has the last error.
pub const REASON_PROBE_NEVER_SUCCEEDED: &str = "ProbeNeverSucceeded";
/// As ProbeNeverSucceeded, and the instance's console shows an error of cloud-init. The message has it.
pub const REASON_BOOTSTRAP_FAILED: &str = "BootstrapFailed";
/// The health check in the spec is invalid: correct it.
pub const REASON_INVALID_HEALTH_CHECK: &str = "InvalidHealthCheck";
/// The exit IP is the operator's own: the request did not go through the proxy.
pub const REASON_EXIT_IP_IS_OWN: &str = "ExitIPIsOwn";

// Reasons of the condition Flapping.

/// Healthy changed more than five times within ten minutes.
pub const REASON_FREQUENT_TRANSITIONS: &str = "FrequentTransitions";

// Reasons of the condition FailureCorrelated.

/// The probe also fails without the proxy: the target or the operator's network is down.
pub const REASON_DIRECT_PROBE_FAILED: &str = "DirectProbeFailed";
/// The proxy answers, and no probe without the proxy has passed the check that it fails.
pub const REASON_CHECK_UNCONFIRMED: &str = "CheckUnconfirmed";
/// Most proxies that use the same Secret fail, probably because of the vendor or the account.
pub const REASON_VENDOR_FAILING: &str = "VendorFailing";

// Reasons about drains, and about objects that the operator cannot read.

/// The proxy gets no new leases, and its existing leases have not ended.
pub const REASON_DRAINING: &str = "Draining";
/// The lease API does not answer. A drain then ends after drainTimeoutSeconds.
pub const REASON_LEASE_API_UNAVAILABLE: &str = "LeaseAPIUnavailable";
/// A member of the pool has a value that the operator cannot read, so the pool changes no members.
pub const REASON_MEMBER_UNREADABLE: &str = "MemberUnreadable";
/// Of an event: the object has a value that the operator cannot read, so it is not reconciled.
pub const REASON_UNREADABLE: &str = "Unreadable";
/// The proxy has no leases and gets no new ones.
pub const REASON_NO_LEASES: &str = "NoLeases";
/// Leases still existed after drainTimeoutSeconds, and were ended.
pub const REASON_DRAIN_TIMED_OUT: &str = "DrainTimedOut";
/// No lease API is installed in this cluster, so there are no leases to wait for.
pub const REASON_NO_LEASE_API: &str = "NoLeaseAPI";

/// Event: a drain was cancelled.
pub const REASON_DRAIN_ENDED: &str = "DrainEnded";

// Reasons of the condition Withheld, which can also have the reason Paused.

/// The replacement of a working instance waits until enough other proxies are available.
pub const REASON_DISRUPTION_BUDGET: &str = "DisruptionBudget";
/// Many proxies fail at once. None is replaced, because the cause is probably not in their instances.
pub const REASON_REMEDIATION_PAUSED: &str = "RemediationPaused";
/// The instance does not work, and is not replaced while `spec.drain` is set.
pub const REASON_DRAINED: &str = "Drained";
/// Earlier replacements did not help. The next one waits longer.
pub const REASON_REMEDIATION_BACKOFF: &str = "RemediationBackoff";
/// cloud-init failed on this instance and on the one before. It is not replaced until the spec changes, or
/// somebody runs `kubectl px resume`.
pub const REASON_BOOTSTRAP_FAILING: &str = "BootstrapFailing";
/// Somebody other than the operator deleted many instances, or its credentials now belong to another account. The instances
/// are not created again until somebody runs `kubectl px resume`.
pub const REASON_MASS_EXTERNAL_DELETION: &str = "MassExternalDeletion";
/// The pool's limits.createsPerHour is used up.
pub const REASON_CREATE_LIMIT: &str = "CreateLimit";
/// The operator runs with `--dry-run`: it logs creates and deletes instead of sending them.
pub const REASON_DRY_RUN: &str = "DryRun";
/// Several creates failed, or their instances ended before they passed a probe. The next attempt waits.
pub const REASON_CREATES_FAILING: &str = "CreatesFailing";
/// New machines have failed to pass a probe in every placement of the pool. It buys no more until somebody edits it or runs
/// `kubectl px resume`.
pub const REASON_BOOTS_FAILING: &str = "BootsFailing";
/// The member has lost its machine, and waits a moment in case its pool has a paid one to take back.
pub const REASON_AWAITING_SPARE: &str = "AwaitingSpare";

// Events about a proxy's instance.

/// Event: a Proxy with `deletionPolicy: Abandon` was deleted, and its instance was not.
pub const REASON_ABANDONED: &str = "Abandoned";
/// Event: the cloud has accepted an instance that will probably not work.
pub const REASON_PROVIDER_WARNING: &str = "ProviderWarning";
/// Event: a Proxy comes from a backup, and gets a new instance.
pub const REASON_RESTORED: &str = "Restored";

// Reasons of the condition Ready. A proxy that is not ready has the reason of the condition that causes it:
// Provisioned, Drained or Healthy.

/// The proxy can be leased.
pub const REASON_READY: &str = "Ready";
/// The proxy works, and gets no new leases because `spec.cordoned` is set.
pub const REASON_CORDONED: &str = "Cordoned";
/// The proxy works, and gets no new leases because its pool has shrunk.
pub const REASON_SURPLUS: &str = "Surplus";
/// The pool has `spec.replicas` ready members.
pub const REASON_ALL_MEMBERS_READY: &str = "AllMembersReady";
/// Some members of the pool are not ready.
pub const REASON_MEMBERS_NOT_READY: &str = "MembersNotReady";
/// `spec.replicas` is 0.
pub const REASON_SCALED_TO_ZERO: &str = "ScaledToZero";
/// A member could not be created or deleted.
pub const REASON_MEMBER_WRITE_FAILED: &str = "MemberWriteFailed";

// Reasons about a pool's rollout.

/// Members of the pool are being replaced.
pub const REASON_ROLLING_OUT: &str = "RollingOut";
/// Members are deleted before their replacements are created, because there is no capacity for both.
pub const REASON_DELETING_FIRST: &str = "DeletingFirst";
/// New members fail. No other is replaced until they recover or the template changes.
pub const REASON_ROLLOUT_HALTED: &str = "RolloutHalted";
/// Every member of the pool matches the template.
pub const REASON_ROLLOUT_COMPLETE: &str = "RolloutComplete";

/// Of the condition Reconciling: members are being added, removed or changed, or are not available yet.
pub const REASON_MEMBERS_CHANGING: &str = "MembersChanging";

// Reasons about a pool that shrinks.

/// Surplus members stay until their leases have ended.
pub const REASON_WAITING_FOR_LEASES: &str = "WaitingForLeases";
/// Surplus members have no leases, and stay because their present hour is paid for.
pub const REASON_USING_PAID_TIME: &str = "UsingPaidTime";
/// Event: the pool has shrunk, and has chosen the members to delete. They get no new leases.
pub const REASON_MEMBERS_SURPLUS: &str = "MembersSurplus";
/// Event: the pool needs surplus members again, and they get new leases.
pub const REASON_MEMBERS_REUSED: &str = "MembersReused";

// Reasons of the condition BanReplacement.

/// No member has a ban that calls for its replacement.
pub const REASON_NO_BANNED_MEMBERS: &str = "NoBannedMembers";
/// Members are being replaced because a site has banned their addresses.
pub const REASON_REPLACING_BANNED: &str = "ReplacingBanned";
/// Banned members stay, because a session or another site needs them, or because the site is blocked.
pub const REASON_BANNED_MEMBERS_KEPT: &str = "BannedMembersKept";
/// A site refuses new addresses at once. Its bans cause no replacements until somebody runs `kubectl px resume`.
pub const REASON_NEW_ADDRESSES_REFUSED: &str = "NewAddressesRefused";
/// New members get addresses that a site has already banned. Its bans cause no replacements until the cooldowns of those
/// addresses have ended.
pub const REASON_BANNED_ADDRESSES_REISSUED: &str = "BannedAddressesReissued";
/// A pool without limits.createsPerHour has replaced as many banned members as it may within an hour.
pub const REASON_REPLACEMENT_LIMIT: &str = "ReplacementLimit";

// Reasons about a pool's paused members, limits, size and fallback pools.

/// The pool has to replace or delete members that have `spec.paused`.
pub const REASON_MEMBERS_PAUSED: &str = "MembersPaused";
/// The pool's limits.replicas is reached.
pub const REASON_REPLICA_LIMIT: &str = "ReplicaLimit";
/// The pool's limits.pricePerHour is reached.
pub const REASON_PRICE_LIMIT: &str = "PriceLimit";

/// `replicas` or the list asks for more than 10,000 members.
pub const REASON_POOL_TOO_LARGE: &str = "PoolTooLarge";

/// `fallbackPools` names a pool that the namespace does not have. Leases skip it.
pub const REASON_POOL_NOT_FOUND: &str = "PoolNotFound";

// Reasons of the condition ListValid.

/// Every line of the list is used.
pub const REASON_LIST_READ: &str = "ListRead";
/// Some lines of the list are invalid or repeat another. The message has their numbers. All other lines are used.
pub const REASON_INVALID_LINES: &str = "InvalidLines";
/// The list has no valid line. The members stay.
pub const REASON_LIST_EMPTY: &str = "ListEmpty";
/// The list has too many proxies, or its download has too many bytes. The members stay.
pub const REASON_LIST_TOO_LONG: &str = "ListTooLong";
/// A key of the list's Secret, such as `list-url`, is invalid. The members stay.
pub const REASON_LIST_SOURCE_INVALID: &str = "ListSourceInvalid";
/// The list cannot be downloaded, or the response is not a list. The members stay.
pub const REASON_DOWNLOAD_FAILED: &str = "DownloadFailed";
/// The downloaded list lacks members that still work. They stay until probes or further downloads confirm the list.
pub const REASON_LIST_UNCONFIRMED: &str = "ListUnconfirmed";
/// The list is a table or JSON without a known column for the login, and none of its proxies works. The message names
/// the columns that were ignored.
pub const REASON_LOGIN_NOT_FOUND: &str = "LoginNotFound";

// Events about a pool's members and placements.

/// Event: lines were removed from the list: their members get no new leases, and are deleted when the
/// present ones have ended.
pub const REASON_MEMBERS_UNLISTED: &str = "MembersUnlisted";
/// Event: removed lines came back before their members were deleted.
pub const REASON_MEMBERS_RELISTED: &str = "MembersRelisted";

/// Event: the pool has updated members after a change of the template.
pub const REASON_MEMBERS_UPDATED: &str = "MembersUpdated";
/// Event: the pool has become the owner of members that had none.
pub const REASON_MEMBERS_ADOPTED: &str = "MembersAdopted";
/// Event: the pool has created members.
pub const REASON_MEMBERS_CREATED: &str = "MembersCreated";
/// Event: the pool has deleted members.
pub const REASON_MEMBERS_DELETED: &str = "MembersDeleted";
/// Event: a placement has no capacity, and the pool does not use it for a while.
pub const REASON_PLACEMENT_EXHAUSTED: &str = "PlacementExhausted";

/// The condition of a type, if the list has it.
pub fn find<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Whether the list has a condition of this type with the status True.
pub fn is_true(conditions: &[Condition], type_: &str) -> bool {
    find(conditions, type_).is_some_and(|condition| condition.status == "True")
}

/// Type, status, reason and message of a condition. [`set`] adds the times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionUpdate {
    /// The condition type, one of the constants above.
    pub type_: &'static str,
    /// True, False, or Unknown for `None`.
    pub status: Option<bool>,
    /// The reason, one of the constants above or a provider's PascalCase reason.
    pub reason: String,
    /// What happens, and what to do about it.
    pub message: String,
}

impl ConditionUpdate {
    /// Creates an update. The status `None` stands for Unknown.
    pub fn new(
        type_: &'static str,
        status: impl Into<Option<bool>>,
        reason: &str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            type_,
            status: status.into(),
            reason: reason.into(),
            message: message.into(),
        }
    }
}

/// Rounds a time down to whole seconds, as JSON has it. Otherwise an object would differ from its stored form.
pub fn api_time(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).unwrap_or(at))
}

/// Adds or updates a condition. The transition time changes only with the status. The message becomes
/// [a single line](single_line), because it may have text from users.
pub fn set(
    conditions: &mut Vec<Condition>,
    update: ConditionUpdate,
    generation: Option<i64>,
    now: Timestamp,
) {
    let ConditionUpdate {
        type_,
        status,
        reason,
        message,
    } = update;
    let message = single_line(&message);
    let status = match status {
        Some(true) => "True",
        Some(false) => "False",
        None => "Unknown",
    };
    let old = conditions
        .iter_mut()
        .find(|condition| condition.type_ == type_);
    match old {
        Some(old) => {
            if old.status != status {
                status.clone_into(&mut old.status);
                old.last_transition_time = api_time(now);
            }
            old.reason = reason;
            old.message = message;
            old.observed_generation = generation;
        },
        None => conditions.push(Condition {
            type_: type_.into(),
            status: status.into(),
            reason,
            message,
            observed_generation: generation,
            last_transition_time: api_time(now),
        }),
    }
}

/// Removes a condition.
pub fn remove(conditions: &mut Vec<Condition>, type_: &str) {
    conditions.retain(|condition| condition.type_ != type_);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn the_transition_time_changes_only_with_the_status() {
        let mut list = Vec::new();
        set(
            &mut list,
            ConditionUpdate::new(READY, false, REASON_CONNECTION_REFUSED, "a"),
            Some(1),
            at(10),
        );
        set(
            &mut list,
            ConditionUpdate::new(READY, false, REASON_PENDING, "b"),
            Some(2),
            at(20),
        );
        let ready = find(&list, READY).unwrap();
        assert_eq!(ready.last_transition_time.0, at(10));
        assert_eq!(ready.reason, "Pending");
        assert_eq!(ready.observed_generation, Some(2));

        set(
            &mut list,
            ConditionUpdate::new(READY, true, REASON_READY, ""),
            Some(2),
            at(30),
        );
        assert_eq!(find(&list, READY).unwrap().last_transition_time.0, at(30));
        assert!(is_true(&list, READY));
        assert_eq!(list.len(), 1);
    }

    #[test]
    fn a_removed_condition_is_not_found() {
        let mut list = Vec::new();
        set(
            &mut list,
            ConditionUpdate::new(DRAINED, None, REASON_DRAINING, ""),
            None,
            at(1),
        );
        assert_eq!(find(&list, DRAINED).unwrap().status, "Unknown");
        remove(&mut list, DRAINED);
        assert!(find(&list, DRAINED).is_none());
    }
}
