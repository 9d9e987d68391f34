//! What the doctor says about machines that have ended: those of a Proxy, and those of a member
//! that is gone.

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::text::single_line;
use kube::api::ListParams;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use super::DoctorReport;
use crate::finding::Level;
use crate::history::Records;
use crate::session::Session;

/// The section with the machines of a proxy. It is empty until one of them is given up.
pub(super) fn render(proxy: &Proxy) -> String {
    let records = Records::of_proxy(proxy, None);
    if records.machines.iter().all(|it| it.machine.cause.is_none()) {
        return String::new();
    }
    let table = records.to_text(false, SystemClock::new().now());
    format!("\nMACHINES\n{table}")
}

/// The report on a member that is gone, if the history of a pool has its name.
pub(super) async fn of_gone_member(session: &Session, name: &str) -> Option<DoctorReport> {
    let pools = session.list::<ProxyPool>(&ListParams::default()).await;
    let pools = pools.ok()?.readable;
    let records = Records::of_gone_member(name, &pools);
    let last = records.ended().last()?;
    let pool = last.pool?;
    let summary = format!(
        "{name} was a member of pool {}/{pool}, and is gone. Its last machine ended at {:.0}: {}.",
        session.namespace,
        last.machine.end()?,
        last.explanation().or_else(|| last.machine.cause.clone())?,
    );
    let next = format!(
        "nothing about this member. To check its pool, run kubectl px doctor --pool {}/{pool}",
        session.namespace
    );
    let now = SystemClock::new().now();
    Some(DoctorReport {
        text: format!(
            "{}\n\nMACHINES\n{}\nNEXT\n{next}\n",
            single_line(&summary),
            records.to_text(false, now)
        ),
        json: json!({
            "proxy": null,
            "gone": summary,
            "history": records.to_json(now),
            "findings": [],
            "next": {"action": next, "at": null},
        }),
        level: Level::Note,
    })
}

/// What to tell a user whose member is in no history, if its pool has dropped older machines.
pub(super) async fn describe_dropped(session: &Session, name: &str) -> Option<String> {
    let pools = session.list::<ProxyPool>(&ListParams::default()).await;
    let pools = pools.ok()?.readable;
    let records = Records::of_gone_member(name, &pools);
    Some(records.dropped.first()?.describe())
}
