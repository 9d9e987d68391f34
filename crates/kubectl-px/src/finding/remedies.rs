//! The advice for each reason that a condition or a denied lease can have. Commands in the advice
//! name the real pool or proxy, so that the user can paste them. Advice that replaces or deletes
//! machines says so, because their addresses do not come back.

use crawl_api::conditions as c;
use crawl_api::lease::denial::Reason;
use crawl_api::logins::LoginKind;
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use runtime_kit::shell;

use super::{Remedy, Scope};

/// The remedy for `Progressing=False`.
pub(crate) const ROLLOUT_REMEDY: &str = "correct the template, its Secret or the placements, and the pool goes on replacing its machines. To keep the old \
     machines and their addresses, restore the old template and Secret";

/// The remedy for `PlacementsMet=False`.
pub(crate) fn placements_remedy(pool: &Scope) -> Remedy {
    Remedy::run(
        "unless the message advises against it, replace the members that should move, which changes their addresses. \
         Select them by name, or add --zone, --provider or --machine-type to this command, and then leave out --dry-run",
        format!(
            "kubectl px replace --pool {} --dry-run",
            shell::word(&pool.to_string())
        ),
    )
}

/// The remedy for `Open=True`.
pub(crate) fn open_remedy(proxy: &Proxy) -> &'static str {
    // Only the status names the Secret of a login that the operator has chosen.
    let has_login = proxy
        .status
        .as_ref()
        .is_some_and(|status| status.credentials_secret.is_some());
    if !proxy.is_managed() && proxy.spec.login_kind() == LoginKind::PerLease {
        "the machine does not check logins, so run `lease-logins.py install` on it again"
    } else if !proxy.is_managed() {
        "make the server require a password. If it admits only your own networks, name them in auth.allowedCIDRs of the \
         Proxy, or of its pool's template"
    } else if has_login || proxy.credentials_secret().is_some() {
        "the machine ignores its credentials, so correct its cloudInit or image, which replaces the machines and changes \
         their addresses. config/cloud-init has templates that use the credentials"
    } else {
        "set auth.generate in the Proxy, or in its pool's template, and use a cloudInit that checks the password. If a \
         firewall admits only your own networks, name them in auth.allowedCIDRs instead. Either change replaces the \
         machines and changes their addresses. If they have such a firewall and you must keep them, change nothing, and \
         silence the alert ProxyOpen"
    }
}

/// The remedy for a reason of `LoginsOutdated=True`.
pub(crate) fn logins_remedy(reason: &str) -> &'static str {
    if reason == c::REASON_LEASE_API_UNAVAILABLE {
        "check that lease-apiserver runs, and that the operator may list proxyendpoints"
    } else if reason == c::REASON_LIST_NOT_ACCEPTED {
        "if the machine cannot save the list, free space on its disk, or replace it and lose its address. If it has another key, repeat \
         `lease-logins.py install` with the key in the Secret of spec.auth. Otherwise check that its service lease-logins runs"
    } else {
        "let the operator read the Secret with the proxy's key again, as the message says"
    }
}

/// The remedy for `RequestsValid=False`.
pub(crate) fn requests_remedy(pool: &Scope) -> Remedy {
    Remedy::run(
        "a request cannot be changed, so remove it from spec.replaceRequests, and make a new one if you still need it",
        pool.kubectl_command("edit"),
    )
}

/// The remedy for `PasswordsRotated=False`. It is general, because a separate finding names the
/// obstacle.
pub(crate) const ROTATION_REMEDY: &str = "remove what keeps the pool from replacing the member, such as a limit, a pause or an error of the cloud. \
     The new machine has another address";

/// Adds the command that unsets `spec.paused` of a proxy to the advice.
pub(crate) fn unpause_remedy(advice: &str, proxy: &Scope) -> Remedy {
    let patch = shell::word(r#"{"spec":{"paused":false}}"#);
    let command = proxy.kubectl_command("patch");
    Remedy::run(advice, format!("{command} --type merge -p {patch}"))
}

/// The advice for a proxy whose pause holds back the operator.
pub(crate) const UNPAUSE: &str =
    "unset spec.paused to let the operator continue, which may then replace or delete the machine";

/// The remedy for `FallbackPoolsFound=False`.
pub(crate) const FALLBACK_REMEDY: &str = "create the missing pool, or correct spec.fallbackPools";

/// The remedy for `BanReplacement=False`.
pub(crate) fn ban_remedy(reason: &str, scope: &Scope) -> Remedy {
    if reason == c::REASON_REPLACEMENT_LIMIT {
        return "find out why so many addresses get banned. To replace more, set limits.createsPerHour".into();
    }
    if reason == c::REASON_BANNED_ADDRESSES_REISSUED {
        return "wait until the cooldowns have ended, or add a placement with another provider or zone".into();
    }
    let resume = scope.resume_command();
    Remedy::run(
        "find out why the site refuses these addresses. To replace banned members again, run",
        resume,
    )
}

/// The remedy for a reason of `ListValid=False`.
pub(crate) fn list_remedy(reason: &str) -> &'static str {
    match reason {
        c::REASON_DOWNLOAD_FAILED | c::REASON_LIST_UNCONFIRMED => {
            "the members stay, and the list is downloaded again. If this lasts, check what the vendor's URL returns"
        },
        c::REASON_LIST_TOO_LONG => {
            "the pool gets no new proxies or passwords from this list. Ask the vendor for the list in parts, and give each \
             part its own pool, or raise the limit as ListValid says"
        },
        c::REASON_SECRET_NOT_FOUND
        | c::REASON_SECRET_FORBIDDEN
        | c::REASON_SECRET_UNREADABLE
        | c::REASON_SECRET_REF_NOT_PERMITTED
        | c::REASON_INVALID_REFERENCE => provisioning_remedy(reason),
        _ => "correct the list of endpoints, as ListValid says",
    }
}

/// The remedy for a reason of Withheld.
pub(crate) fn withheld_remedy(reason: &str, scope: &Scope) -> Remedy {
    let resume = scope.resume_command();
    let remedy = match reason {
        c::REASON_DISRUPTION_BUDGET => {
            "the instance is replaced when enough other proxies are available"
        },
        c::REASON_REMEDIATION_PAUSED => {
            return Remedy::run(
                "find out why so many proxies fail, and remove the cause. To replace the machines that still fail \
                 then, which loses their addresses, run",
                resume,
            );
        },
        c::REASON_BOOTS_FAILING => {
            return Remedy::run(
                "check that the firewall admits the cluster, and that cloud-init works. To replace the machines that \
                 still fail then, which loses their addresses, run",
                resume,
            );
        },
        c::REASON_DRAINED => {
            "when the machine works again, or if you want it replaced, end the drain with kubectl px uncordon"
        },
        c::REASON_AWAITING_SPARE => "wait half a minute",
        c::REASON_REMEDIATION_BACKOFF => "the instance is replaced later, as the message says",
        c::REASON_BOOTSTRAP_FAILING => {
            return Remedy::run(
                "the condition Healthy has the error of cloud-init. Correct spec.cloudInit, which in a pool's template replaces \
                 all of its machines. Or try the same again on a new machine",
                resume,
            );
        },
        c::REASON_MASS_EXTERNAL_DELETION => {
            return Remedy::run(
                "if the provider's credentials now belong to another account, put the old ones back. Otherwise \
                 find out who deleted the instances, then let the operator create new ones, which have other addresses",
                resume,
            );
        },
        c::REASON_CREATE_LIMIT => "wait up to an hour, or raise limits.createsPerHour",
        c::REASON_CREATES_FAILING => {
            "find out why the cloud refuses or stops new machines. The operator tries again, as the message says"
        },
        c::REASON_MEMBER_UNREADABLE => "correct the field of the member that the message names",
        c::REASON_PAUSED | c::REASON_MEMBERS_PAUSED => {
            let advice = "unset spec.paused of the Proxy when you no longer need its machine";
            if scope.proxy.is_some() {
                return unpause_remedy(advice, scope);
            }
            advice
        },
        c::REASON_REPLICA_LIMIT => {
            "raise limits.replicas, or lower replicas, which may delete machines"
        },
        c::REASON_PRICE_LIMIT => "raise limits.pricePerHour, or add cheaper placements",
        c::REASON_LEASE_API_UNAVAILABLE => "check that lease-apiserver runs",
        c::REASON_DRY_RUN => {
            "restart the operator without --dry-run, so that it really creates, replaces and deletes machines"
        },
        c::REASON_SECRET_NOT_FOUND | c::REASON_CLOUD_INIT_INVALID => provisioning_remedy(reason),
        _ => "read the message of the condition Withheld",
    };
    remedy.into()
}

/// The words in the message of a `RateLimited` condition which show that the cloud is down. The
/// operator uses that reason not only for real rate limits, but also after it has stopped calling a
/// cloud that does not answer.
const NO_ANSWER: &str = "the provider does not answer";

/// The operator adds these words to a `CredentialsRejected` if providers of different clouds name one credentials file.
const SAME_FILE: &str = "read the same file";
/// Our own name for a `CredentialsRejected` whose real cause is such a shared file.
pub(crate) const SHARED_CREDENTIALS: &str = "SharedCredentials";

/// Google's words for a token that may not be used for Compute Engine, whatever roles its account has. A pod on GKE
/// gets such a token from its node if Workload Identity is off.
const INSUFFICIENT_SCOPES: &str = "insufficient authentication scopes";
/// Our own name for a `Forbidden` whose real cause is such a token.
pub(crate) const LIMITED_TOKEN: &str = "LimitedToken";

/// Returns the *cause* of a failed call to a cloud, which selects the remedy. That is its `reason`,
/// unless the message shows something more exact.
pub(crate) fn failure_cause<'a>(reason: &'a str, message: &str) -> &'a str {
    if message.contains(NO_ANSWER) {
        c::REASON_PROVIDER_ERROR
    } else if reason == c::REASON_CREDENTIALS_REJECTED && message.contains(SAME_FILE) {
        SHARED_CREDENTIALS
    } else if reason == c::REASON_FORBIDDEN && message.contains(INSUFFICIENT_SCOPES) {
        LIMITED_TOKEN
    } else {
        reason
    }
}

/// The [`failure_cause`] of the condition Provisioned.
pub(crate) fn provisioning_cause(provisioned: &Condition) -> &str {
    failure_cause(&provisioned.reason, &provisioned.message)
}

/// The remedy for a cause that [`provisioning_cause`] has found for this proxy.
pub(crate) fn instance_remedy(cause: &str, proxy: &Scope) -> Remedy {
    if cause == c::REASON_PAUSED {
        return unpause_remedy(UNPAUSE, proxy);
    }
    provisioning_remedy(cause).into()
}

/// The remedy for a reason of Provisioned.
pub(crate) fn provisioning_remedy(reason: &str) -> &'static str {
    match reason {
        c::REASON_STOPPING | c::REASON_STOPPED => {
            "start the instance at its cloud. Otherwise it is replaced after unhealthyTimeoutSeconds, unless the proxy \
             is drained or many are stopped"
        },
        c::REASON_INSTANCE_NOT_FOUND => {
            "if the provider's credentials now belong to another account, put the old ones back. To move to that \
             account, delete the instances in the old one"
        },
        c::REASON_PROVISIONING => "the instance is replaced if it does not run by then",
        c::REASON_QUOTA_EXCEEDED => {
            "raise the quota, or add another zone to the pool's spec.placements. Changing the zone in its template instead \
             replaces all of its machines. The operator tries again every few minutes"
        },
        c::REASON_OUT_OF_STOCK => {
            "the cloud lacks stock, so a higher limit would not help. Let the pool's spec.placements list the present place \
             and then another zone or machineType, or change spec.placement of a single Proxy. The operator tries again every few minutes"
        },
        c::REASON_RATE_LIMITED => "wait until the cloud allows more requests",
        c::REASON_PROVIDER_ERROR => {
            "check that the cloud is up on its status page, and that the network lets the operator reach its API. The \
             operator keeps trying, and continues by itself when the cloud answers"
        },
        c::REASON_CREDENTIALS_REJECTED => {
            "renew the token or key that the operator's providers file names. With the chart, it is in the Secret of \
             providerCredentialsSecret"
        },
        SHARED_CREDENTIALS => {
            "give each cloud its own credentials file in the operator's providers file, as docs/fleet/two-clouds.md shows. \
             Then replace the credentials in the shared file, because another cloud has seen them"
        },
        LIMITED_TOKEN => {
            "the operator's token is not valid for Compute Engine, so no role can help. On GKE, turn on Workload Identity \
             for the cluster and its node pools. Elsewhere, give the provider a credentialsFile. See docs/providers/gcp.md"
        },
        // The clouds also forbid calls for a disabled API, a read-only token or a protected machine. Then the message
        // has the remedy.
        c::REASON_FORBIDDEN => {
            "do what the message says. If it only names a missing permission, grant that to the operator's cloud account"
        },
        c::REASON_INVALID_SPEC => {
            "change the spec as the message says. In a pool's template, that also replaces the machines that work"
        },
        c::REASON_INVALID_REFERENCE => "change the spec as the message says",
        c::REASON_NAME_TAKEN => "delete or rename the other instance with this name",
        c::REASON_UNKNOWN_PROVIDER => {
            "add the provider to the operator's providers file. Naming another one in a pool's template replaces all of its machines"
        },
        c::REASON_SECRET_NOT_FOUND => {
            "create the Secret in the message. If machines were made from it, give it its old content, because any other \
             replaces them"
        },
        c::REASON_SECRET_REF_NOT_PERMITTED => {
            "ask the owner of the Secret to do what the message says"
        },
        c::REASON_SECRET_FORBIDDEN => {
            "let both servers use the Secrets of the namespace. The message has the commands, and the operator then tries again by itself"
        },
        c::REASON_CLOUD_INIT_INVALID => {
            "correct the spec or its cloudInit as the message says. That also replaces the machines that were made from another cloudInit"
        },
        c::REASON_REPLACING
        | c::REASON_UNHEALTHY_TIMED_OUT
        | c::REASON_PROVISIONING_TIMED_OUT
        | c::REASON_PREEMPTED
        | c::REASON_INSTANCE_LOST => "the operator creates another instance",
        _ => "the operator tries again. If this lasts, look at its log",
    }
}

/// The remedy for a reason for which lease-apiserver refuses proxies. `site` is that of the lease.
pub(crate) fn denial_remedy(reason: Reason, scope: &Scope, site: Option<&str>) -> Remedy {
    match (reason, scope.command("uncordon")) {
        (Reason::Unhealthy, _) => Remedy::run(
            "see whether the proxies are still starting, or why they fail",
            scope.doctor_command(),
        ),
        (Reason::Unleasable, _) => Remedy::run(
            "raise maxLeases, or correct the field that doctor names",
            scope.doctor_command(),
        ),
        (Reason::CredentialsUnavailable, _) => Remedy::from(format!(
            "lease-apiserver needs a RoleBinding to the ClusterRole lease-apiserver-secrets in namespace {}, and the \
             Secret needs a username and a password. Its log says what is missing, see docs/fleet/credentials.md. \
             Another password in the Secret replaces the managed machines that use it",
            scope.namespace
        )),
        (Reason::Cordoned, Some(uncordon)) => Remedy::run(
            "when the work on the proxies is done, allow leases again",
            uncordon,
        ),
        (Reason::Draining, Some(uncordon)) => Remedy::run(
            "if you have drained them, they stay out of service and nothing replaces them. Otherwise wait for the \
             operator. To allow leases on them again",
            uncordon,
        ),
        (Reason::InCooldown, _) => Remedy::run(
            "wait, and crawl the site more slowly. After wrong reports, end the cooldowns",
            scope.forgive_command(site),
        ),
        (Reason::BudgetSpent, _) => Remedy::run(
            format!(
                "wait until midnight UTC, or raise budgetPerDay of {}. See where the money went",
                scope.group().describe()
            ),
            "kubectl px top --since 1d --by site,pool",
        ),
        _ => reason.remedy().into(),
    }
}
