//! Finds the *binding* that a report is about: one assignment of a proxy to a lease. That need not be the present
//! one, because a report can arrive after its lease has left the proxy.

use aggregated_api::error::ApiError;
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::LeaseBinding;
use kube::ResourceExt;

use super::LeaseStrategy;
use crate::objects::lease::binding::Binding;
use crate::objects::lease::status;

pub(super) enum ReportedBinding {
    /// The lease still has this proxy. Only such a report can change the lease.
    Present(Binding),
    /// The lease showed this proxy when the report arrived, but has it no longer. Usually the lease has ended.
    Ended(Binding),
    /// The lease, or a deleted one with the same name and holder, had this proxy earlier.
    Past(Binding),
    /// The server does not remember that the lease has had this proxy, so the report does not count.
    Unknown,
}

impl ReportedBinding {
    pub(super) fn known(&self) -> Option<&Binding> {
        match self {
            Self::Present(binding) | Self::Ended(binding) | Self::Past(binding) => Some(binding),
            Self::Unknown => None,
        }
    }

    pub(super) fn is_present(&self) -> bool {
        matches!(self, Self::Present(_))
    }

    /// The binding, if the lease showed it when the report arrived.
    pub(super) fn into_latest(self) -> Option<Binding> {
        match self {
            Self::Present(binding) | Self::Ended(binding) => Some(binding),
            Self::Past(_) | Self::Unknown => None,
        }
    }
}

impl LeaseStrategy {
    /// Finds the binding that a report has `named` in `spec.binding`. A report that names none is about the proxy
    /// that the lease shows, and fails if there is none.
    pub(super) fn find_binding(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        named: Option<&LeaseBinding>,
    ) -> Result<ReportedBinding, ApiError> {
        let shown = Binding::of(lease, &*ctx.clock)
            .filter(|shown| named.is_none_or(|named| shown.is(named)));
        if let Some(binding) = shown {
            return Ok(if status::has_proxy(lease) {
                ReportedBinding::Present(binding)
            } else {
                ReportedBinding::Ended(binding)
            });
        }
        if named.is_none() {
            self.check_bound(lease, "reported on")?;
        }
        Ok(self
            .past_binding(lease, named)
            .map_or(ReportedBinding::Unknown, ReportedBinding::Past))
    }

    /// Reads the lease again for a repeated report, because the original may have taken its proxy while the repeat waited.
    pub(super) async fn catch_up_with_original(
        &self,
        ctx: &RequestCtx,
        lease: ProxyLease,
        reported: ReportedBinding,
    ) -> Result<(ProxyLease, ReportedBinding), ApiError> {
        let ReportedBinding::Present(binding) = reported else {
            return Ok((lease, reported));
        };
        let name = lease.name_any();
        let latest = self
            .leases
            .get_latest(&ctx.namespace, &name)
            .await?
            .filter(|latest| latest.uid() == lease.uid())
            .ok_or_else(|| ApiError::not_found(self.resource(), &name))?;
        if latest.binding() != lease.binding() || status::has_ended(&latest) {
            Ok((latest, ReportedBinding::Ended(binding)))
        } else {
            Ok((lease, ReportedBinding::Present(binding)))
        }
    }

    fn past_binding(&self, lease: &ProxyLease, named: Option<&LeaseBinding>) -> Option<Binding> {
        let namespace = lease.namespace().unwrap_or_default();
        let past = self
            .past_bindings
            .get(&namespace, &lease.name_any(), named)?;
        status::is_held_by(lease, &past.holder).then_some(past)
    }
}
