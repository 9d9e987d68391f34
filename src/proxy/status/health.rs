//! The part of a Proxy's status that comes from the health engine, which probes all proxies in the
//! background. Its *verdict* is the result of these probes. `self.pass` is the present
//! reconciliation.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::logins::LoginKind;

use super::Builder;
use crate::health::{CorrelatedFailure, ExitLocation, HealthVerdict, OutdatedLogins};
use crate::proxy::cloud_init_errors;
use crate::proxy::failure::Source;

impl Builder<'_> {
    /// Sets the condition Healthy and the results of the probes.
    pub(super) fn set_healthy(&mut self) {
        let observed = self.pass.observed;
        if self.status.endpoint.is_none() {
            self.clear_probe_results();
            let message = "there is no address to probe";
            self.set(ConditionUpdate::new(
                c::HEALTHY,
                None,
                c::REASON_NO_ENDPOINT,
                message,
            ));
            return;
        }
        if !self.is_endpoint_unchanged() {
            self.clear_probe_results();
            self.set_probe_pending();
            return;
        }
        let Some(verdict) = &observed.verdict else {
            // After a restart, the health engine starts from the present condition.
            if !self.has(c::HEALTHY) {
                self.set_probe_pending();
            }
            return;
        };
        self.copy_probe_results(verdict);
        self.set(self.healthy_condition(verdict));
    }

    fn set_probe_pending(&mut self) {
        let message = "waiting for probe results";
        self.set(ConditionUpdate::new(
            c::HEALTHY,
            None,
            c::REASON_PROBE_PENDING,
            message,
        ));
    }

    /// Copies what the probes have measured into the fields of the status.
    fn copy_probe_results(&mut self, verdict: &HealthVerdict) {
        // Without `..`, so that a new field cannot be forgotten here.
        let HealthVerdict {
            healthy: _,
            reason: _,
            message: _,
            exit_ip,
            location: ExitLocation { country, asn },
            latency,
            probe_bytes,
            since: _,
            flapping: _,
            is_open: _,
            outdated_logins: _,
            correlated_failure: _,
            last_probe,
        } = verdict;
        let proxy = self.pass.proxy;
        self.status.country = if proxy.spec.exit.is_static() {
            country.clone()
        } else {
            // At a gateway each probe has another exit, and checks that it is in the expected country.
            let expect = proxy.spec.health_check.expect.as_ref();
            expect.and_then(|expect| expect.country.clone())
        };
        self.status.asn = *asn;
        self.status
            .probe_target
            .clone_from(&self.pass.observed.probe_target);
        self.status.exit_ip.clone_from(exit_ip);
        self.status.latency_milliseconds =
            latency.map(|latency| i64::try_from(latency.as_millis()).unwrap_or(i64::MAX));
        self.status.probe_bytes = probe_bytes.map(i64::from);
        self.status.last_health_check_time = last_probe.map(c::api_time);
    }

    /// The condition Healthy for a verdict. An error of cloud-init replaces its reason.
    fn healthy_condition(&self, verdict: &HealthVerdict) -> ConditionUpdate {
        let has_other_key = verdict.reason == c::REASON_PROXY_AUTH_FAILED
            && self.pass.proxy.present_login_kind() == LoginKind::PerLease;
        let message = if has_other_key {
            "the proxy refuses the login, so it has another key than the Secret of spec.auth"
        } else {
            verdict.message.as_str()
        };
        let Some(line) = &self.pass.observed.cloud_init_error else {
            return ConditionUpdate::new(c::HEALTHY, verdict.healthy, &verdict.reason, message);
        };
        let with_error = cloud_init_errors::append(message, line);
        ConditionUpdate::new(
            c::HEALTHY,
            verdict.healthy,
            c::REASON_BOOTSTRAP_FAILED,
            with_error,
        )
    }

    /// Whether the new status has the same endpoint as the old one. Only then do the probe results apply to it.
    fn is_endpoint_unchanged(&self) -> bool {
        self.status.endpoint.as_ref() == self.pass.proxy.endpoint()
    }

    fn clear_probe_results(&mut self) {
        self.status.exit_ip = None;
        self.status.country = None;
        self.status.asn = None;
        self.status.latency_milliseconds = None;
        self.status.probe_bytes = None;
        self.status.last_health_check_time = None;
    }

    /// Sets the conditions Flapping, Open, LoginsOutdated and FailureCorrelated. They exist only while they are true.
    pub(super) fn set_findings_of_probes(&mut self) {
        let is_probed = self.status.endpoint.is_some() && self.is_endpoint_unchanged();
        if !is_probed {
            for finding in [c::FLAPPING, c::OPEN, c::LOGINS_OUTDATED, c::CORRELATED] {
                self.remove(finding);
            }
            return;
        }
        let observed = self.pass.observed;
        let Some(verdict) = &observed.verdict else {
            // The health engine does not know the proxy yet, as after a restart, so the conditions stay.
            return;
        };
        if verdict.flapping {
            let message = "the proxy changed between healthy and unhealthy more than five times within \
                           ten minutes; changes are shown at most once a minute";
            let reason = c::REASON_FREQUENT_TRANSITIONS;
            self.set(ConditionUpdate::new(c::FLAPPING, true, reason, message));
        } else {
            self.remove(c::FLAPPING);
        }
        if verdict.is_open {
            let message = "a request without a password has passed, so everybody who can reach the proxy can use it";
            let reason = c::REASON_NO_PASSWORD_NEEDED;
            self.set(ConditionUpdate::new(c::OPEN, true, reason, message));
        } else {
            self.remove(c::OPEN);
        }
        if let Some(OutdatedLogins { reason, message }) = &verdict.outdated_logins {
            let update = ConditionUpdate::new(c::LOGINS_OUTDATED, true, reason, message.as_str());
            self.set(update);
        } else {
            self.remove(c::LOGINS_OUTDATED);
        }
        // An unconfirmed check does not keep an instance that has never passed a probe.
        let correlated = verdict.correlated_failure.as_ref().filter(|it| {
            it.reason != c::REASON_CHECK_UNCONFIRMED || !self.pass.proxy.is_unproven()
        });
        if let Some(CorrelatedFailure { reason, message }) = correlated {
            let update = ConditionUpdate::new(c::CORRELATED, true, reason, message.as_str());
            self.set(update);
        } else {
            self.remove(c::CORRELATED);
        }
    }

    /// Sets the condition LoginsOutdated if the key of a machine with `auth.perLease` cannot be read. The operator needs
    /// that key to sign the list that tells the machine which logins are live.
    pub(super) fn set_missing_key(&mut self) {
        let observed = self.pass.observed;
        let needs_lists =
            self.status.login == Some(LoginKind::PerLease) && self.status.endpoint.is_some();
        let has_key = observed.is_monitored || observed.instance_credentials.is_some();
        let failure = observed.secrets_failure.as_ref().or(self.pass.failure);
        if needs_lists
            && !has_key
            && let Some(failure) = failure.filter(|it| it.source == Source::Secret)
        {
            let message = format!(
                "the operator cannot sign the list of live logins, so ended leases may still work: {}",
                failure.message
            );
            self.set(ConditionUpdate::new(
                c::LOGINS_OUTDATED,
                true,
                failure.reason,
                message,
            ));
        }
    }
}
