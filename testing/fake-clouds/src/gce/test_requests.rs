//! Serves the paths below `/fake/`, with which a test steers and inspects the fake Compute Engine.
//! The parent module has a table of them.

use http::Method as Verb;
use serde_json::json;

use super::Gce;
use super::state::FullName;
use crate::faults::Script;
use crate::serve::{FakeResponse, Request};

impl Gce {
    pub(super) fn handle_test_request(&self, request: &Request) -> FakeResponse {
        let changed = match (&request.verb, request.path.as_str()) {
            (&Verb::PUT, "/fake/script") => Script::read(&request.text)
                .map(|script| self.state.lock().setup.apply(script))
                .map_err(|error| error.to_string()),
            (&Verb::PUT, "/fake/keys") => serde_json::from_str(&request.text)
                .map(|keys| self.state.lock().keys = keys)
                .map_err(|error| error.to_string()),
            (&Verb::PUT, "/fake/token-status") => serde_json::from_str(&request.text)
                .map(|status| self.state.lock().token_status = status)
                .map_err(|error| error.to_string()),
            (&Verb::POST, "/fake/preempt") => self.preempt(request),
            (&Verb::PUT, "/fake/console") => self.set_console(request),
            (&Verb::POST, "/fake/token") => return self.token(request),
            (&Verb::GET, "/fake/created") => {
                let mut state = self.state.lock();
                state.update(self.now());
                return FakeResponse::json(200, &json!(state.created_instances()));
            },
            (_, _) => {
                let no_such_path = || FakeResponse::json(404, &json!({"error": "no such path"}));
                return self.journal.answer(request).unwrap_or_else(no_such_path);
            },
        };
        match changed {
            Ok(()) => FakeResponse::json(200, &json!({})),
            Err(what) => FakeResponse::json(400, &json!({"error": what})),
        }
    }

    /// Preempts the spot instance that a test names.
    fn preempt(&self, request: &Request) -> Result<(), String> {
        let FullName {
            project,
            zone,
            name,
        } = instance_in_query(request);
        let not_spot = || format!("{name:?} is not a spot instance");
        let mut state = self.state.lock();
        let now = self.now();
        let id = state
            .find_existing(project, zone, name, now)
            .ok_or_else(not_spot)?
            .id;
        let was_preempted = state.preempt(id, now);
        if was_preempted {
            Ok(())
        } else {
            Err(not_spot())
        }
    }

    /// Writes the body of a test's request to the console of the instance that it names.
    fn set_console(&self, request: &Request) -> Result<(), String> {
        let FullName {
            project,
            zone,
            name,
        } = instance_in_query(request);
        let mut state = self.state.lock();
        let Some(instance) = state.find_existing(project, zone, name, self.now()) else {
            return Err(format!("there is no instance {name:?}"));
        };
        let id = instance.id;
        state.set_console(id, request.text.clone());
        Ok(())
    }
}

/// The instance that the query of a test's request names.
fn instance_in_query(request: &Request) -> FullName<'_> {
    let value_of = |wanted: &str| {
        let pair = request.query.iter().find(|(key, _)| key == wanted);
        pair.map(|(_, value)| value.as_str()).unwrap_or_default()
    };
    FullName {
        project: value_of("project"),
        zone: value_of("zone"),
        name: value_of("instance"),
    }
}
