//! Says in words why the pages of a host fail: the answers and the block pages that crawlers have reported.

use crawl_api::lease_report::ReportedFailure;
use crawl_api::text::single_line;
use runtime_kit::plural::count_with;

/// What may help against a block that is newer than this plugin, or that a crawler has named itself.
const UNKNOWN_BLOCK: &str = "This plugin does not know whether other exits or a browser can help.";

pub(crate) fn quote_answer(failure: &ReportedFailure) -> String {
    let time = failure
        .time
        .as_ref()
        .map(|time| format!(", at {},", time.0));
    format!(
        "The last answer{} was: {}",
        time.unwrap_or_default(),
        single_line(&failure.answer)
    )
}

pub(crate) fn describe_failing_host(failure: &ReportedFailure) -> String {
    let host = single_line(&failure.host);
    format!("No exit gets a page from {host}. {}", quote_answer(failure))
}

/// Names the cause of the failure of a host, and says whether more exits would help.
pub(crate) fn failing_host_verdict(failure: &ReportedFailure) -> String {
    let host = single_line(&failure.host);
    match &failure.block {
        Some(name) => format!(
            "{host} answers every exit that was tried with {}. {}",
            block_title(name),
            block_advice(name)
        ),
        None => format!(
            "The host {host} is down, does not exist, or has closed itself to the crawler. More exits would not help."
        ),
    }
}

pub(crate) fn describe_block(name: &str, proxies: i32) -> String {
    let proxies = count_with(proxies, "proxy has", "proxies have");
    let title = block_title(name);
    format!("In the last ten minutes, {proxies} got {title}.")
}

/// Such as `Vercel's challenge (vercel)`.
fn block_title(name: &str) -> String {
    let title = forwarder::describe_block(name).map_or("a block page", |(title, _)| title);
    format!("{title} ({})", single_line(name))
}

/// A sentence that says whether other exits or only a browser can help.
pub(crate) fn block_advice(name: &str) -> &'static str {
    forwarder::describe_block(name).map_or(UNKNOWN_BLOCK, |(_, advice)| advice)
}
