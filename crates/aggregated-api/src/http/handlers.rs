//! Passes a request for an API object or collection to its handler, after it has been authenticated and authorized.
//!
//! [`route_check`] first refuses paths and verbs that the resource does not have. Then a batch goes to [`super::batch`], a
//! watch is started here, and every other request becomes a [`Call`].

mod call;
mod route_check;

use std::sync::Arc;

use http::Method;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::call::Call;
use self::route_check::check_route;
use super::admission::validation;
use super::request::{ResourceRequest, ShutdownToken};
use super::response::HandlerResult;
use super::router::{AuthorizedRequest, RegisteredKind, Router};
use super::watch::{self, EventEncoder, InitialEvents};
use crate::error::ApiError;
use crate::options::{FieldSelector, ListOptions};
use crate::registry::context::RequestCtx;
use crate::registry::resource::{SCALE, StoredResource};
use crate::registry::watch::Watcher;
use crate::registry::write::Part;

impl Router {
    /// Handles a request for an API object or collection: as a batch, as a watch, or as a [`Call`].
    pub(super) async fn resource(
        &self,
        request: &ResourceRequest,
        authorized: AuthorizedRequest,
    ) -> HandlerResult {
        let served = self
            .kinds
            .get(request)
            .ok_or_else(ApiError::unknown_resource)?;
        let RegisteredKind { kind, description } = served;
        let subresource = check_route(request, kind.info(), description)?;
        if request.is_batch() && description.batched.contains(&&*request.subresource) {
            return Box::pin(self.batch(served, request, &authorized)).await;
        }
        if request.verb == "watch" {
            if authorized.parts.method != Method::GET {
                return Err(ApiError::method_not_allowed());
            }
            // A kind whose objects are computed cannot be watched.
            let stored = Arc::clone(kind)
                .stored()
                .ok_or_else(ApiError::method_not_allowed)?;
            return self.watch(&stored, request, authorized).await;
        }
        let admission = self.admission.as_ref();
        let validation = admission
            .and_then(|admission| validation(admission, request, &authorized, self.max_values));
        let AuthorizedRequest {
            info,
            parts,
            body,
            user,
            deadline,
            representation,
            warnings,
        } = authorized;
        let call = Call {
            resource: kind,
            readers: &self.readers,
            namespaces: &*self.namespaces,
            name: &request.name,
            headers: &parts.headers,
            query: &info.query,
            body,
            representation,
            part: match subresource.map(|subresource| subresource.name) {
                None => Part::Main,
                Some(SCALE) => Part::Scale,
                // Besides `status`, this matches subresources such as `renew`, whose creates do not depend on the part.
                Some(_) => Part::Status,
            },
            // The call sets `dry_run` and `field_manager` when it reads the options of a write.
            ctx: RequestCtx {
                user,
                namespace: request.namespace.clone(),
                dry_run: false,
                now: self.clock.now(),
                clock: Arc::clone(&self.clock),
                deadline,
                validation,
                authorizer: Arc::clone(&self.authorizer),
                warnings,
                field_manager: String::new(),
                max_values: self.max_values,
                kept: Mutex::default(),
            },
        };
        call.run(request.verb, subresource)
            .await
            .map_err(|e| e.interpret_store_error(request.verb, &kind.info().resource))
    }

    /// Starts a watch. A name in the path replaces the field selector, so that only that object is watched.
    async fn watch(
        &self,
        resource: &Arc<dyn StoredResource>,
        request: &ResourceRequest,
        authorized: AuthorizedRequest,
    ) -> HandlerResult {
        let representation = authorized.representation?;
        let selectable = resource.info().selectable_fields.paths();
        let is_watch = true;
        let mut options = ListOptions::parse(&authorized.info.query, is_watch, selectable)?;
        if !request.name.is_empty() {
            let selected = options.fields.exact_name();
            if selected.is_some_and(|selected| selected != request.name) {
                return Err(ApiError::bad_request(
                    "fieldSelector metadata.name doesn't match requested name",
                ));
            }
            options.fields = FieldSelector::name(&request.name);
        }
        let shutdown = authorized
            .parts
            .extensions
            .get::<ShutdownToken>()
            .map_or_else(CancellationToken::new, |ShutdownToken(token)| token.clone());
        let reader = self.readers.reader(&authorized.user);
        let (watcher, entries) = Watcher::start(
            Arc::clone(resource),
            &request.namespace,
            options,
            Arc::clone(&self.clock),
            shutdown,
            &reader,
        )
        .await?;
        let initial = InitialEvents {
            entries: entries.into_iter(),
            reader,
        };
        let clock = Arc::clone(&self.clock);
        let encoder = EventEncoder::new(Arc::clone(resource), representation, clock);
        Ok(watch::response(initial, watcher, encoder))
    }
}
