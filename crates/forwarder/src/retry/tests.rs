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
fn request(step: &Value, exit: &str, kind_name: &Value, started: f64, ended: f64) -> Attempt {
    let (kind, status) = KINDS
        .into_iter()
        .find(|(it, _)| *kind_name == format!("{it:?}"))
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
        can_send_control: step["canSendControl"] != false,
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
    let now = failed.ended;
    let kind = step.get("otherExit").unwrap_or_else(|| &step["kind"]);
    let mut other = request(step, "other", kind, now, now);
    other.status = number(&step["otherStatus"]).or(other.status);
    let own = step
        .get("ownExit")
        .map(|kind| request(step, &failed.exit, kind, now, now));
    does_better(&other, own.as_ref().unwrap_or(failed))
}

/// The names of the page, the exit and the lease of a step.
struct Names {
    page: String,
    exit: String,
    lease: String,
}

impl Names {
    /// Reads the names. `round` counts the repetitions of the step, and replaces `#` in the names of pages and exits.
    fn of(step: &Value, round: u32) -> Self {
        let name_in = |key: &str| {
            step[key]
                .as_str()
                .unwrap_or("")
                .replace('#', &round.to_string())
        };
        let exit = name_in("exit");
        Self {
            page: name_in("page"),
            lease: step["lease"].as_str().unwrap_or(&exit).to_owned(),
            exit,
        }
    }
}

/// The state of one case.
struct Run {
    host: Host,
    /// Whether the server knows that the host has served some crawl.
    host_has_worked: bool,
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
    fn new(case: &Value) -> Self {
        let mut host = Host::new(case["patience"].as_f64().unwrap_or(RETRY_DEADLINE));
        for kind in case["frontPageHasFailed"].as_array().into_iter().flatten() {
            host.controls.note(&request(case, "", kind, 0.0, 0.0));
        }
        Self {
            host,
            host_has_worked: case["hostHasWorked"] == true,
            now: 0.0,
            retries: number(&case["retries"]).unwrap_or(DEFAULT_RETRIES),
            pages: HashMap::new(),
            first_steps: HashMap::new(),
            leases: HashMap::new(),
            streaks: HashMap::new(),
        }
    }

    /// Plays a step once, and returns what the rule has decided.
    fn play(&mut self, step: &Value, names: &Names) -> Value {
        if !self.pages.contains_key(&names.page) {
            self.add_page(step, &names.page);
        }
        self.now += step["after"].as_f64().unwrap_or(DEFAULT_SECONDS);
        // Two kinds of step are no request: the end of a page's fallback, and the question how long a page must wait.
        if !step["fallback"].is_null() {
            let page = self.pages.get_mut(&names.page).unwrap();
            page.end_fallback(&mut self.host, self.now, step["fallback"] == "Ok");
            return json!({});
        }
        if step["kind"].is_null() {
            return json!({"wait": self.host.take_turn(self.now)});
        }
        let mut sent = self.send(step, names);
        let compares = needs_comparison(&self.host, &sent);
        if compares {
            self.streak_mut(&names.exit).note_comparison(sent.ended);
            sent.has_better_exit = is_other_better(step, &sent);
        }
        let mut decided = if sent.kind == Kind::Ok {
            self.succeed(names, &sent)
        } else {
            self.fail(step, names, &mut sent)
        };
        decided["compares"] = compares.into();
        decided
    }

    fn add_page(&mut self, first_step: &Value, name: &str) {
        let used = number(&first_step["usedRetries"]).unwrap_or(0);
        self.pages
            .insert(name.to_owned(), Retries::new(self.retries, used));
        self.first_steps.insert(name.to_owned(), first_step.clone());
    }

    fn streak_mut(&mut self, exit: &str) -> &mut ExitStreak {
        self.streaks.entry(exit.to_owned()).or_default()
    }

    /// Lets the request of a step take its time, and counts its result in the streak of its exit.
    fn send(&mut self, step: &Value, names: &Names) -> Attempt {
        let started = self.now;
        self.now += step["seconds"].as_f64().unwrap_or(DEFAULT_SECONDS);
        let mut sent = request(step, &names.exit, &step["kind"], started, self.now);
        sent.status = number(&step["status"]).or(sent.status);
        sent.host_has_worked = self.host_has_worked;
        let first_step = &self.first_steps[&names.page];
        sent.was_redirected = first_step["wasRedirected"] == true;
        sent.is_post = first_step["isPost"] == true;
        let streak = self.streak_mut(&names.exit);
        if sent.kind == Kind::Ok && !sent.is_error_page() {
            *streak = ExitStreak::default();
        } else {
            streak.add(started);
        }
        sent.streak = *streak;
        sent
    }

    /// Tells the rule about a request that has worked, and returns what follows from it.
    fn succeed(&mut self, names: &Names, sent: &Attempt) -> Value {
        let lease = self.leases.entry(names.lease.clone()).or_default();
        let strikes = self.pages[&names.page].succeed(&mut self.host, lease, sent);
        let blamed: Vec<_> = strikes.iter().map(|it| &it.exit).collect();
        json!({"blamed": blamed, "leavesExit": sent.has_better_exit})
    }

    /// Plays a control request that ends with this kind, after a gap.
    fn send_control(&mut self, step: &Value, exit: &str, kind: &Value) -> Attempt {
        self.now += 2.0 * DEFAULT_SECONDS;
        request(step, exit, kind, self.now - DEFAULT_SECONDS, self.now)
    }

    /// Plays the request for a missing page, and returns the control request that counts.
    fn ask_second_opinion(&mut self, step: &Value, sent: &Attempt, front: Attempt) -> Attempt {
        let missing = self.send_control(step, &sent.exit, &step["missing"]);
        let controls = &mut self.host.controls;
        let opinion = controls.weigh(sent, &front, &missing);
        let is_confirmed = opinion == Opinion::NeedsOtherExit && step["otherExit"] == "Ok";
        if opinion != Opinion::Overrules && !is_confirmed {
            return front;
        }
        controls.use_missing_page(is_confirmed || missing.kind == Kind::Ok);
        missing
    }

    /// Lets the rule decide about a request that has failed, after a control request if it asks for one.
    fn fail(&mut self, step: &Value, names: &Names, sent: &mut Attempt) -> Value {
        let needs_control_connect = Retries::needs_control_connect(&self.host, sent);
        let needs_control = self.pages[&names.page].needs_control(&self.host, sent);
        let mut needs_second_opinion = false;
        let mut control = None;
        if needs_control && step["control"].is_string() {
            let mut answer = self.send_control(step, &names.exit, &step["control"]);
            self.host.controls.note(&answer);
            needs_second_opinion =
                self.pages[&names.page].needs_second_opinion(&self.host, sent, &answer);
            if needs_second_opinion && step["missing"].is_string() {
                answer = self.ask_second_opinion(step, sent, answer);
            }
            if answer.kind == Kind::Ok {
                *self.streak_mut(&names.exit) = ExitStreak::default();
            }
            if self.host.controls.proves_nothing(sent, &answer) {
                sent.has_control_page = false;
            } else {
                control = Some(answer);
            }
        }
        let page = self.pages.get_mut(&names.page).unwrap();
        let is_served = control.as_ref().is_some_and(|it| it.kind == Kind::Ok);
        let needs_section_test = is_served && page.needs_section_test(&self.host, sent);
        if needs_section_test && step["section"] == "Forbidden" {
            self.host.controls.section_pause.begin(self.now);
        }
        let lease = self.leases.entry(names.lease.clone()).or_default();
        let decision = page.fail(&mut self.host, lease, sent, control.as_ref());
        json!({
            "needsControlConnect": needs_control_connect,
            "needsControl": needs_control,
            "needsSecondOpinion": needs_second_opinion,
            "needsSectionTest": needs_section_test,
            "usesMissingPage": self.host.controls.page() == ControlPage::Missing,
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

/// Returns a step with the defaults of its case for the fields that it lacks.
fn with_defaults(step: &Value, case: &Value) -> Value {
    let mut fields = case["defaults"].as_object().cloned().unwrap_or_default();
    fields.extend(step.as_object().cloned().unwrap());
    Value::Object(fields)
}

/// Turns a number into whole millionths, so that numbers are compared to six decimal places. Other values stay as they are.
fn rounded(value: &Value) -> Value {
    match value.as_f64() {
        Some(exact) => json!((exact * 1e6).round()),
        None => value.clone(),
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
        let mut run = Run::new(case);
        for (index, given) in case["steps"].as_array().unwrap().iter().enumerate() {
            let step = with_defaults(given, case);
            let mut seen = Value::Null;
            for round in 0..number(&step["repeat"]).unwrap_or(1) {
                seen = run.play(&step, &Names::of(&step, round));
            }
            seen["isOpen"] = run.host.has_tripped_breaker().into();
            seen["fallbackAttempts"] = run.host.fallback_attempts(run.now).into();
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
