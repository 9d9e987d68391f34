//! Builds the answer that gives a client a *turn*, which is the permission to send one request through one exit.
//!
//! `Attempts` is the state of one page that the client loads. A `Usage` is the turn's hold on its exit, and a `Pacer`
//! keeps the rate of that exit's lease. The answer's `user` is the proxy user name that leads to this exit. Fields that
//! are null are left out later, except for `exitIP`.

use lease_client::{LeaseClient, Pacer};
use serde_json::{Value, json};

use super::{Attempts, TurnPurpose};
use crate::fleet::exit::{GENERATION_MARK, PAID_PAGE_MARK};
use crate::fleet::usage::Usage;
use crate::plan::Bottleneck;
use crate::retry::ControlPage;
use crate::user::EXIT_KEY;

impl Attempts {
    /// Returns the answer that gives the client a turn. docs/reference/protocol.md describes its fields.
    pub(super) fn describe_turn(
        &self,
        usage: &Usage,
        purpose: TurnPurpose<'_>,
        generation: u32,
    ) -> Value {
        let (action, control_page) = match purpose {
            TurnPurpose::Fetch => ("Fetch", None),
            TurnPurpose::Retry => ("Retry", None),
            TurnPurpose::Follow => ("Follow", None),
            TurnPurpose::Control(page, _) | TurnPurpose::Comparison(page) => {
                ("Control", Some(page))
            },
        };
        let is_control = control_page.is_some();
        let exit = &usage.visit.exit;
        let name = exit.name();
        let mut user = match generation {
            0 => format!("{EXIT_KEY}{name}"),
            _ => format!("{EXIT_KEY}{name}{GENERATION_MARK}{generation}"),
        };
        if self.is_paid_page() && !is_control {
            user.push_str(PAID_PAGE_MARK);
        }
        let pacer = usage.exit.pacer.as_deref();
        let is_gateway = match pacer {
            Some(pacer) => !pacer.can_pause(),
            None => exit.ip.is_none(),
        };
        let limit = pacer.and_then(|pacer| {
            let (by, rate) = pacer.limit()?;
            Some(json!({"by": by, "requestsPerSecond": rate, "heldBack": pacer.has_held_back()}))
        });
        json!({
            "action": action,
            "user": user,
            "exit": name,
            "exitIP": exit.ip,
            "fallback": self.is_of_fallback(usage).then_some(true),
            "proxy": exit.proxy.name,
            "gateway": is_gateway.then_some(true),
            "limit": limit,
            "bottleneck": self.describe_bottleneck(usage),
            "hop": matches!(purpose, TurnPurpose::Follow).then_some(true),
            // Only clients of 0.8.0 read these three. They would test an exit with their login.
            "anonymousControl": (!is_control).then_some(true),
            "anonymous": is_control.then_some(true),
            "frontPage": is_control.then_some(true),
            "section": (control_page == Some(ControlPage::Section)).then_some(true),
            "path": (control_page == Some(ControlPage::Missing)).then(missing_path),
        })
    }

    /// Describes which of our own limits has held this turn back, for the log of the client.
    fn describe_bottleneck(&self, usage: &Usage) -> Option<Value> {
        let has_waited = usage
            .exit
            .pacer
            .as_deref()
            .is_some_and(Pacer::has_held_back);
        let state = &mut self.fleet.table.lock().state;
        let bottleneck = state.take_bottleneck(&usage.visit, has_waited)?;
        Some(match bottleneck {
            Bottleneck::Slots => json!({"by": "Slots"}),
            Bottleneck::Quota(refusal) => json!({"by": "Quota", "message": refusal.to_string()}),
            Bottleneck::LeaseApi => json!({"by": "LeaseAPI"}),
            Bottleneck::LeasesPerSite => json!({"by": "LeasesPerSite"}),
            Bottleneck::LeasesPerTarget => json!({"by": "LeasesPerTarget"}),
            Bottleneck::RequestsPerProxy => json!({"by": "RequestsPerProxy"}),
            Bottleneck::Login => json!({"by": "Login"}),
        })
    }
}

/// Returns a path that does not exist. It is new each time, so that no cache answers for the site.
fn missing_path() -> String {
    LeaseClient::new_name().replace("px-", "/")
}
