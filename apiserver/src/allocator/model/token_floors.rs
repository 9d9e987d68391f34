//! The numbers above which fencing tokens begin. A *fencing token* is the serial number under which a lease got its
//! proxy. These *floors* make sure that no token is given twice, even if the store has lost its latest writes.

use super::proxy_info::ProxyInfo;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenFloors {
    pub of_all_proxies: i64,
    /// The floor of proxies with `auth.perLease`. It must be above every earlier token, or an old login would work again.
    pub of_logins: i64,
}

impl TokenFloors {
    /// The floor that applies to one proxy.
    pub(crate) fn of(self, proxy: Option<&ProxyInfo>) -> i64 {
        if proxy.is_some_and(ProxyInfo::has_login_per_lease) {
            self.of_logins.max(self.of_all_proxies)
        } else {
            self.of_all_proxies
        }
    }
}
