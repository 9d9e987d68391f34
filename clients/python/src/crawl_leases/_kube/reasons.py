"""What ends each reason for which a lease is denied.

`make manifests` generates this file from crates/crawl-api/src/lease/denial.rs.
"""

from enum import Enum, auto


class EndedBy(Enum):
    NOTHING = auto()
    RECOVERY = auto()
    REPAIR = auto()
    TIME = auto()
    RELEASE_IN_POOL = auto()
    RELEASE_FOR_TARGET = auto()
    ANY_RELEASE = auto()


ENDED_BY = {
    "SiteBlocked": EndedBy.NOTHING,
    "SelectorMismatch": EndedBy.NOTHING,
    "SessionExitGone": EndedBy.NOTHING,
    "OtherExit": EndedBy.NOTHING,
    "RotatingExit": EndedBy.NOTHING,
    "Draining": EndedBy.RECOVERY,
    "Surplus": EndedBy.RECOVERY,
    "Cordoned": EndedBy.RECOVERY,
    "Unleasable": EndedBy.REPAIR,
    "Unhealthy": EndedBy.RECOVERY,
    "CredentialsUnavailable": EndedBy.REPAIR,
    "SchemeMismatch": EndedBy.NOTHING,
    "TargetNotAllowed": EndedBy.NOTHING,
    "BudgetSpent": EndedBy.TIME,
    "InCooldown": EndedBy.TIME,
    "AtCapacity": EndedBy.RELEASE_IN_POOL,
    "ReservedForWaiters": EndedBy.RELEASE_IN_POOL,
    "AtTargetCapacity": EndedBy.RELEASE_FOR_TARGET,
    "AboveFairShare": EndedBy.RELEASE_IN_POOL,
    "Paced": EndedBy.TIME,
    "QuotaExceeded": EndedBy.ANY_RELEASE,
}

QUOTA_EXCEEDED = "QuotaExceeded"
