//! Why a proxy cannot be leased: the reasons in `details.causes` of a refused create.
//!
//! This is the only table of these reasons. The server and all clients take their behaviour from its columns, so a new
//! reason needs a row here and no change in a client. `make manifests` writes the copies for Python and JavaScript.
//!
//! The *candidates* of a lease are the proxies that its pool and its selector match.

use std::time::Duration;

use kube::core::Status;

use super::REASON_NO_PROXY_AVAILABLE;
use crate::proxy::NotAccepting;

/// What has to happen before a [`Reason`] no longer applies.
///
/// This enum is exhaustive on purpose: a client must decide what it does about each value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EndedBy {
    /// A lease on a proxy of the same pool ends.
    ReleaseInPool,
    /// A lease for the same site ends.
    ReleaseForTarget,
    /// Any lease of the same pod or namespace ends.
    AnyRelease,
    /// Time passes. No release makes it sooner.
    Time,
    /// The proxy accepts leases again, or a new proxy takes its place.
    Recovery,
    /// The owner of the proxies corrects their configuration. A new proxy would have the same fault.
    Repair,
    /// Waiting does not help. The lease has to ask for something else.
    Nothing,
}

/// What a [`Reason`] means for the demand of a pool. If the candidates of a lease have
/// different reasons, the variant that comes last in this enum counts.
///
/// This enum is exhaustive on purpose: the demand must count each value somewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortage {
    /// The proxy cannot serve the lease, whatever other leases do.
    Unusable,
    /// The spec of the proxy does not fit the lease. Further members of its pool would have the same.
    Mismatch,
    /// The site refuses exits. It would probably refuse more proxies, too.
    Cooldown,
    /// Other leases use the proxy.
    InUse,
}

/// Defines [`Reason`], a constant for each name, and a method for each column of the table below.
macro_rules! reasons {
    ($($reason:ident, $constant:ident: $ended_by:ident, $shortage:ident, $meaning:literal, $remedy:literal;)*) => {
        $(
            #[doc = concat!("The name of [`Reason::", stringify!($reason), "`] in the API.")]
            pub const $constant: &str = stringify!($reason);
        )*

        /// Why a lease may not use a proxy.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $(#[doc = $meaning] $reason,)*
        }

        impl Reason {
            /// All reasons, in the order in which the server checks them.
            pub const ALL: &[Self] = &[$(Self::$reason),*];

            /// The name in the API, such as `AtCapacity`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$reason => $constant,)* }
            }

            /// What has to happen before the reason no longer applies.
            pub fn ended_by(self) -> EndedBy {
                match self { $(Self::$reason => EndedBy::$ended_by,)* }
            }

            /// What the reason means for the demand of a pool.
            pub fn shortage(self) -> Shortage {
                match self { $(Self::$reason => Shortage::$shortage,)* }
            }

            /// What is the matter with the proxy, as a phrase that can follow a colon.
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$reason => $meaning,)* }
            }

            /// What a user can do, as a sentence without the final full stop.
            pub fn remedy(self) -> &'static str {
                match self { $(Self::$reason => $remedy,)* }
            }
        }
    };
}

// Each row has the variant and the constant for its name, then its `EndedBy` and its `Shortage`,
// then its meaning, and last its remedy.
reasons! {
    SiteBlocked, SITE_BLOCKED: Nothing, Mismatch,
        "a ProxySite blocks this target",
        "Ask the pool's owner why the site is forbidden. kubectl get proxysites shows it under BLOCKED, in the namespace of the proxies or in yours";
    SelectorMismatch, SELECTOR_MISMATCH: Nothing, Mismatch,
        "in the pool, but without the labels that the selector asks for",
        "Select labels that the members of the pool have. kubectl px pool list shows them";
    SessionExitGone, SESSION_EXIT_GONE: Nothing, Unusable,
        "the exit of the session does not exist any more",
        "No proxy has the exit of the session any more: use sessionPolicy Preferred to get another one";
    // Waiting never makes these proxies usable. The session's own proxy is refused for another reason, which may end.
    OtherExit, OTHER_EXIT: Nothing, Unusable,
        "not the exit of the session, which sessionPolicy Required or sessionWaits wants",
        "The session accepts only its own exit: use waitSeconds to wait for it, or sessionPolicy Preferred without \
         sessionWaits to get another one meanwhile";
    RotatingExit, ROTATING_EXIT: Nothing, Mismatch,
        "another exit for each connection, so no session can keep it",
        "A gateway with exit.mode Rotating cannot keep the exit of a session: use another pool, or no session";
    Draining, DRAINING: Recovery, Unusable,
        "being drained or deleted",
        "Wait for the proxies that replace them. If you drained them yourself, run kubectl px uncordon";
    Surplus, SURPLUS: Recovery, Unusable,
        "the pool has shrunk, and deletes these when their leases have ended",
        "Raise the replicas of the pool to use them again. An AutoScaler does that when crawlers need them";
    Cordoned, CORDONED: Recovery, Unusable,
        "cordoned",
        "Run kubectl px uncordon when the work on them is done";
    Unleasable, UNLEASABLE: Repair, Unusable,
        "maxLeases is 0, or the Proxy cannot be read",
        "Raise maxLeases, or correct the field that kubectl px doctor names";
    Unhealthy, UNHEALTHY: Recovery, Unusable,
        "the last probes failed, or none has succeeded yet",
        "Wait if the proxies are new. Otherwise kubectl px doctor PROXY shows why the probes fail";
    CredentialsUnavailable, CREDENTIALS_UNAVAILABLE: Repair, Unusable,
        "the Secret with the credentials cannot be used",
        "Correct the Secret of spec.auth, and let lease-apiserver read it";
    SchemeMismatch, SCHEME_MISMATCH: Nothing, Mismatch,
        "none of the requested schemes",
        "Ask for a scheme that the proxies have";
    TargetNotAllowed, TARGET_NOT_ALLOWED: Nothing, Mismatch,
        "not allowed for this target",
        "Change allowedTargets or deniedTargets, or use another pool";
    BudgetSpent, BUDGET_SPENT: Time, Mismatch,
        "your namespace has spent the pool's budgetPerDay",
        "Wait until midnight UTC, or raise budgetPerDay. kubectl px top --since 1d --by site,pool shows where the money went";
    InCooldown, IN_COOLDOWN: Time, Cooldown,
        "the exit IP is in cooldown for this site, because of a ban or by request",
        "Wait, and crawl the site more slowly. After a wrong report, run kubectl px forgive";
    AtCapacity, AT_CAPACITY: ReleaseInPool, InUse,
        "every slot is taken",
        "Add proxies, or raise maxLeases";
    ReservedForWaiters, RESERVED_FOR_WAITERS: ReleaseInPool, InUse,
        "the free slots are reserved for leases that wait",
        "Add proxies, or wait in line with waitSeconds";
    AtTargetCapacity, AT_TARGET_CAPACITY: ReleaseForTarget, InUse,
        "the exit IP has maxLeasesPerTarget leases for this target",
        "Unless the site bans other exits: add proxies, or raise maxLeasesPerTarget";
    AboveFairShare, ABOVE_FAIR_SHARE: ReleaseInPool, InUse,
        "your namespace has its share of the pool, or of its exits for the target, and the last free ones are kept for others",
        "Release leases of your namespace, or ask the owner of the pool for more proxies";
    Paced, PACED: Time, Cooldown,
        "this target has refused most exits, so exits are leased slowly for it",
        "Let leases wait with waitSeconds, and report successes";
    // This is the cause of a response with status 403. A `LeaseReview` gives it for the proxies that are free.
    QuotaExceeded, QUOTA_EXCEEDED: AnyRelease, InUse,
        "the namespace or the pod may have no more leases",
        "Release leases, or raise the limit";
}

impl Reason {
    /// The reason with this name in the API. A newer server may send names that this table does not have.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|reason| reason.name() == name)
    }
}

impl From<NotAccepting> for Reason {
    fn from(cause: NotAccepting) -> Self {
        match cause {
            NotAccepting::Draining => Self::Draining,
            NotAccepting::Surplus => Self::Surplus,
            NotAccepting::Cordoned => Self::Cordoned,
            NotAccepting::Unleasable => Self::Unleasable,
            NotAccepting::Unhealthy => Self::Unhealthy,
            NotAccepting::CredentialsUnavailable => Self::CredentialsUnavailable,
        }
    }
}

/// A create that was refused because no proxy is free or a quota is used up, as a client sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseDenial {
    /// The reasons that exclude the candidates. There is none if the pool has no proxy yet.
    pub reasons: Vec<Reason>,
    /// Whether a newer server has also given a reason that [`Reason`] does not have.
    pub has_unknown_reason: bool,
    /// When the server expects that another attempt succeeds.
    pub retry_after: Option<Duration>,
}

impl LeaseDenial {
    /// A denial for these reasons.
    pub fn new(reasons: impl IntoIterator<Item = Reason>, retry_after: Option<Duration>) -> Self {
        Self {
            reasons: reasons.into_iter().collect(),
            has_unknown_reason: false,
            retry_after,
        }
    }

    /// Reads the response to a create. Returns `None` for any other refusal, such as a missing permission.
    pub fn from_status(status: &Status) -> Option<Self> {
        let details = status.details.as_ref();
        let causes = details.map_or(&[][..], |details| &details.causes);
        let retry_after = details
            .map(|details| Duration::from_secs(details.retry_after_seconds.into()))
            .filter(|time| !time.is_zero());
        let known_reasons = causes
            .iter()
            .filter_map(|cause| Reason::named(&cause.reason));
        let mut denial = Self::new(known_reasons, retry_after);
        denial.has_unknown_reason = denial.reasons.len() < causes.len();
        match status.code {
            409 if status.reason == REASON_NO_PROXY_AVAILABLE => Some(denial),
            403 if denial.has(Reason::QuotaExceeded) => Some(denial),
            _ => None,
        }
    }

    /// Whether this reason excludes a candidate.
    pub fn has(&self, reason: Reason) -> bool {
        self.reasons.contains(&reason)
    }

    /// Whether this event would end the reason that excludes some candidate.
    pub fn is_ended_by(&self, event: EndedBy) -> bool {
        self.reasons.iter().any(|reason| reason.ended_by() == event)
    }

    /// Whether no candidate will ever serve the lease, however long it waits.
    pub fn is_permanent(&self) -> bool {
        self.has_only(|reason| reason.ended_by() == EndedBy::Nothing)
    }

    /// Whether a lease has a chance to get a proxy within `wait`.
    pub fn may_end_within(&self, wait: Duration) -> bool {
        // Two reasons can end before `retry_after`: `Paced` when another lease reports a success, and `BudgetSpent` when
        // somebody raises the budget.
        let cannot_end_early = |reason: Reason| {
            matches!(reason.ended_by(), EndedBy::Time | EndedBy::Nothing)
                && !matches!(reason, Reason::Paced | Reason::BudgetSpent)
        };
        let ends_late = self.retry_after.is_some_and(|time| time > wait);
        let is_hopeless = self.is_permanent() || (ends_late && self.has_only(cannot_end_early));
        !is_hopeless
    }

    /// Whether the denial has reasons, all of them are known, and `applies` accepts each one.
    fn has_only(&self, applies: impl Fn(Reason) -> bool) -> bool {
        !self.has_unknown_reason
            && !self.reasons.is_empty()
            && self.reasons.iter().copied().all(applies)
    }
}

#[cfg(test)]
mod tests;
