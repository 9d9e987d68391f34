//! The numbers above which fencing tokens begin, so that no token is given twice although a store has lost grants.

use super::proxy_info::ProxyInfo;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenFloors {
    pub of_all_proxies: i64,
    /// The floor of proxies with `auth.perLease`. It must be above every earlier token, or an old login would work again.
    pub of_logins: i64,
}

impl TokenFloors {
    pub(crate) fn of(self, proxy: Option<&ProxyInfo>) -> i64 {
        if proxy.is_some_and(ProxyInfo::has_login_per_lease) {
            self.of_logins.max(self.of_all_proxies)
        } else {
            self.of_all_proxies
        }
    }
}
