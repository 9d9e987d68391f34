//! The names of the block pages that proxies have got, as each namespace has reported them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// The most pairs of a proxy and a host that are kept for a namespace. At this limit, the older half is forgotten.
const MAX_RECORDS: usize = 10_000;

/// The uid of a proxy, and the host in the target of the lease.
type Key = (Arc<str>, Arc<str>);

#[derive(Debug)]
pub(super) struct ReportedBlock {
    pub(super) name: String,
    /// Monotonic time.
    pub(super) at: Duration,
}

/// The last block of each proxy and host, by the namespace of the lease.
#[derive(Debug, Default)]
pub(super) struct Blocks(HashMap<Arc<str>, HashMap<Key, ReportedBlock>>);

impl Blocks {
    pub(super) fn add(&mut self, namespace: &Arc<str>, key: Key, block: ReportedBlock) {
        let records = self.0.entry(Arc::clone(namespace)).or_default();
        if records.len() >= MAX_RECORDS {
            let mut all: Vec<_> = records.drain().collect();
            all.sort_by_key(|(_, block)| block.at);
            records.extend(all.into_iter().skip(MAX_RECORDS / 2));
        }
        records.insert(key, block);
    }

    /// The blocks that one namespace or all have reported. The oldest comes first.
    pub(super) fn list(&self, namespace: Option<&str>) -> Vec<(&Key, &ReportedBlock)> {
        let mut blocks: Vec<_> = self
            .0
            .iter()
            .filter(|(name, _)| namespace.is_none_or(|it| *it == ***name))
            .flat_map(|(_, records)| records)
            .collect();
        blocks.sort_by_key(|(_, block)| block.at);
        blocks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broad_crawl_needs_bounded_memory_and_displaces_no_other_namespace() {
        let mut blocks = Blocks::default();
        for number in 0..30_000 {
            let namespace = if number == 0 { "quiet" } else { "broad" };
            let block = ReportedBlock {
                name: "aws-waf".to_owned(),
                at: Duration::from_secs(number),
            };
            let key = ("uid".into(), number.to_string().into());
            blocks.add(&namespace.into(), key, block);
        }
        let broad = blocks.list(Some("broad"));
        assert!(broad.len() <= MAX_RECORDS);
        let (_, newest) = broad.last().unwrap();
        assert_eq!(newest.at.as_secs(), 29_999);
        assert_eq!(blocks.list(Some("quiet")).len(), 1);
    }
}
