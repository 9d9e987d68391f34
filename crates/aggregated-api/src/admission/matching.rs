//! Decides which requests an admission policy, its binding or a webhook applies to, by their rules and label selectors.
//!
//! A [`Target`] is the operation, resource and namespace of a write. A [`Variant`] has its old and new object in one API version.

use std::collections::BTreeMap;

use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, NamedRuleWithOperations, ValidatingWebhook,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt};
use serde_json::Value;

use super::report::CheckKind;
use super::request::{Operation, Request, Target, Variant};

pub(super) type Labels = BTreeMap<String, String>;

/// Which rules of policies and webhooks a server enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Only rules that name its API group. Those for the group `*` are only reported.
    NamedRules,
    /// Also the validating rules for the group `*`, as kube-apiserver does.
    AllRules,
}

/// Everything that decides whether a webhook, or a policy with one binding, applies to a request.
#[derive(Clone, Copy)]
pub(super) struct Criteria<'a> {
    pub(super) kind: CheckKind,
    /// The matcher of the policy or webhook.
    pub(super) own: &'a Matcher,
    pub(super) binding: Option<&'a Matcher>,
    pub(super) mode: Mode,
}

impl<'a> Criteria<'a> {
    fn matchers(self) -> impl Iterator<Item = &'a Matcher> {
        std::iter::once(self.own).chain(self.binding)
    }

    /// The rules that name the group. It is enough if either the policy or its binding has one.
    fn named_rules(self) -> impl Iterator<Item = &'a Rule> {
        self.matchers()
            .flat_map(|matcher| matcher.rules.iter().flatten())
            .filter(|rule| rule.names_group())
    }

    /// Whether rules for the group `*` count. Mutating ones never do, because they would only fail.
    fn follows_wildcards(self) -> bool {
        self.mode == Mode::AllRules && !self.kind.is_mutating()
    }

    /// Whether any rule is enforced.
    pub(super) fn is_enforced(self) -> bool {
        self.follows_wildcards() || self.named_rules().next().is_some()
    }

    pub(super) fn selects_namespace(self, labels: &Labels) -> bool {
        self.matchers()
            .all(|matcher| matcher.namespaces.matches(labels))
    }

    /// The part of [`Self::matches`] that needs no object. `namespace` is `None` if its labels are not known.
    pub(super) fn may_match(self, target: &Target<'_>, namespace: Option<&Labels>) -> bool {
        // Even with the operation `*`, kube-apiserver does not give a delete to a mutating policy.
        if self.kind == CheckKind::MutatingPolicy && target.operation == Operation::Delete {
            return false;
        }
        (self.follows_wildcards() || self.named_rules().any(|rule| rule.covers(target)))
            && self
                .matchers()
                .all(|matcher| matcher.may_match(target, namespace))
    }

    /// If the request matches, returns its objects in the API version that the policy or webhook asks for. `namespace` has
    /// the labels of the request's namespace, and is `None` at cluster scope.
    pub(super) fn matches<'r>(
        self,
        request: &'r Request<'_>,
        namespace: Option<&Labels>,
    ) -> Option<&'r Variant> {
        if !self.may_match(&request.target, namespace) {
            return None;
        }
        if let Some(binding) = self.binding {
            binding.matches(request)?;
        }
        let is_named = || self.matchers().any(|matcher| matcher.names(request));
        self.own
            .matches(request)
            .filter(|_| self.follows_wildcards() || is_named())
    }
}

/// The rules and selectors of one policy, binding or webhook, reduced to the API group of this server.
pub(super) struct Matcher {
    /// A request must match one of these rules. `None` matches all requests.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    /// Whether a rule for one version of a resource also matches requests for its other versions.
    equivalent: bool,
    namespaces: Selector,
    objects: Selector,
}

impl Matcher {
    /// Keeps the rules for `group`. Returns `None` if no request for that group can match.
    pub(super) fn new(group: &str, resources: MatchResources) -> Option<Self> {
        let of_group = |rules: Vec<NamedRuleWithOperations>| -> Vec<Rule> {
            rules
                .into_iter()
                .filter(|rule| any_fits(rule.api_groups.as_deref(), group))
                .map(Rule)
                .collect()
        };
        let rules = resources
            .resource_rules
            .filter(|rules| !rules.is_empty())
            .map(of_group);
        if rules.as_ref().is_some_and(Vec::is_empty) {
            return None;
        }
        Some(Self {
            rules,
            excluded: of_group(resources.exclude_resource_rules.unwrap_or_default()),
            equivalent: resources.match_policy.as_deref() != Some("Exact"),
            namespaces: selector(resources.namespace_selector),
            objects: selector(resources.object_selector),
        })
    }

    /// Like [`Self::new`], for a webhook. A webhook without rules matches nothing.
    pub(super) fn of_webhook(group: &str, webhook: &ValidatingWebhook) -> Option<Self> {
        let declared = webhook.rules.clone().filter(|rules| !rules.is_empty())?;
        let rules = declared.into_iter().map(|rule| NamedRuleWithOperations {
            api_groups: rule.api_groups,
            api_versions: rule.api_versions,
            operations: rule.operations,
            resource_names: None,
            resources: rule.resources,
            scope: rule.scope,
        });
        let resources = MatchResources {
            exclude_resource_rules: None,
            match_policy: webhook.match_policy.clone(),
            namespace_selector: webhook.namespace_selector.clone(),
            object_selector: webhook.object_selector.clone(),
            resource_rules: Some(rules.collect()),
        };
        Self::new(group, resources)
    }

    /// Whether the rules and the `namespaceSelector` allow a match, as far as that is known without an object.
    fn may_match(&self, target: &Target<'_>, namespace: Option<&Labels>) -> bool {
        let has_rule = |rules: &Vec<Rule>| rules.iter().any(|rule| rule.covers(target));
        self.rules.as_ref().is_none_or(has_rule)
            && namespace.is_none_or(|labels| self.namespaces.matches(labels))
    }

    /// If the rules and the `objectSelector` match the request, returns its objects in the API version that the matching
    /// rule names.
    fn matches<'a>(&self, request: &'a Request<'_>) -> Option<&'a Variant> {
        let Variant {
            object, old_object, ..
        } = &request.requested;
        let is_selected = self.selects(object) || self.selects(old_object);
        if !is_selected || self.find(&self.excluded, request).is_some() {
            return None;
        }
        match &self.rules {
            None => Some(&request.requested),
            Some(rules) => self.find(rules, request),
        }
    }

    /// Whether a rule that names the group matches the request.
    fn names(&self, request: &Request<'_>) -> bool {
        self.rules.iter().flatten().any(|rule| {
            rule.names_group() && self.find(std::slice::from_ref(rule), request).is_some()
        })
    }

    /// Whether the `objectSelector` selects an object. A null object is only selected by an empty selector.
    fn selects(&self, object: &Value) -> bool {
        if self.objects.selects_all() {
            return true;
        }
        let labels = object["metadata"]["labels"]
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
        !object.is_null() && self.objects.matches(&labels.collect())
    }

    /// Finds the API version in which one of `rules` matches the request. The version of the request comes first.
    fn find<'a>(&self, rules: &[Rule], request: &'a Request<'_>) -> Option<&'a Variant> {
        let requested = &request.requested;
        if rules.iter().any(|rule| rule.matches(request, requested)) {
            return Some(requested);
        }
        if !self.equivalent {
            return None;
        }
        rules.iter().find_map(|rule| {
            request
                .equivalents
                .iter()
                .find(|variant| rule.matches(request, variant))
        })
    }
}

/// Converts a label selector. kube-apiserver stores only valid ones, so an error means an operator of a later Kubernetes.
/// Such a selector selects everything, because it is safer to check too much.
fn selector(selector: Option<LabelSelector>) -> Selector {
    Selector::try_from(selector.unwrap_or_default()).unwrap_or_else(|error| {
        tracing::warn!(%error, "a selector of a policy or webhook is not supported, and selects everything");
        Selector::default()
    })
}

/// A rule for the group of this server.
struct Rule(NamedRuleWithOperations);

impl Rule {
    /// Whether the rule has the name of the group. kube-apiserver allows no other group beside `*`.
    fn names_group(&self) -> bool {
        self.0.api_groups.iter().flatten().any(|group| group != "*")
    }

    /// Whether the rule names the scope, the operation and the resource of a request.
    fn covers(&self, target: &Target<'_>) -> bool {
        let is_in_scope = match self.0.scope.as_deref() {
            Some("Cluster") => target.namespace.is_empty(),
            Some("Namespaced") => !target.namespace.is_empty(),
            Some(_) | None => true,
        };
        // `*` matches no subresource, but `things/*` also matches `things` itself.
        let is_resource = |entry: &String| {
            let (resource, subresource) = entry.split_once('/').unwrap_or((entry, ""));
            fits(resource, target.resource) && fits(subresource, target.subresource)
        };
        is_in_scope
            && any_fits(self.0.operations.as_deref(), target.operation.name())
            && self.0.resources.iter().flatten().any(is_resource)
    }

    fn matches(&self, request: &Request<'_>, variant: &Variant) -> bool {
        let names = self.0.resource_names.as_deref().unwrap_or_default();
        let covers_name = names.is_empty() || names.iter().any(|name| name == request.name);
        self.covers(&request.target)
            && any_fits(self.0.api_versions.as_deref(), &variant.version)
            && covers_name
    }
}

/// Whether an entry of a rule names `value`, or is the wildcard.
fn fits(pattern: &str, value: &str) -> bool {
    pattern == "*" || pattern == value
}

fn any_fits(patterns: Option<&[String]>, value: &str) -> bool {
    patterns
        .unwrap_or_default()
        .iter()
        .any(|pattern| fits(pattern, value))
}
