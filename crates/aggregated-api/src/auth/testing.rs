//! An authenticator and an authorizer for tests.

use async_trait::async_trait;
use http::{HeaderMap, request};
use parking_lot::Mutex;

use super::{Attributes, AuthError, Authenticator, Authorizer, Decision, Origin, User};

/// Header that names the user for [`HeaderIdentity`].
pub const USER_HEADER: &str = "x-test-user";
/// Header that names a group, repeatable, for [`HeaderIdentity`].
pub const GROUP_HEADER: &str = "x-test-group";

/// Authenticates as the user in [`USER_HEADER`] and [`GROUP_HEADER`], without any proof.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeaderIdentity;

#[async_trait]
impl Authenticator for HeaderIdentity {
    async fn authenticate(
        &self,
        req: &request::Parts,
    ) -> Result<Option<(User, Origin)>, AuthError> {
        let values = |name| {
            req.headers
                .get_all(name)
                .iter()
                .filter_map(|value| value.to_str().ok())
        };
        let user = values(USER_HEADER).next().map(|name| User {
            name: name.to_owned(),
            groups: values(GROUP_HEADER).map(str::to_owned).collect(),
            ..User::default()
        });
        Ok(user.map(|user| (user, Origin::Direct)))
    }

    fn strip_credentials(&self, headers: &mut HeaderMap) {
        headers.remove(USER_HEADER);
        headers.remove(GROUP_HEADER);
    }
}

/// The requests that a rule of [`ListAuthorizer`] matches. `None` matches everything.
#[derive(Clone, Debug, Default)]
pub struct Pattern {
    /// User name.
    pub user: Option<String>,
    /// Verb.
    pub verb: Option<String>,
    /// Plural resource name, or the path of a request that is not for an API object.
    pub resource: Option<String>,
    /// Namespace.
    pub namespace: Option<String>,
}

impl Pattern {
    /// Matches the requests of `user`.
    pub fn user(user: &str) -> Self {
        Self {
            user: Some(user.to_owned()),
            ..Self::default()
        }
    }

    /// Matches only this verb.
    pub fn verb(mut self, verb: &str) -> Self {
        self.verb = Some(verb.to_owned());
        self
    }

    /// Matches only this resource or path.
    pub fn resource(mut self, resource: &str) -> Self {
        self.resource = Some(resource.to_owned());
        self
    }

    fn matches(&self, user: &User, attrs: &Attributes) -> bool {
        let (verb, resource, namespace) = match attrs {
            Attributes::Resource {
                verb,
                resource,
                namespace,
                ..
            } => (verb, resource, &**namespace),
            Attributes::NonResource { verb, path } => (verb, path, ""),
        };
        let fits = |wanted: &Option<String>, value: &str| {
            wanted.as_deref().is_none_or(|wanted| wanted == value)
        };
        fits(&self.user, &user.name)
            && fits(&self.verb, verb)
            && fits(&self.resource, resource)
            && fits(&self.namespace, namespace)
    }
}

/// Decides by the first rule that matches, and records all requests.
#[derive(Debug)]
pub struct ListAuthorizer {
    rules: Vec<(Pattern, Decision)>,
    otherwise: Decision,
    requests: Mutex<Vec<(User, Attributes)>>,
}

impl ListAuthorizer {
    /// Allows all requests that no rule denies.
    pub fn allow_all() -> Self {
        Self::otherwise(Decision::Allow)
    }

    /// Denies all requests that no rule allows.
    pub fn deny_all() -> Self {
        Self::otherwise(Decision::Deny(String::new()))
    }

    fn otherwise(otherwise: Decision) -> Self {
        Self {
            rules: Vec::new(),
            otherwise,
            requests: Mutex::default(),
        }
    }

    /// Adds a rule that allows requests.
    pub fn allow(mut self, pattern: Pattern) -> Self {
        self.rules.push((pattern, Decision::Allow));
        self
    }

    /// Adds a rule that denies requests, with a reason.
    pub fn deny(mut self, pattern: Pattern, reason: &str) -> Self {
        self.rules
            .push((pattern, Decision::Deny(reason.to_owned())));
        self
    }

    /// All requests so far, in order.
    pub fn requests(&self) -> Vec<(User, Attributes)> {
        self.requests.lock().clone()
    }
}

#[async_trait]
impl Authorizer for ListAuthorizer {
    async fn authorize(&self, user: &User, attrs: &Attributes) -> Result<Decision, AuthError> {
        self.requests.lock().push((user.clone(), attrs.clone()));
        let rule = self
            .rules
            .iter()
            .find(|(pattern, _)| pattern.matches(user, attrs));
        Ok(rule.map_or_else(|| self.otherwise.clone(), |(_, decision)| decision.clone()))
    }
}
