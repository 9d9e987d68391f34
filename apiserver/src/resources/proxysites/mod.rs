//! The resource `proxysites`: the ceilings and the block that an owner sets for a site.
//!
//! Users write the spec, and the allocator follows it at once. `controllers/sites.rs` writes the status.

use std::net::IpAddr;
use std::sync::Arc;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{
    Collection, CreatePlan, CreateStrategy, DeleteStrategy, RequestCtx, Resource, TxnExtras,
    UpdateStrategy,
};
use async_trait::async_trait;
use crawl_api::site::{self, ProxySite, ProxySiteSpec};
use crawl_api::target;
use kube::ResourceExt;

use super::{memory_share, metadata_size};
use crate::allocator::sites::{MAX_LEARNED_SITES, SiteLimits};
use crate::controllers::ControllerContext;
use crate::objects::{site_fields, target_domain};

/// The most `ProxySite` objects in a namespace. It is twice the number of sites whose rates the server learns, so that
/// the objects which the server creates for those leave room for the objects of users.
const MAX_SITES: usize = 2 * MAX_LEARNED_SITES;
/// The lowest ceiling is one request in 1000 seconds.
const MIN_CEILING: f64 = 0.001;
const MAX_CEILING: f64 = 1_000_000.0;

/// Implements the verbs of `proxysites`. aggregated-api calls it for each request.
struct SiteStrategy {
    context: ControllerContext,
    sites: Collection<ProxySite>,
}

pub fn resource(context: &ControllerContext) -> Resource<ProxySite> {
    let sites = context.collections.sites.clone();
    let strategy = Arc::new(SiteStrategy {
        context: context.clone(),
        sites: sites.clone(),
    });
    Resource::new(sites)
        .create(Arc::<SiteStrategy>::clone(&strategy))
        .update(Arc::<SiteStrategy>::clone(&strategy))
        .delete(strategy)
}

impl SiteStrategy {
    /// The hook that gives the allocator the new limits when the write is committed. `limits` is `None` for a
    /// deletion.
    fn extras(&self, ctx: &RequestCtx, site: &ProxySite, limits: Option<SiteLimits>) -> TxnExtras {
        if ctx.dry_run {
            return TxnExtras::default();
        }
        let key = site_fields::key(site);
        TxnExtras::with_hook(self.context.allocator.write_site(key, limits))
    }
}

/// Checks that the object is named after a registrable domain.
fn validate_name(site: &ProxySite) -> Option<FieldError> {
    let generates_name = site.metadata.generate_name.as_deref().unwrap_or_default() != "";
    let name = site.name_any();
    let domain = target_domain::registrable(&site::domain_of(&name));
    let detail = match domain.or_else(|_| target_domain::registrable(&name)) {
        Ok(domain) if !generates_name && site::name_of(&domain) == name => return None,
        Ok(domain) if !generates_name => format!(
            "must be {}: limits apply to the registrable domain of a site, with all its hosts",
            site::name_of(&domain)
        ),
        Ok(_) | Err(_) => "must be the domain of the site, such as example.com".to_owned(),
    };
    Some(FieldError::invalid("metadata.name", &name, &detail))
}

fn validate_ceilings(spec: &ProxySiteSpec) -> Vec<FieldError> {
    let ceilings = [
        ("spec.maxRequestsPerSecond", spec.max_requests_per_second),
        (
            "spec.maxRequestsPerSecondPerExit",
            spec.max_requests_per_second_per_exit,
        ),
    ];
    let detail = format!(
        "must be between {MIN_CEILING} and {MAX_CEILING}: leave it out for no ceiling, or set spec.blocked to allow no requests"
    );
    let invalid = ceilings.into_iter().filter_map(|(field, rate)| {
        let rate = rate.filter(|rate| !(MIN_CEILING..=MAX_CEILING).contains(&rate.0))?;
        Some(FieldError::invalid(field, &rate, &detail))
    });
    let has_no_effect =
        spec.share_timeout_seconds.is_some() && ceilings.iter().all(|(_, rate)| rate.is_none());
    let timeout = has_no_effect.then(|| {
        let detail = "needs spec.maxRequestsPerSecond or spec.maxRequestsPerSecondPerExit";
        FieldError::forbidden("spec.shareTimeoutSeconds", detail)
    });
    invalid.chain(timeout).collect()
}

#[async_trait]
impl CreateStrategy<ProxySite> for SiteStrategy {
    fn prepare(&self, _: &RequestCtx, site: &mut ProxySite) -> Result<(), ApiError> {
        site.status = None;
        Ok(())
    }

    fn validate_size(&self, site: &ProxySite) -> Vec<FieldError> {
        metadata_size::validate(&site.metadata, None)
    }

    fn validate(&self, _: &RequestCtx, site: &ProxySite) -> Vec<FieldError> {
        let mut errors = validate_ceilings(&site.spec);
        errors.extend(validate_name(site));
        errors
    }

    async fn plan(
        &self,
        ctx: &RequestCtx,
        object: ProxySite,
        existing: Option<ProxySite>,
    ) -> Result<CreatePlan<ProxySite>, ApiError> {
        // If the name is taken, the server refuses the create.
        if existing.is_some() {
            return Ok(CreatePlan::write(object));
        }
        let number = self.sites.counts(&ctx.namespace).all;
        if number >= MAX_SITES {
            let why = format!(
                "namespace {:?} has {number} ProxySites, which is the limit: delete some",
                ctx.namespace
            );
            let name = object.name_any();
            return Err(ApiError::forbidden(self.sites.resource(), &name, &why));
        }
        memory_share::check_create(&self.context, ctx, &object).await?;
        let domain = site::domain_of(&object.name_any());
        // Below a public suffix such as `co.uk`, each subdomain is a site of its own.
        let is_public_suffix = domain.parse::<IpAddr>().is_err()
            && target::domain_of(&format!("a.{domain}")) != domain;
        if is_public_suffix {
            ctx.warn(format!(
                "{domain} is a public suffix, so this object covers only this very host and no site below it: create one \
                 for each site"
            ));
        }
        Ok(CreatePlan::Write {
            extras: self.extras(ctx, &object, Some(site_fields::limits(&object))),
            object,
            response: None,
        })
    }
}

#[async_trait]
impl UpdateStrategy<ProxySite> for SiteStrategy {
    fn prepare(
        &self,
        _: &RequestCtx,
        new: &mut ProxySite,
        old: &ProxySite,
    ) -> Result<(), ApiError> {
        new.status.clone_from(&old.status);
        Ok(())
    }

    fn validate_size(&self, new: &ProxySite, old: &ProxySite) -> Vec<FieldError> {
        metadata_size::validate(&new.metadata, Some(&old.metadata))
    }

    fn validate(&self, _: &RequestCtx, new: &ProxySite, _: &ProxySite) -> Vec<FieldError> {
        validate_ceilings(&new.spec)
    }

    async fn plan(
        &self,
        ctx: &RequestCtx,
        new: &ProxySite,
        old: &ProxySite,
    ) -> Result<TxnExtras, ApiError> {
        memory_share::check_update(&self.context, ctx, new, old).await?;
        Ok(self.extras(ctx, new, Some(site_fields::limits(new))))
    }
}

#[async_trait]
impl DeleteStrategy<ProxySite> for SiteStrategy {
    async fn plan(&self, ctx: &RequestCtx, old: &ProxySite) -> Result<TxnExtras, ApiError> {
        Ok(self.extras(ctx, old, None))
    }
}
