//! Keeps the exit of a login for clients of plain HTTP that name no session and take no turns.
//!
//! The forwarder reads the signs of a login from their requests itself. It cannot tell these
//! clients apart, so they count as one crawl, and only their POSTs and their requests with
//! credentials stay on its exit.

use std::sync::Arc;

use super::shared::Fleet;
use super::usage::Usage;
use crate::plan::{CrawlOptions, LoginSigns};
use crate::user::Selection;

/// The part that one request of plain HTTP has in a login.
pub(crate) struct PlainLogin {
    pub(crate) crawl: CrawlOptions,
    signs: LoginSigns,
}

impl PlainLogin {
    /// Returns `None` if the user name or the flag `--rotate` decides about the request's exit.
    pub(crate) fn new(
        fleet: &Fleet,
        selection: &Selection,
        is_post: bool,
        has_credentials: bool,
    ) -> Option<Self> {
        let names = [&selection.session, &selection.site, &selection.exit];
        if fleet.config.rotates || names.iter().any(|it| it.is_some()) {
            return None;
        }
        let crawl = CrawlOptions {
            // No client of `/turn` can choose the empty name.
            name: Arc::default(),
            rotates: !(is_post || has_credentials),
            has_credentials,
            is_post,
            // These clients have timeouts of their own, so none of them waits for another one.
            requests_per_proxy: Some(usize::MAX),
        };
        let signs = LoginSigns {
            began_at: fleet.clock.elapsed(),
            is_post,
            has_credentials,
            sets_cookie: false,
        };
        Some(Self { crawl, signs })
    }

    /// Records that the request has succeeded through the exit of `usage`.
    pub(crate) fn record_success(&self, usage: &Usage, sets_cookie: bool) {
        let signs = LoginSigns {
            sets_cookie,
            ..self.signs
        };
        let now = usage.fleet.clock.elapsed();
        let state = &mut usage.fleet.table.lock().state;
        state.record_login(&usage.visit, signs, now);
    }

    /// Takes the login to the exit of `usage`, where the request has worked after it had failed.
    pub(crate) fn follow_retry(&self, usage: &Usage) {
        if !self.crawl.rotates {
            let state = &mut usage.fleet.table.lock().state;
            state.move_login(&self.crawl.name, &usage.visit);
        }
    }
}
