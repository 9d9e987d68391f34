//! Limits how often leases exchange their exit for another one, as they do when they rotate through a pool. Each
//! exchange costs a line in the log, and memory for reports that arrive after it.

use std::sync::Arc;
use std::time::Duration;

use crate::allocator::model::counts::Counts;

/// The most exchanges a second in the whole server. Each namespace that exchanges exits gets an equal part of them.
const EXCHANGES_PER_SECOND: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    /// The second of the last exchange.
    second: u64,
    /// The exchanges in that second, by namespace.
    counts: Counts,
    /// The number of namespaces in the second before it.
    earlier_namespaces: usize,
}

impl Exchanges {
    /// How long a namespace has to wait, if it has had its exchanges of this second.
    pub(crate) fn wait(&self, namespace: &str, now: Duration) -> Option<Duration> {
        let namespaces = self.counts.len().max(self.earlier_namespaces);
        let has_used_its_part =
            self.counts.get(Some(namespace)) * namespaces >= EXCHANGES_PER_SECOND;
        let until_next_second = Duration::from_secs(self.second + 1).saturating_sub(now);
        (has_used_its_part && !until_next_second.is_zero()).then_some(until_next_second)
    }

    pub(crate) fn count(&mut self, namespace: &Arc<str>, now: Duration) {
        if now.as_secs() != self.second {
            self.second = now.as_secs();
            self.earlier_namespaces = std::mem::take(&mut self.counts).len();
        }
        self.counts.add(namespace, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_share_a_hundred_exchanges_a_second() {
        let mut exchanges = Exchanges::default();
        let mut take_all = |namespace: &str, second| {
            let now = Duration::from_secs(second);
            let mut taken = 0;
            while exchanges.wait(namespace, now).is_none() {
                exchanges.count(&namespace.into(), now);
                taken += 1;
            }
            taken
        };
        assert_eq!(take_all("a", 1), 100);
        assert_eq!(take_all("a", 2), 100);
        // From here on, two namespaces exchange exits, so each gets half.
        assert_eq!(take_all("b", 2), 50);
        assert_eq!(take_all("a", 3), 50);
        assert_eq!(take_all("b", 3), 50);
    }
}
