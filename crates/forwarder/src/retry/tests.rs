//! Tests the rule for failures with the cases in testing/retry-cases.json, which the Python client passes too. That file
//! describes its format.
//!
//! A case is a list of *steps*. Most steps are one request with its result, and say what the rule should decide about it.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::*;

/// The seconds that a request and the gap before it each take, unless a step says otherwise.
const DEFAULT_SECONDS: f64 = 0.125;

/// Each kind of result, with the status that it has unless a step gives another one.
const KINDS: [(Kind, Option<u16>); 8] = [
    (Kind::Ok, Some(200)),
    (Kind::ProxyError, None),
    (Kind::NoTunnel, None),
    (Kind::NoResponse, None),
    (Kind::ServerError, Some(500)),
    (Kind::Forbidden, Some(403)),
    (Kind::RateLimited, Some(429)),
    (Kind::Busy, Some(503)),
];

fn number<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    value.as_u64()?.try_into().ok()
}

/// Returns the variant among `states` that has this name, or else the default variant.
fn parse_state<T: std::fmt::Debug + Default>(states: [T; 2], name: &Value) -> T {
    states
        .into_iter()
        .find(|it| *name == format!("{it:?}"))
        .unwrap_or_default()
}

/// Builds an attempt of this kind from the fields of a step.
fn request(step: &Value, exit: &str, kind: &Value, (started, ended): (f64, f64)) -> Attempt {
    let (kind, status) = KINDS
        .into_iter()
        .find(|(it, _)| *kind == format!("{it:?}"))
        .unwrap();
    Attempt {
        exit: exit.to_owned(),
        kind,
        started,
        ended,
        status,
        retry_after: step["retryAfter"].as_f64().unwrap_or(0.0),
        is_block: step["isBlock"] == true,
        is_challenge: step["isChallenge"] == true,
        redirected_exit: step["redirectedExit"].as_str().map(str::to_owned),
        is_redirected_too: step["isRedirectedToo"] == true,
        is_gateway: step["isGateway"] == true,
        has_session: step["hasSession"] == true,
        has_login: step["hasLogin"] == true,
        tie: parse_state([Tie::MayHaveLoggedIn, Tie::Required], &step["tie"]),
        other_leases: parse_state(
            [OtherLeases::AllTried, OtherLeases::None],
            &step["otherLeases"],
        ),
        can_omit_login: step["canOmitLogin"] != false,
        is_robots_txt: step["page"] == "robots.txt",
        is_bad_certificate: step["isBadCertificate"] == true,
        is_impatient: step["isImpatient"] == true,
        exit_serves_others: step["exitServesOthers"] == true,
        is_pausing: step["isPausing"] == true,
        has_rate: step["hasRate"] == true,
        has_control_page: step["hasControlPage"] == true,
        has_fallback: step["hasFallback"] == true,
        may_repeat: step["mayRepeat"] != false,
        dead_hosts: number(&step["deadHosts"]).unwrap_or(0),
        jitter: step["jitter"].as_f64().unwrap_or(0.0),
        ..Attempt::default()
    }
}

/// Plays a comparison of exits with the results that the step gives for it.
fn is_other_better(step: &Value, failed: &Attempt) -> bool {
    let times = (failed.ended, failed.ended);
    let kind = step.get("otherExit").unwrap_or_else(|| &step["kind"]);
    let mut other = request(step, "other", kind, times);
    other.status = number(&step["otherStatus"]).or(other.status);
    let own = step
        .get("ownExit")
        .map(|kind| request(step, &failed.exit, kind, times));
    does_better(&other, own.as_ref().unwrap_or(failed))
}

/// The state of one case.
struct Run {
    host: Host,
    now: f64,
    /// The user's number of retries.
    retries: u32,
    pages: HashMap<String, Retries>,
    /// The first step of each page.
    first_steps: HashMap<String, Value>,
    leases: HashMap<String, LeaseBackoff>,
    streaks: HashMap<String, ExitStreak>,
}

impl Run {
    /// Plays a step, and returns what the rule has decided. `round` counts its repetitions, and replaces `#` in names.
    fn step(&mut self, step: &Value, round: u32) -> Value {
        let name_in = |key: &str| {
            step[key]
                .as_str()
                .unwrap_or("")
                .replace('#', &round.to_string())
        };
        let name = name_in("page");
        let exit = name_in("exit");
        let used = number(&step["usedRetries"]).unwrap_or(0);
        let new_page = Retries::new(self.retries, used);
        let first = self
            .first_steps
            .entry(name.clone())
            .or_insert_with(|| step.clone());
        let host = &mut self.host;
        let page = self.pages.entry(name).or_insert(new_page);
        let lease = self
            .leases
            .entry(step["lease"].as_str().unwrap_or(&exit).to_owned())
            .or_default();
        self.now += step["after"].as_f64().unwrap_or(DEFAULT_SECONDS);
        // Two kinds of step are no request: the end of a page's fallback, and the question how long a page must wait.
        if !step["fallback"].is_null() {
            page.end_fallback(host, self.now, step["fallback"] == "Ok");
            return json!({});
        }
        if step["kind"].is_null() {
            return json!({"wait": host.take_turn(self.now)});
        }
        // Build the request, and compare exits if the rule asks for that.
        let started = self.now;
        self.now += step["seconds"].as_f64().unwrap_or(DEFAULT_SECONDS);
        let mut sent = request(step, &exit, &step["kind"], (started, self.now));
        sent.status = number(&step["status"]).or(sent.status);
        sent.was_redirected = first["wasRedirected"] == true;
        sent.is_post = first["isPost"] == true;
        let streak = self.streaks.entry(exit.clone()).or_default();
        if sent.kind == Kind::Ok && !sent.is_error_page() {
            *streak = ExitStreak::default();
        } else {
            streak.add(started);
        }
        sent.streak = *streak;
        let compares = needs_comparison(host, &sent);
        if compares {
            streak.note_comparison(self.now);
            sent.has_better_exit = is_other_better(step, &sent);
        }
        if sent.kind == Kind::Ok {
            let blamed: Vec<_> = page
                .succeed(host, lease, &sent)
                .iter()
                .map(|it| &it.exit)
                .collect();
            return json!({"blamed": blamed, "compares": compares, "leavesExit": sent.has_better_exit});
        }
        // The request has failed. Play the control request if the rule asks for one, and let the rule decide.
        let needs_control_connect = Retries::needs_control_connect(host, &sent);
        let needs_control = page.needs_control(host, &sent);
        let mut control = None;
        if needs_control && step["control"].is_string() {
            self.now += 2.0 * DEFAULT_SECONDS;
            control = Some(request(
                step,
                &exit,
                &step["control"],
                (self.now - DEFAULT_SECONDS, self.now),
            ));
        }
        if control.as_ref().is_some_and(|it| it.kind == Kind::Ok) {
            *streak = ExitStreak::default();
        }
        let decision = page.fail(host, lease, &sent, control.as_ref());
        json!({
            "compares": compares,
            "needsControlConnect": needs_control_connect,
            "needsControl": needs_control,
            "owner": format!("{:?}", decision.owner),
            "delay": decision.delay,
            "fallsBack": decision.falls_back,
            "pausesExit": decision.pauses_exit,
            "leavesExit": decision.leaves_exit(),
            "repeatsHop": decision.repeats_hop,
            "leaseDelay": (lease.until() - sent.ended).max(0.0),
        })
    }
}

#[test]
fn the_rule_passes_the_shared_cases() {
    let file: Value =
        serde_json::from_str(include_str!("../../../../testing/retry-cases.json")).unwrap();
    for case in file["cases"].as_array().unwrap() {
        if case["onlyPython"] == true {
            continue;
        }
        let mut run = Run {
            host: Host::new(case["patience"].as_f64().unwrap_or(RETRY_DEADLINE)),
            now: 0.0,
            retries: number(&case["retries"]).unwrap_or(DEFAULT_RETRIES),
            pages: HashMap::new(),
            first_steps: HashMap::new(),
            leases: HashMap::new(),
            streaks: HashMap::new(),
        };
        if case["hostHasWorked"] == true {
            run.host.breaker.note_success(Success::Elsewhere);
        }
        for (index, given) in case["steps"].as_array().unwrap().iter().enumerate() {
            let mut step = case["defaults"].as_object().cloned().unwrap_or_default();
            step.extend(given.as_object().cloned().unwrap());
            let step = Value::Object(step);
            let mut seen = Value::Null;
            for round in 0..number(&step["repeat"]).unwrap_or(1) {
                seen = run.step(&step, round);
            }
            seen["isOpen"] = run.host.has_tripped_breaker().into();
            seen["fallbackAttempts"] = run.host.fallback_attempts(run.now).into();
            // Numbers are compared to six decimal places.
            let rounded = |value: &Value| {
                value
                    .as_f64()
                    .map_or_else(|| value.clone(), |it| json!((it * 1e6).round()))
            };
            for (key, expected) in step["expect"].as_object().into_iter().flatten() {
                assert_eq!(
                    seen.get(key).map(rounded),
                    Some(rounded(expected)),
                    "{}, step {index}: {key}",
                    case["name"]
                );
            }
        }
    }
}
