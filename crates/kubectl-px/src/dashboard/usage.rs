//! The data of the view Usage: the daily sums that the server keeps.

use crawl_api::usage::{KEPT_DAYS, PoolUsage, ProxyUsage, first_day};
use runtime_kit::Clock;
use serde_json::{Value, json};

use super::source::{Access, Reader, Source};
use crate::top::daily::{Group, rows_since, sheet};

/// The table has only the most expensive rows.
const MAX_ROWS: usize = 1000;

pub(super) struct Usage {
    leased: Source<ProxyUsage>,
    owned: Source<PoolUsage>,
}

impl Usage {
    pub(super) fn new() -> Self {
        Self {
            leased: Source::optional().read_seldom(),
            owned: Source::optional().read_seldom(),
        }
    }

    /// The sums of each day that is kept, and the rows of the last `days` days.
    pub(super) async fn read(&self, reader: &Reader, days: u8) -> Value {
        let leased = self.leased.get(reader).await;
        // A list of all namespaces has every row already.
        let is_complete =
            reader.all_namespaces && matches!(leased.access, Access::Read { only: None, .. });
        let owned = if is_complete {
            None
        } else {
            Some(self.owned.get(reader).await)
        };
        let owned = owned.as_ref().map_or(&[][..], |part| &part.objects);
        let since = |days| first_day(days, reader.clock.now());
        let sums = |days, groups: &[Group]| -> Vec<_> {
            let rows = rows_since(&leased.objects, owned, since(days));
            sheet(&rows, groups).objects().take(MAX_ROWS).collect()
        };
        json!({
            "access": leased.access,
            "dates": (1..=KEPT_DAYS).rev().map(since).collect::<Vec<_>>(),
            "days": sums(KEPT_DAYS, &[Group::Day]),
            "rows": sums(days, &[Group::Site, Group::Pool, Group::Namespace]),
            "maxRows": MAX_ROWS,
        })
    }
}
