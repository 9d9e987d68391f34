//! Tells the plan what the requests of a page show about the login of its crawl, and asks it which
//! exit the crawl keeps.

use super::{Attempts, Reported};
use crate::fleet::usage::Usage;
use crate::plan::{CrawlOptions, Keeping, LoginSigns};
use crate::retry::Kind;
use crate::turn_request::Response;

impl Attempts {
    /// Returns what the plan needs to know about the crawl, to choose the exit of the next request.
    pub(super) fn crawl_of_next_request(&self) -> Option<CrawlOptions> {
        let mut crawl = self.crawl.clone()?;
        crawl.is_post = self.is_post;
        // The client has spoken only of the page's first URL.
        if self.to.domain != self.first.domain {
            crawl.has_credentials = false;
        }
        Some(crawl)
    }

    /// Records what a request of the program shows about a login, if it has succeeded.
    pub(super) fn record_login(&self, usage: &Usage, reported: &Reported) {
        let may_keep_exit = self.crawl.as_ref().is_some_and(|it| !it.rotates);
        if !may_keep_exit || reported.attempt.kind != Kind::Ok || reported.is_of_fallback {
            return;
        }
        let response = reported.report.response;
        let signs = LoginSigns {
            began_at: reported.began_at,
            is_post: response.is_post,
            has_credentials: response.has_credentials,
            sets_cookie: response.sets_cookie,
        };
        let state = &mut self.fleet.table.lock().state;
        state.record_login(&usage.visit, signs, reported.at);
    }

    /// Returns why the crawl keeps the exit that has got this response. A crawl that has sent no
    /// POST gives its exit up for a challenge, so that the page is retried through other ones.
    pub(super) fn find_keeping(&self, usage: &Usage, response: Response) -> Option<Keeping> {
        let keeping = self.keeping(usage)?;
        if keeping == Keeping::NothingAtStake && response.is_challenge {
            self.fleet.table.lock().state.leave_login(&usage.visit);
            return None;
        }
        Some(keeping)
    }

    /// Returns why the crawl that the client has named keeps an exit, or `None` if it does not.
    pub(super) fn keeping(&self, usage: &Usage) -> Option<Keeping> {
        self.crawl.as_ref()?;
        self.fleet.table.lock().state.keeping(&usage.visit)
    }

    /// Whether only a comparison of exits may move the lease of this request: that of this crawl,
    /// or that of another one which keeps the lease.
    pub(super) fn moves_only_on_evidence(&self, request: &Reported) -> bool {
        if self.selection.session.is_some() || request.keeping.is_some() {
            return request.attempt.can_send_control;
        }
        self.fleet.table.lock().state.is_kept(request.lease)
    }

    /// Whether the lease of a request has to stay for the login of another crawl.
    pub(super) fn stays_for_other_crawl(&self, request: &Reported) -> bool {
        let may_move = request.keeping.is_some() || request.attempt.has_better_exit;
        !may_move && self.fleet.table.lock().state.is_kept(request.lease)
    }

    /// Warns that the crawl leaves the exit of a request, if it has logged in there.
    pub(super) fn warn_of_lost_login(&self, request: &Reported) {
        if request.keeping == Some(Keeping::AfterPost) {
            let text = format!(
                "a crawl of {} leaves exit {}, which keeps failing. If it has logged in, it may have to log in again",
                self.to.domain, request.address
            );
            self.fleet.log.warn(&text, &text);
        }
    }
}
