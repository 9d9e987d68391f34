//! Warns the user of block pages, and tells the server which block pages and statuses a site has refused requests with.
//!
//! In this file, a *block* is a kind of block page, such as `aws-waf`. Its `Extent` says how much of the crawl it affects.

use std::time::Duration;

use lease_client::{BlockName, LeaseReportSpec};

use super::exit::Exit;
use super::hosts::Extent;
use super::shared::Fleet;
use crate::blocks::describe_block;

/// The shortest time between two reports of the same block or status, for one exit and one host.
const NOTICE_INTERVAL: Duration = Duration::from_mins(1);

impl Fleet {
    /// Warns once for each host and block, and again only if the block turns out to have a larger extent.
    pub(super) fn warn_of_block(&self, host: &str, block: BlockName, extent: Extent) {
        if !self.hosts.lock().is_news(host, block, extent) {
            return;
        }
        // A client may report a name that this version does not know.
        let (title, advice) = describe_block(block.as_str()).unwrap_or(("a block page", ""));
        let title = format!("{title} ({block})");
        let text = match extent {
            Extent::SomeExits => format!(
                "{host} answers some exits with {title}. Their pages come through other exits."
            ),
            Extent::Page => {
                format!("{host} answers with {title}, and your program gets this page. {advice}")
            },
            Extent::SomePages => format!(
                "{host} answers with {title} for some pages, through every exit that was tried. {advice}"
            ),
            Extent::EveryExit => {
                format!("{host} answers with {title} through every exit that was tried. {advice}")
            },
        };
        self.log.warn(&text, text.trim_end());
    }

    /// Tells the server the name of a block page, so that it can show it to users.
    pub(super) fn name_block(&self, exit: &Exit, host: &str, block: BlockName) {
        let spec = LeaseReportSpec {
            block: Some(block.to_string()),
            ..LeaseReportSpec::default()
        };
        self.name_refusal(exit, host, block.to_string(), spec);
    }

    /// Tells the server the status of a refusal. Otherwise it would know only the refusals that have paused an exit.
    pub(super) fn name_status(&self, exit: &Exit, host: &str, status: u16) {
        let spec = LeaseReportSpec {
            http_status: Some(status),
            ..LeaseReportSpec::default()
        };
        self.name_refusal(exit, host, status.to_string(), spec);
    }

    /// Sends the report `spec`, unless the server has heard of the block or status in `name` during the last
    /// [`NOTICE_INTERVAL`]. The report counts as no request, and neither pauses nor bans the exit.
    fn name_refusal(&self, exit: &Exit, host: &str, name: String, spec: LeaseReportSpec) {
        let grant = exit.grant();
        let now = self.clock.elapsed();
        let mut last_reported = exit.named_refusals.lock();
        last_reported.retain(|_, time| now < *time + NOTICE_INTERVAL);
        let key = (host.to_owned(), name);
        if last_reported.contains_key(&key) {
            return;
        }
        last_reported.insert(key, now);
        let spec = LeaseReportSpec {
            target: Some(host.to_owned()),
            in_traffic: Some(true),
            ..spec
        };
        // If this report is lost, a later refusal causes another one.
        exit.lease.report_later(&grant, spec);
    }
}
