//! Tests with a vendor that refuses probes, because an account is used up or has reached its limit on connections.
//!
//! A *line* is one proxy of the vendor's list. A *round* is one probe interval of 30 seconds, and three failed probes in a row
//! make a line unhealthy. The three lines are alike, except that crawlers report successful traffic only through `busy`.
//!
//! Vendors have no common answer for "too many connections". The engine concludes that an answer means this if one line gets it
//! while crawlers have traffic through that line. The same answer then counts against no line of the pool.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use runtime_kit::Clock;
use tokio::io::AsyncWriteExt;

use super::{Harness, credentials, fake_proxies, http_endpoint, proxy_with_url, until};
use crate::health::{HealthVerdict, MonitoredProxy};

const WORKS: &str = "204 No Content";
const USED_UP: &str = "407 TRAFFIC_EXHAUSTED";
const TOO_MANY: &str = "407 THREADS_EXHAUSTED";
const LINES: [&str; 3] = ["busy", "idle", "other"];

/// A pool of three lines that have worked. The vendor puts a request ID into each answer.
struct Vendor {
    harness: Harness,
    lines: Vec<MonitoredProxy>,
    /// A restart resets the count of ended probes, but not that of started ones.
    probes_before_restart: u64,
    /// The status with which each line answers, by its UID.
    answers: Arc<Mutex<HashMap<&'static str, &'static str>>>,
}

impl Vendor {
    /// Starts the three lines, and lets one round pass, which makes them healthy.
    async fn new() -> Self {
        let harness = Harness::with_capacity(1000).await;
        let url = harness.http_target().await;
        let answers = Arc::new(Mutex::new(HashMap::from(LINES.map(|uid| (uid, WORKS)))));
        let mut lines = Vec::new();
        for uid in LINES {
            let answers = Arc::clone(&answers);
            let (address, _) = fake_proxies::proxy(move |mut stream| {
                let status = answers.lock()[uid];
                let id = rand::random::<u64>();
                async move {
                    fake_proxies::read_head(&mut stream).await?;
                    let head =
                        format!("HTTP/1.1 {status}\r\nX-Error: s3cret in request {id}\r\n\r\n");
                    stream.write_all(head.as_bytes()).await
                }
            })
            .await;
            let mut line = proxy_with_url(uid, http_endpoint(address), &url);
            line.credentials = Some(credentials("s3cret"));
            line.health_check.failure_threshold = 3;
            // A probe that starts while the clock jumps must not time out.
            line.health_check.timeout_seconds = 300;
            lines.push(line);
        }
        let vendor = Self {
            harness,
            lines,
            probes_before_restart: 0,
            answers,
        };
        vendor.upsert().await;
        vendor.rounds(1).await;
        assert_eq!(vendor.healthy(), LINES);
        vendor
    }

    /// Gives the engine the present settings of all lines.
    async fn upsert(&self) {
        for line in &self.lines {
            self.harness
                .engine
                .upsert_in_pool(line.clone(), Some("vendor"));
        }
        self.settle().await;
    }

    /// Imitates a restart of the operator, after which the engine knows only the verdicts in the status of the Proxies.
    async fn restart(&mut self) {
        for line in &mut self.lines {
            line.initial_verdict = self.harness.engine.verdict(&line.uid);
            self.harness.engine.remove(&line.uid);
        }
        until(async || self.harness.clock.sleepers() == 0).await;
        self.probes_before_restart = self.harness.started_probes();
        self.upsert().await;
    }

    /// Waits until all probes have ended, and every line waits for its next one.
    async fn settle(&self) {
        let harness = &self.harness;
        harness.wait_until_idle().await;
        until(async || {
            self.probes_before_restart + harness.ended_probes() == harness.started_probes()
                && harness.clock.sleepers() == self.lines.len()
        })
        .await;
    }

    /// Lets `count` probe intervals pass.
    async fn rounds(&self, count: u32) {
        for _ in 0..count {
            self.harness.clock.advance(Duration::from_secs(30));
            self.settle().await;
        }
    }

    /// Lets `count` probe intervals pass, in each of which a crawler reports successful traffic through the line `busy`.
    async fn rounds_with_traffic(&self, count: u32) {
        for _ in 0..count {
            let reported = self.harness.clock.now() + Duration::from_secs(25);
            self.harness
                .reports
                .by_uid
                .lock()
                .insert("busy".into(), reported);
            self.rounds(1).await;
        }
    }

    /// A vendor whose lines are probed only in every tenth round while they are healthy.
    async fn with_rare_probes() -> Self {
        let mut vendor = Self::new().await;
        for line in &mut vendor.lines {
            line.health_check.healthy_interval_seconds = Some(300);
        }
        vendor.upsert().await;
        vendor.rounds(1).await;
        vendor
    }

    /// Lets some rounds pass, and returns how many probes have started in them.
    async fn count_probes(&self, rounds: u32) -> u64 {
        let before = self.harness.started_probes();
        self.rounds(rounds).await;
        self.harness.started_probes() - before
    }

    fn report_errors(&self, uid: &str, errors: i64) {
        let reports = &self.harness.reports;
        reports.errors.lock().insert(uid.into(), errors);
    }

    fn answer_all_with(&self, status: &'static str) {
        self.answers.lock().extend(LINES.map(|uid| (uid, status)));
    }

    fn verdict(&self, uid: &str) -> HealthVerdict {
        self.harness.engine.verdict(uid).unwrap()
    }

    /// The UIDs of the healthy lines.
    fn healthy(&self) -> Vec<&'static str> {
        let is_healthy = |uid: &&str| self.verdict(uid).healthy == Some(true);
        LINES.into_iter().filter(is_healthy).collect()
    }
}

/// The account is used up, so the traffic ends and all lines become unhealthy. The message quotes the answer
/// without the password, and later request IDs do not change it. The login has worked before, so probes go on in
/// every round, even after a restart.
#[tokio::test]
async fn a_refusal_is_quoted_once_and_ends_one_interval_after_a_top_up() {
    for (status, reason) in [
        (USED_UP, "ProxyAuthFailed"),
        ("402 Pay", "UnexpectedStatus"),
    ] {
        let mut vendor = Vendor::new().await;
        vendor.rounds_with_traffic(1).await;
        vendor.answer_all_with(status);
        vendor.rounds(3).await;
        assert!(vendor.healthy().is_empty());
        let refused = vendor.verdict("idle");
        assert_eq!(refused.reason, reason);
        let quotation = format!("{status} (x-error: *** in request ");
        assert!(refused.message.contains(&quotation), "{refused:?}");
        vendor.rounds(4).await;
        assert_eq!(vendor.verdict("idle"), refused);

        vendor.restart().await;
        vendor.rounds(1).await;
        vendor.answer_all_with(WORKS);
        vendor.rounds(1).await;
        assert_eq!(vendor.healthy(), LINES);
    }
}

#[tokio::test]
async fn the_message_follows_an_answer_that_has_changed_for_good() {
    let vendor = Vendor::new().await;
    for status in [TOO_MANY, USED_UP] {
        vendor.answer_all_with(status);
        vendor.rounds(3).await;
        assert!(vendor.verdict("idle").message.contains(status));
    }
}

/// The new password has never worked, so traffic does not excuse its refusals, and it is tried only every five
/// minutes. After a restart, one probe is sent and the backoff begins again.
#[tokio::test]
async fn a_new_password_that_is_refused_backs_off_even_after_a_restart() {
    let mut vendor = Vendor::new().await;
    vendor.answer_all_with("407 Proxy Authentication Required");
    for line in &mut vendor.lines {
        line.credentials = Some(credentials("typo"));
    }
    vendor.upsert().await;
    vendor.rounds_with_traffic(3).await;
    assert!(vendor.healthy().is_empty());
    for _ in 0..2 {
        // Nine rounds are less than the backoff of five minutes.
        let probes = vendor.harness.started_probes();
        vendor.rounds(9).await;
        assert_eq!(vendor.harness.started_probes(), probes);
        vendor.restart().await;
        vendor.rounds(1).await;
    }
}

/// All lines refuse probes while `busy` has traffic, so even `idle` stays healthy. Once the traffic ends, the
/// earlier refusals count as failures too, so it takes less than three rounds to become unhealthy.
#[tokio::test]
async fn a_limit_on_connections_makes_no_proxy_unhealthy_while_pages_arrive() {
    for status in [TOO_MANY, "429 Too Many Requests"] {
        let vendor = Vendor::new().await;
        vendor.answer_all_with(status);
        // This is longer than unhealthyTimeoutSeconds.
        vendor.rounds_with_traffic(14).await;
        assert_eq!(vendor.healthy(), LINES);
        let kept = vendor.verdict("idle");
        assert_eq!(kept.reason, "TrafficReported");
        assert!(kept.message.contains(status), "{kept:?}");

        // One failure of a flaky exit is not added to those refusals.
        vendor.answers.lock().insert("idle", "502 Bad Gateway");
        vendor.rounds_with_traffic(1).await;
        assert_eq!(vendor.verdict("idle"), kept);

        vendor.answer_all_with(status);
        vendor.rounds(2).await;
        assert!(vendor.healthy().is_empty(), "no pages arrive any more");
    }
}

/// In each row, `other` gets an answer that `busy` does not get. So the traffic through `busy` does not explain it.
#[tokio::test]
async fn a_line_that_is_really_refused_becomes_unhealthy_while_others_carry_traffic() {
    for (of_all, of_other) in [
        (WORKS, TOO_MANY),
        (TOO_MANY, "407 NO_USER"),
        (TOO_MANY, "502 Bad Gateway"),
    ] {
        let vendor = Vendor::new().await;
        vendor.answer_all_with(of_all);
        vendor.answers.lock().insert("other", of_other);
        vendor.rounds_with_traffic(3).await;
        assert_eq!(vendor.healthy(), ["busy", "idle"], "{of_other}");
    }
}

/// `healthyIntervalSeconds` is 300, so nine rounds have no probe, and the tenth has one for each line. Any new
/// number of errors, except 0, causes one probe of that line.
#[tokio::test]
async fn healthy_lines_are_probed_rarely_and_once_after_each_change_of_their_errors() {
    let vendor = Vendor::with_rare_probes().await;
    assert_eq!(vendor.count_probes(9).await, 0);
    assert_eq!(vendor.count_probes(1).await, 3);
    // Each row has the number of errors that crawlers report, and the probes that this causes.
    for (errors, probes) in [(2, 1), (2, 0), (1, 1), (0, 0)] {
        vendor.report_errors("busy", errors);
        assert_eq!(vendor.count_probes(2).await, probes, "{errors} errors");
    }
}

#[tokio::test]
async fn a_probe_that_ends_late_does_not_delay_the_next_by_a_round() {
    let vendor = Vendor::with_rare_probes().await;
    let harness = &vendor.harness;
    // The tenth round ends a second late, and the next one is on time again.
    assert_eq!(vendor.count_probes(9).await, 0);
    for seconds in [31, 29] {
        harness.clock.advance(Duration::from_secs(seconds));
        vendor.settle().await;
    }
    assert_eq!(vendor.count_probes(8).await, 0);
    assert_eq!(vendor.count_probes(1).await, 3);
}

/// The reported errors cause a probe of `busy`. It fails, so that line alone is probed in each of three rounds.
/// After the top-up, one successful probe makes it healthy, and it skips probes again.
#[tokio::test]
async fn a_rarely_probed_line_fails_and_recovers_at_the_usual_interval() {
    let vendor = Vendor::with_rare_probes().await;
    vendor.answers.lock().insert("busy", USED_UP);
    vendor.report_errors("busy", 3);
    assert_eq!(vendor.count_probes(3).await, 3, "the others are spared");
    assert_eq!(vendor.healthy(), ["idle", "other"]);
    vendor.answer_all_with(WORKS);
    assert_eq!(vendor.count_probes(3).await, 1);
    assert_eq!(vendor.healthy(), LINES);
}

/// A fourth line has no reported errors, so it would skip its probes for ten rounds. But the other three fail,
/// which suggests an outage of the vendor, and then no line skips probes.
#[tokio::test]
async fn an_outage_is_found_in_lines_that_no_crawler_has_tried() {
    let mut vendor = Vendor::with_rare_probes().await;
    let untried = MonitoredProxy {
        uid: "untried".into(),
        proxy: ObjectRef::new("untried").within("crawlers"),
        ..vendor.lines[0].clone()
    };
    vendor.lines.push(untried);
    vendor.upsert().await;
    vendor.rounds(1).await;
    assert_eq!(vendor.verdict("untried").healthy, Some(true));
    vendor.answer_all_with(USED_UP);
    for uid in LINES {
        vendor.report_errors(uid, 3);
    }
    vendor.rounds(4).await;
    assert_eq!(vendor.verdict("untried").healthy, Some(false));
}
