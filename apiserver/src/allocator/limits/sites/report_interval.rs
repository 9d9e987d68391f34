//! Decides when a holder should send its next report. Times are seconds of the monotonic clock.
//!
//! A holder gets a new pace only in answer to a report. So it reports often while its pace may change or others wait
//! for its share, and rarely while it is idle.

use crawl_api::pace::Pace;

use super::holder::Holder;
use super::shares::{self, HeldRate};
use super::site::{REPORT_RARELY, Site, milliseconds};

/// The most reports that all holders of a site together send in a second, roughly.
const REPORTS_PER_SECOND: f64 = 100.0;
/// The seconds between two reports of a holder whose share others wait for.
const REPORT_AT_ONCE: f64 = 0.1;
/// The seconds between two reports while a rate may change.
const REPORT_SOON: f64 = 1.0;
/// The usual seconds between two reports.
const REPORT_LATER: f64 = 3.0;
/// A holder gives back a share if its new rate is below this part of the rate that it holds.
const GIVES_BACK_PART: f64 = 0.9;

impl Site {
    /// The milliseconds until a holder that gets this pace should report. `rate` is the rate of the pace before rounding.
    /// `holder.held` must still be the rate from before this pace.
    pub(super) fn time_to_report(
        &self,
        uid: &str,
        holder: &Holder,
        pace: &Pace,
        rate: Option<f64>,
        now: f64,
    ) -> u32 {
        let hosts = || self.hosts_of(&holder.lease).map(|(_, host)| host);
        // A limit for all exits together is divided among all leases, and a limit for one exit among the leases on it.
        let is_divided = pace.under_ceiling || hosts().any(|host| host.learner.learned().is_total);
        let is_shared = is_divided || self.sharing_exit(holder).nth(1).is_some();
        let gives_back = matches!(
            (holder.held, rate),
            (HeldRate::Rate(held), Some(rate)) if rate < GIVES_BACK_PART * held
        );
        let is_refused = || {
            let exit = holder.lease.exit.as_ref();
            exit.is_some_and(|exit| hosts().any(|host| host.pause_of(exit).is_some()))
        };
        let wanted = if is_shared && gives_back {
            REPORT_AT_ONCE
        } else if holder.demand.is_idle() && !is_refused() {
            REPORT_RARELY
        } else if is_shared || is_refused() || self.makes_trial(uid) {
            REPORT_SOON
        } else {
            let is_searching = hosts().any(|host| host.learner.is_searching(now));
            let shortest = if is_searching {
                REPORT_SOON
            } else {
                REPORT_LATER
            };
            // A large list with a slow rate would otherwise send more reports than requests.
            shortest_turn(pace).clamp(shortest, REPORT_RARELY)
        };
        let seconds = wanted.max(shares::number(self.holders.len()) / REPORTS_PER_SECOND);
        // A pausing holder has nothing to report, unless others could use its share of a divided limit meanwhile.
        let after_pause = if is_divided {
            0
        } else {
            pace.pause_milliseconds
        };
        after_pause.saturating_add(milliseconds(seconds))
    }
}

/// The seconds between two requests to the fastest host of a pace, or 0 if no host has a rate.
fn shortest_turn(pace: &Pace) -> f64 {
    pace.hosts
        .iter()
        .filter_map(|host| host.requests_per_second)
        .map(|rate| rate.0)
        .reduce(f64::max)
        .map_or(0.0, f64::recip)
}
