//! The fields of the status that say what the instance was made from.

use crawl_api::names;
use crawl_api::proxy::BuiltInTemplate;
use kube::ResourceExt;

use super::{Builder, Pass};
use crate::proxy::act::Effect;
use crate::proxy::built_in::{self, Template};
use crate::proxy::instance;
use crate::spec_hash;

impl Builder<'_> {
    /// Sets builtInTemplate and specHash.
    pub(super) fn set_origin(&mut self) {
        if self.status.provider_id.is_none() {
            self.status.built_in_template = None;
            self.status.spec_hash = None;
            return;
        }
        let Pass {
            proxy, observed, ..
        } = *self.pass;
        self.status.built_in_template = built_in_template(self.pass);
        if matches!(self.pass.effect, Effect::InstanceFound { .. }) {
            self.status.spec_hash = None;
        } else if let Some(tagged) = observed.instance.as_ref().and_then(instance::tagged_hash)
            && let Some(stored) = proxy.annotations().get(names::ANNOTATION_SPEC_HASH)
        {
            self.status.spec_hash = (*stored != tagged).then(|| stored.clone());
        }
    }
}

/// The built-in template that the instance has.
fn built_in_template(pass: &Pass<'_>) -> Option<BuiltInTemplate> {
    let Pass {
        proxy, observed, ..
    } = *pass;
    let request = observed.request.as_ref();
    let wanted = request.and_then(|request| Template::named(request.built_in_template?));
    if let Effect::InstanceFound { instance, .. } = pass.effect {
        // The provider may have returned the instance of an earlier, different request.
        let tagged = instance::tagged_hash(instance);
        let is_requested = tagged.is_none() || tagged == request.map(spec_hash::of_request);
        let template = wanted.filter(|_| is_requested)?;
        return Some(template.record(Some(built_in::version_of(template.text))));
    }
    let recorded = built_in::recorded(proxy);
    let template = if instance::has_hash_of_request(proxy, observed) {
        wanted?
    } else {
        Template::named(&recorded?.name)?
    };
    let equivalent = observed.equivalent_hash.as_ref();
    let version = equivalent
        .and_then(|it| it.template_version.clone())
        .or_else(|| recorded?.version.clone());
    Some(template.record(version))
}
