//! Decides whether a crawl keeps one exit, because the site may have tied a login to that address.
//!
//! A crawl has *logged in* once it has sent a POST and sends *credentials*, which are a cookie or
//! `Authorization`. With credentials alone, it keeps its exit only while it loads one page at a
//! time, because most sites give every visitor a cookie. The Python client does the same in
//! `_pool/login.py`.

use std::time::Duration;

use super::lease::LeaseId;

/// What a successful request shows about a login.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LoginSigns {
    pub(crate) began_at: Duration,
    pub(crate) is_post: bool,
    pub(crate) has_credentials: bool,
    pub(crate) sets_cookie: bool,
}

/// An event after which the next request may have credentials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Hint {
    #[default]
    Unseen,
    /// It has happened at this time, and no later request has succeeded yet.
    Open(Duration),
    /// A later request has had no credentials. Further such events are ignored, because they would
    /// keep a crawl without a cookie jar on one exit.
    Dismissed,
}

impl Hint {
    /// Returns the state after a successful request. `is_event` says that it is such an event.
    fn after(self, began_at: Duration, is_event: bool, now: Duration) -> Self {
        match self {
            Self::Unseen if is_event => Self::Open(now),
            Self::Open(since) if began_at >= since => Self::Dismissed,
            Self::Unseen | Self::Open(_) | Self::Dismissed => self,
        }
    }

    fn is_open(self) -> bool {
        matches!(self, Self::Open(_))
    }
}

/// What the requests of one crawl to one site have shown about a login.
#[derive(Debug, Default)]
pub(super) struct Login {
    /// The lease that the crawl stays on, whenever it has a reason to stay.
    lease: Option<LeaseId>,
    /// Whether the login has moved to that lease, and has had no success there yet.
    /// `Lease::has_worked` cannot say this, because it ignores redirects and counts other crawls.
    is_untried: bool,
    post: Hint,
    cookie: Hint,
    sends_credentials: bool,
    /// Whether requests have overlapped. Once the crawl sends credentials, only later ones count.
    is_parallel: bool,
}

impl Login {
    /// The lease that all requests of the crawl have to use now.
    pub(super) fn kept_lease(&self) -> Option<LeaseId> {
        let has_reason_to_stay = if self.sends_credentials {
            self.has_posted() || !self.is_parallel
        } else {
            self.post.is_open() || (self.cookie.is_open() && !self.is_parallel)
        };
        self.lease.filter(|_| has_reason_to_stay)
    }

    pub(super) fn has_posted(&self) -> bool {
        self.post != Hint::Unseen
    }

    /// Whether leaving the kept lease could log the crawl out.
    pub(super) fn is_at_stake(&self) -> bool {
        self.has_posted() && !self.is_untried
    }

    pub(super) fn sends_credentials(&self) -> bool {
        self.sends_credentials
    }

    pub(super) fn note_credentials(&mut self) {
        if !self.sends_credentials {
            self.sends_credentials = true;
            self.is_parallel = false;
        }
    }

    /// Counts a POST with credentials as a login as soon as it asks for an exit. If we waited for
    /// its response, parallel requests would show the credentials to other exits.
    pub(super) fn note_post(&mut self, now: Duration) {
        self.post = Hint::Open(now);
    }

    pub(super) fn note_overlap(&mut self) {
        self.is_parallel = true;
    }

    /// A request starts on `lease`. If the crawl has logged in but keeps no lease, it keeps this one.
    pub(super) fn note_start(&mut self, lease: LeaseId) {
        if self.lease.is_none() && self.has_posted() && self.sends_credentials {
            self.lease = Some(lease);
            self.is_untried = true;
        }
    }

    /// Records a request that has succeeded through a lease.
    pub(super) fn succeed(&mut self, lease: LeaseId, signs: LoginSigns, now: Duration) {
        // Pages that were under way during a login end on other exits, and must not take it there.
        let replaces_lease = if signs.is_post {
            !(self.has_posted() && self.sends_credentials)
        } else {
            !self.has_posted() && self.kept_lease().is_none()
        };
        if replaces_lease || self.lease.is_none() {
            self.lease = Some(lease);
        }
        if self.lease == Some(lease) {
            self.is_untried = false;
        }
        self.post = self.post.after(signs.began_at, signs.is_post, now);
        self.cookie = self.cookie.after(signs.began_at, signs.sets_cookie, now);
        if signs.has_credentials {
            self.note_credentials();
        }
    }

    pub(super) fn move_to(&mut self, lease: LeaseId) {
        self.lease = Some(lease);
        self.is_untried = false;
    }

    /// Lets the crawl leave this lease. It then keeps another one.
    pub(super) fn leave(&mut self, lease: LeaseId) {
        self.lease.take_if(|own| *own == lease);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: LeaseId = LeaseId(1);
    const SECOND: LeaseId = LeaseId(2);

    /// Records a success that has begun in this second, and has taken ten. `request` lists its signs.
    fn succeed(login: &mut Login, lease: LeaseId, second: u64, request: &str) {
        let signs = LoginSigns {
            began_at: Duration::from_secs(second),
            is_post: request.contains("POST"),
            has_credentials: request.contains("credentials"),
            sets_cookie: request.contains("Set-Cookie"),
        };
        login.succeed(lease, signs, Duration::from_secs(second + 10));
    }

    #[test]
    fn a_parallel_crawl_keeps_the_exit_of_its_post_while_earlier_pages_end_elsewhere() {
        for earlier_page in ["", "credentials"] {
            let mut login = Login::default();
            succeed(&mut login, FIRST, 0, earlier_page);
            login.note_overlap();
            assert_eq!(login.kept_lease(), None);
            succeed(&mut login, SECOND, 10, "POST");
            succeed(&mut login, FIRST, 11, earlier_page);
            assert_eq!(login.kept_lease(), Some(SECOND));
            succeed(&mut login, SECOND, 20, "credentials");
            login.note_overlap();
            assert_eq!(login.kept_lease(), Some(SECOND));
        }
    }

    #[test]
    fn a_cookie_keeps_the_exit_until_requests_overlap() {
        let mut login = Login::default();
        succeed(&mut login, FIRST, 0, "Set-Cookie");
        assert_eq!(login.kept_lease(), Some(FIRST));
        succeed(&mut login, FIRST, 10, "credentials");
        assert_eq!(login.kept_lease(), Some(FIRST));
        login.note_overlap();
        succeed(&mut login, FIRST, 20, "credentials");
        assert_eq!(login.kept_lease(), None);
    }

    #[test]
    fn a_crawl_that_never_sends_credentials_keeps_no_exit() {
        for request in ["POST", "Set-Cookie", "POST Set-Cookie"] {
            let mut login = Login::default();
            succeed(&mut login, FIRST, 0, request);
            for second in [10, 20] {
                succeed(&mut login, FIRST, second, request);
                assert_eq!(login.kept_lease(), None, "{request}");
            }
        }
    }

    #[test]
    fn credentials_that_come_late_return_to_the_exit_of_the_post() {
        let mut login = Login::default();
        succeed(&mut login, FIRST, 0, "POST");
        succeed(&mut login, FIRST, 10, "");
        succeed(&mut login, SECOND, 20, "");
        login.note_credentials();
        assert_eq!(login.kept_lease(), Some(FIRST));
        login.leave(FIRST);
        login.note_start(SECOND);
        login.note_start(FIRST);
        assert_eq!(login.kept_lease(), Some(SECOND));
        assert!(!login.is_at_stake());
        succeed(&mut login, SECOND, 30, "credentials");
        assert!(login.is_at_stake());
    }
}
