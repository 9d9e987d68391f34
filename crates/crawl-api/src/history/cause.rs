//! Why a machine was given up. The log, the events, the metrics and the history all use these names.

use std::fmt;

/// Why a machine was given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum EndCause {
    /// The cloud took it back.
    Preempted,
    /// Somebody other than the operator deleted it.
    InstanceLost,
    /// Somebody stopped it, and did not start it again in time.
    Stopped,
    /// Its probes failed for too long.
    UnhealthyTimedOut,
    /// It did not run in time.
    ProvisioningTimedOut,
    /// It got the address of a machine that had just failed.
    AddressReissued,
    /// It never passed a probe, and its pool tried another placement.
    FailedBoot,
    /// Its pool moved its member to another placement.
    NoCapacity,
    /// A site had banned its address.
    Banned,
    /// The spec of its Proxy, or the template of its pool, asks for another machine.
    SpecChanged,
    /// A Secret that it was built from has changed.
    SecretChanged,
    /// An entry of its pool's `replaceRequests` applied to it.
    Requested,
    /// It reached its pool's `maxAgeSeconds`.
    MaxAge,
    /// Its password reached `auth.rotateSeconds`.
    PasswordRotated,
    /// Its pool no longer needed it.
    ScaledDown,
    /// Its pool was deleted.
    PoolDeleted,
    /// Somebody deleted its Proxy.
    Deleted,
    /// Its Proxy was deleted, and left it running.
    Abandoned,
}

impl EndCause {
    /// All causes.
    pub const ALL: [Self; 18] = [
        Self::Preempted,
        Self::InstanceLost,
        Self::Stopped,
        Self::UnhealthyTimedOut,
        Self::ProvisioningTimedOut,
        Self::AddressReissued,
        Self::FailedBoot,
        Self::NoCapacity,
        Self::Banned,
        Self::SpecChanged,
        Self::SecretChanged,
        Self::Requested,
        Self::MaxAge,
        Self::PasswordRotated,
        Self::ScaledDown,
        Self::PoolDeleted,
        Self::Deleted,
        Self::Abandoned,
    ];

    /// The cause with this name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.as_str() == name)
    }

    /// The name in the API, the log and the metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Preempted => "Preempted",
            Self::InstanceLost => "InstanceLost",
            Self::Stopped => "Stopped",
            Self::UnhealthyTimedOut => "UnhealthyTimedOut",
            Self::ProvisioningTimedOut => "ProvisioningTimedOut",
            Self::AddressReissued => "AddressReissued",
            Self::FailedBoot => "FailedBoot",
            Self::NoCapacity => "NoCapacity",
            Self::Banned => "Banned",
            Self::SpecChanged => "SpecChanged",
            Self::SecretChanged => "SecretChanged",
            Self::Requested => "Requested",
            Self::MaxAge => "MaxAge",
            Self::PasswordRotated => "PasswordRotated",
            Self::ScaledDown => "ScaledDown",
            Self::PoolDeleted => "PoolDeleted",
            Self::Deleted => "Deleted",
            Self::Abandoned => "Abandoned",
        }
    }

    /// What has happened to the machine, as a clause.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Preempted => "the cloud stopped the machine or took it back",
            Self::InstanceLost => "the machine was deleted at the cloud, and not by the operator",
            Self::Stopped => {
                "the machine was stopped at the cloud for longer than unhealthyTimeoutSeconds"
            },
            Self::UnhealthyTimedOut => "the probes failed for longer than unhealthyTimeoutSeconds",
            Self::ProvisioningTimedOut => {
                "the machine did not run within provisioningTimeoutSeconds"
            },
            Self::AddressReissued => "the machine got the address of one that had just failed",
            Self::FailedBoot => "the machine never passed a probe, so the pool tried another",
            Self::NoCapacity => "the placement gave no working machine, or was removed or paused",
            Self::Banned => "a site banned the address, and the pool has replaceBanned",
            Self::SpecChanged => "the pool's template or the Proxy asks for another machine",
            Self::SecretChanged => "a Secret of cloudInit or auth has changed",
            Self::Requested => "kubectl px replace, or an entry of replaceRequests, asked for it",
            Self::MaxAge => "the member reached the pool's maxAgeSeconds",
            Self::PasswordRotated => "the password reached auth.rotateSeconds",
            Self::ScaledDown => "the pool had more members than it needed",
            Self::PoolDeleted => "the pool was deleted",
            Self::Deleted => "somebody deleted the Proxy",
            Self::Abandoned => {
                "the Proxy was deleted with deletionPolicy Abandon, so the machine may still run"
            },
        }
    }

    /// Whether the machine or its address has failed. All other ends were asked for.
    pub fn is_failure(self) -> bool {
        match self {
            Self::Preempted
            | Self::InstanceLost
            | Self::Stopped
            | Self::UnhealthyTimedOut
            | Self::ProvisioningTimedOut
            | Self::AddressReissued
            | Self::FailedBoot
            | Self::NoCapacity
            | Self::Banned => true,
            Self::SpecChanged
            | Self::SecretChanged
            | Self::Requested
            | Self::MaxAge
            | Self::PasswordRotated
            | Self::ScaledDown
            | Self::PoolDeleted
            | Self::Deleted
            | Self::Abandoned => false,
        }
    }
}

impl fmt::Display for EndCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
