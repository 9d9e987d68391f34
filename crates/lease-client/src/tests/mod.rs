//! Tests what held leases send, also if the API is slow, loses answers or allows little. Time is simulated.
//!
//! A *batch* is one request with the reports and renewals of all leases. *Totals* are a lease's running counts of its
//! traffic, and the server logs the final ones as `last`. An *offer* asks the server to exchange the exit. A *token* is the
//! number of one assignment of a proxy, and `state.count` is the number of requests of one kind.

mod leftovers;
mod outages;
mod server;

use std::time::Duration;

use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease_report::LeaseReportSpec;
use crawl_api::rotation::{RotationOutcome, RotationRequest};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::server::Server;
use crate::{HeldLease, LeaseClient, LeaseState, RateRefusal, ReportResult, RequestCounts};

/// Holds a lease that keeps pace, because it has a target, and can offer its exit, because it has a crawl. Its first
/// renewal comes after about two minutes.
async fn hold(client: &LeaseClient) -> HeldLease {
    let spec = json!({"target": "shop.example", "crawl": {"id": "crawl"}});
    let spec = serde_json::from_value(spec).unwrap();
    client.hold(spec).await.unwrap()
}

fn bytes(bytes: i64) -> RequestCounts {
    RequestCounts {
        bytes,
        ..RequestCounts::default()
    }
}

/// The bytes that the server has counted for each token, the oldest first.
fn counted(server: &Server) -> Vec<i64> {
    server.state().bytes.values().copied().collect()
}

#[tokio::test(start_paused = true)]
async fn many_leases_share_one_watch_and_their_batches() {
    let server = Server::default();
    let client = server.client();
    let leases = join_all((0..300).map(|_| hold(&client))).await;
    for lease in &leases {
        lease.count(bytes(10));
    }
    server.wait_until(|it| it.renewals >= 300).await;
    assert_eq!(counted(&server), [10; 300]);
    assert!(server.state().count("batch") <= 10);
    client.close().await;

    let state = server.state();
    for (kind, expected) in [
        ("list", 1),
        ("watch", 1),
        ("get", 0),
        ("report", 0),
        ("renew", 0),
        ("last", 300),
        ("delete", 300),
    ] {
        assert_eq!(state.count(kind), expected, "{kind}");
    }
    let position = |kind| state.log.iter().position(|it| *it == kind);
    assert!(position("last") < position("delete"));
}

/// Each of 100 leases asks for its pace, previews an offer and makes it. These 300 reports need only a few batches, because
/// all leases take each step at the same time.
#[tokio::test(start_paused = true)]
async fn paced_leases_report_together_and_offer_together() {
    let server = Server::default();
    let client = server.client();
    let leases = join_all((0..100).map(|_| hold(&client))).await;
    let offer = async |lease: &HeldLease| {
        let grant = lease.proxy().await.unwrap();
        let pacer = grant.pacer().unwrap();
        pacer.ask_for_pace();
        while pacer.outlook().is_none() {
            pacer.changes().changed().await.unwrap();
        }
        lease
            .preview_offer(&grant, RotationRequest::default())
            .await
            .unwrap();
        lease
            .offer_exit(&grant, RotationRequest::default())
            .await
            .unwrap()
            .outcome
    };
    let outcomes = join_all(leases.iter().map(offer)).await;
    assert_eq!(outcomes, [RotationOutcome::Exchanged; 100]);
    assert!(server.state().count("batch") <= 6);
}

/// A lease counts bytes before and after an exchange. However often the offer is repeated, there is one exchange, and each
/// byte counts once.
#[tokio::test(start_paused = true)]
async fn bytes_count_once_and_for_their_exit_although_answers_are_slow_or_lost() {
    // A role with resourceNames allows no batch.
    for forbidden in ["none", "batch"] {
        // Each answer takes `seconds`, and the first `lost_answers` never arrive.
        for (seconds, lost_answers) in [(6, 0), (0, 2), (6, 1)] {
            let server = Server::default();
            let client = server.client();
            let case = (forbidden, seconds);
            {
                let mut state = server.state();
                state.forbidden = vec![forbidden];
                state.delay = Duration::from_secs(seconds);
                state.lost_answers = lost_answers;
            }
            let lease = hold(&client).await;
            let first = lease.proxy().await.unwrap();
            lease.count(bytes(100));
            let offered = lease
                .offer_exit(&first, RotationRequest::default())
                .await
                .unwrap();
            assert_eq!(offered.outcome, RotationOutcome::Exchanged, "{case:?}");
            let second = lease.proxy().await.unwrap();
            assert_eq!(second.binding.token, 2, "{case:?}");
            assert_eq!(server.state().tokens, 2, "{case:?}");
            lease.count_through(&first, bytes(20));
            lease.count(bytes(3));
            let loses_last_answer = seconds == 0;
            server.state().lost_answers = usize::from(loses_last_answer);
            lease.release().await;
            // The first exit has 100 bytes and the 20 that were counted after the exchange.
            assert_eq!(counted(&server), [120, 3], "{case:?}");
        }
    }
}

/// The last byte is counted while the answer to the renewal is still on its way. The release has to send it afterwards.
#[tokio::test(start_paused = true)]
async fn a_release_during_a_slow_renewal_loses_no_bytes() {
    for forbidden in [vec![], vec!["batch", "report"]] {
        let server = Server::default();
        server.state().forbidden = forbidden;
        server.state().delay = Duration::from_secs(6);
        let lease = hold(&server.client()).await;
        lease.count(bytes(100));
        server.wait_until(|it| it.renewals > 0).await;
        lease.count(bytes(1));
        lease.release().await;
        assert_eq!(counted(&server), [101]);
    }
}

/// The report is repeated with the same sequence number, by which the server recognises it.
#[tokio::test(start_paused = true)]
async fn a_refusal_whose_answer_was_lost_acts_once() {
    let server = Server::default();
    let lease = hold(&server.client()).await;
    let grant = lease.proxy().await.unwrap();
    server.state().lost_answers = 1;
    let refusal = RateRefusal::observed(Some(429), Some(30));
    assert!(lease.report_refusal(&grant, refusal).await.unwrap().counted);
    assert_eq!(server.state().refusals, 1);
}

/// A report that the program awaits has two attempts, so it survives one lost answer but not two. With manual turns, it is
/// sent as it is, without a pause.
#[tokio::test(start_paused = true)]
async fn a_report_is_repeated_only_while_its_program_waits() {
    for (lost_answers, is_ok) in [(1, true), (2, false)] {
        let server = Server::default();
        let lease = hold(&server.client().with_manual_turns()).await;
        let grant = lease.proxy().await.unwrap();
        server.state().lost_answers = lost_answers;
        let answer = lease.replace(&grant, ReportResult::RateLimited).await;
        server.wait_until(|it| it.renewals > 0).await;
        let state = server.state();
        assert_eq!(answer.is_ok(), is_ok);
        assert_eq!(state.refusals, 1);
        // Two batches are the attempts at the report, and the third has the renewal.
        assert_eq!(state.count("batch"), 3);
    }
}

/// The first attempt exchanges the exit, but its answer is lost. The answer to the second only names another binding, so
/// the lease has to fetch the credentials.
#[tokio::test(start_paused = true)]
async fn a_lease_follows_an_exchange_that_the_server_has_forgotten() {
    let server = Server::default();
    let lease = hold(&server.client()).await;
    let first = lease.proxy().await.unwrap();
    server.state().forgets_offers = true;
    server.state().lost_answers = 1;
    let offered = lease
        .offer_exit(&first, RotationRequest::default())
        .await
        .unwrap();
    assert_eq!(offered.outcome, RotationOutcome::Exchanged);
    assert_eq!(lease.proxy().await.unwrap().binding.token, 2);
    assert_eq!(server.state().count("credentials"), 1);
}

/// The first offer gets a 429 with `Retry-After: 32`. The second cannot leave in that time, and is taken back. Neither is
/// sent later, so the server gives out no second token.
#[tokio::test(start_paused = true)]
async fn an_offer_is_not_repeated_once_its_lease_uses_the_old_exit_again() {
    let server = Server::default();
    let lease = hold(&server.client()).await;
    let first = lease.proxy().await.unwrap();
    server.state().busy_until = Some(Instant::now() + Duration::from_secs(1));
    assert_eq!(
        lease
            .offer_exit(&first, RotationRequest::default())
            .await
            .unwrap_err()
            .code(),
        Some(429)
    );
    let waiting = lease
        .offer_exit(&first, RotationRequest::default())
        .await
        .unwrap();
    assert_eq!(waiting.outcome, RotationOutcome::Kept);
    server.wait_until(|it| it.renewals > 0).await;
    assert_eq!(server.state().tokens, 1);
}

/// The server is busy for 31 seconds, and asks for a pause of 32. So the batch and the create are each refused once, and an
/// earlier repeat would show in the counts.
#[tokio::test(start_paused = true)]
async fn no_request_is_repeated_before_its_retry_after() {
    let server = Server::default();
    let client = server.client();
    let lease = hold(&client).await;
    server.wait_until(|it| it.count("watch") == 1).await;
    server.state().busy_until = Some(Instant::now() + Duration::from_secs(31));
    lease.count(bytes(100));
    let _others = tokio::join!(hold(&client), async {
        server.wait_until(|it| it.count("create") == 2).await;
        hold(&client).await
    });
    server.wait_until(|it| !it.bytes.is_empty()).await;
    let state = server.state();
    assert_eq!(state.count("batch"), 2);
    // There are three leases, and only the second one was refused. The third has waited for the same `Retry-After`.
    assert_eq!(state.count("create"), 4);
}

/// While reports are forbidden, a renewal carries 100 bytes. When the client tries a batch again, its totals leave those
/// bytes out.
#[tokio::test(start_paused = true)]
async fn totals_do_not_count_again_what_a_renewal_has_carried() {
    let server = Server::default();
    server.state().forbidden = vec!["batch", "report"];
    let lease = hold(&server.client()).await;
    lease.count(bytes(100));
    server.wait_until(|it| it.renewals == 1).await;
    assert_eq!(counted(&server), [100]);
    server.state().forbidden.clear();
    server.wait_until(|it| it.count("batch") == 2).await;
    lease.count(bytes(1));
    lease.release().await;
    assert_eq!(counted(&server), [101]);
    assert_eq!(server.state().count("last"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_role_without_reports_gets_its_counts_through_in_renewals() {
    let server = Server::default();
    server.state().forbidden = vec!["batch", "report"];
    let lease = hold(&server.client()).await;
    let counts = json!({"ok": 5, "errors": 1, "bytes": 100, "refusals": 2, "tunnels": 3});
    lease.count(serde_json::from_value(counts.clone()).unwrap());
    server.wait_until(|it| it.renewals == 1).await;
    assert_eq!(server.state().last_renewal["spec"], counts);
    // The client remembers the denial, and tries no further report before the next renewal.
    lease.count(bytes(1));
    server.wait_until(|it| it.renewals == 2).await;
    assert_eq!(server.state().count("report"), 1);
    lease.count(bytes(1));
    lease.release().await;
    assert_eq!(counted(&server), [102]);
}

/// The release gives up waiting while the server is busy. The totals and the delete are then repeated in the background, in
/// this order.
#[tokio::test(start_paused = true)]
async fn after_an_outage_the_last_totals_go_before_the_delete() {
    let server = Server::default();
    let lease = hold(&server.client()).await;
    lease.count(bytes(100));
    server.state().busy_until = Some(Instant::now() + Duration::from_mins(1));
    lease.release().await;
    server
        .wait_until(|it| it.log.ends_with(&["last", "delete"]))
        .await;
    assert_eq!(server.state().count("last"), 1);
    assert_eq!(counted(&server), [100]);
}

/// The shared watch needs the label and the right to list. A lease that lacks either opens a watch of its own, and so still
/// learns of its end before any renewal.
#[tokio::test(start_paused = true)]
async fn a_lease_sees_its_changes_without_its_label_and_without_the_right_to_list() {
    for forbidden in ["none", "list"] {
        let server = Server::default();
        server.state().forbidden = vec![forbidden];
        let client = server.client();
        let revoked = hold(&client).await;
        let deleted = hold(&client).await;
        let unlabelled = hold(&client).await;
        let change =
            |lease: &HeldLease, change: fn(&mut Value)| server.state().change(lease.name(), change);
        change(&unlabelled, |it| it["metadata"]["labels"] = json!({}));
        server.wait_until(|it| it.count("watch") > 1).await;
        assert!(matches!(*unlabelled.watch().borrow(), LeaseState::Bound(_)));

        change(&revoked, |it| it["status"]["phase"] = json!("Revoked"));
        change(&unlabelled, |it| it["status"]["phase"] = json!("Revoked"));
        change(&deleted, |it| *it = Value::Null);
        for lease in [revoked, deleted, unlabelled] {
            lease.lost().await;
        }
        assert_eq!(server.state().renewals, 0, "no renewal was needed for that");
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_lease_is_renewed_although_no_batch_is_answered_in_time() {
    let server = Server::default();
    server.state().batch_delay = Duration::from_mins(1);
    let spec = serde_json::from_value(json!({"ttlSeconds": 10})).unwrap();
    let lease = server.client().hold(spec).await.unwrap();
    // The first renewal cannot wait for its batch to fail, and the second one follows a failed batch.
    server.wait_until(|it| it.count("renew") == 2).await;
    assert!(matches!(*lease.watch().borrow(), LeaseState::Bound(_)));
}

/// Every report has the field `binding`, so all are denied, and the counts have to travel in renewals.
#[tokio::test(start_paused = true)]
async fn counts_arrive_although_a_policy_denies_all_reports() {
    for code in [400, 403, 422] {
        // A brief lease is released before its first counts have reached the server.
        for is_brief in [true, false] {
            let server = Server::default();
            server.state().denial = Some((code, "binding"));
            let lease = hold(&server.client()).await;
            lease.count(bytes(100));
            server
                .wait_until(|it| is_brief || !it.bytes.is_empty())
                .await;
            lease.count(bytes(1));
            lease.release().await;
            assert_eq!(counted(&server), [101], "{code} {is_brief}");
        }
    }
}

/// The policy denies the reports that have `then`, and with them the totals that they carry. So the totals need a report of
/// their own, and some arrive before the release.
#[tokio::test(start_paused = true)]
async fn counts_arrive_although_each_batch_has_a_denied_replace() {
    for code in [400, 403, 422] {
        let server = Server::default();
        server.state().denial = Some((code, "then"));
        server.state().delay = Duration::from_secs(1);
        let lease = hold(&server.client()).await;
        let grant = lease.proxy().await.unwrap();
        for _ in 0..20 {
            lease.count(bytes(1));
            let spec = serde_json::from_value(json!({"result": "Banned", "then": "Replace"}));
            lease.report_later(&grant, spec.unwrap());
            let batches = server.state().count("batch");
            server.wait_until(|it| it.count("batch") > batches).await;
        }
        assert_eq!(counted(&server).len(), 1, "{code}");
        lease.release().await;
        assert_eq!(counted(&server), [20], "{code}");
    }
}

/// Returns a lease that has reported 100 bytes and then one more. The server has counted both, but its second answer was
/// lost.
async fn hold_until_outage(server: &Server) -> HeldLease {
    let lease = hold(&server.client()).await;
    lease.count(bytes(100));
    server.wait_until(|it| it.count("batch") == 1).await;
    server.state().lost_answers = 1;
    lease.count(bytes(1));
    server.wait_until(|it| it.count("batch") == 2).await;
    lease
}

/// Soon after an outage, a 403 may come from a kube-apiserver that is still starting. So the client soon tries the batch
/// and the shared watch again, and needs neither a renewal nor a read.
#[tokio::test(start_paused = true)]
async fn the_batch_and_the_watch_outlast_the_refusals_of_a_starting_api() {
    let server = Server::default();
    let lease = hold_until_outage(&server).await;
    server.state().forbidden = vec!["batch", "list"];
    server.state().watches.clear();
    server
        .wait_until(|it| it.count("batch") > 2 && it.count("list") > 1)
        .await;
    server.state().forbidden.clear();
    lease.count(bytes(1));
    server
        .wait_until(|it| it.bytes[&1] == 102 && it.count("watch") == 2)
        .await;
    let state = server.state();
    assert_eq!(state.renewals, 0);
    assert_eq!(state.count("get"), 0);
}

/// The lost answer is an outage, after which the client repeats a create despite its 403.
#[tokio::test(start_paused = true)]
async fn a_create_outlasts_the_refusals_of_a_starting_api() {
    let server = Server::default();
    let client = server.client();
    let first = hold(&client).await;
    server.state().lost_answers = 1;
    client.renew(first.name(), None).await.unwrap_err();
    server.state().forbidden = vec!["create"];
    tokio::join!(hold(&client), async {
        server.wait_until(|it| it.count("create") > 3).await;
        server.state().forbidden.clear();
    });
    assert_eq!(server.state().tokens, 2);
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_create_is_not_repeated_without_an_outage() {
    let server = Server::default();
    server.state().forbidden = vec!["create"];
    let refusal = server.client().hold(ProxyLeaseSpec::default()).await.err();
    assert_eq!(refusal.and_then(|it| it.code()), Some(403));
    assert_eq!(server.state().count("create"), 1);
}

/// The server has the last byte, but the client does not know that. If it took the 403 for a lasting one, it would send
/// that byte again in a renewal.
#[tokio::test(start_paused = true)]
async fn the_refusals_of_a_starting_api_make_nothing_count_twice() {
    let server = Server::default();
    let lease = hold_until_outage(&server).await;
    server.state().forbidden = vec!["batch", "report"];
    tokio::join!(lease.release(), async {
        server.wait_until(|it| it.count("report") > 0).await;
        server.state().forbidden.clear();
    });
    assert_eq!(counted(&server), [101]);
    assert_eq!(server.state().count("last"), 1);
}

#[tokio::test(start_paused = true)]
async fn only_some_single_requests_are_on_their_way_at_a_time() {
    let server = Server::default();
    server.state().forbidden = vec!["batch"];
    server.state().delay = Duration::from_secs(1);
    let client = server.client();
    let leases = join_all((0..100).map(|_| hold(&client))).await;
    for lease in &leases {
        lease.count(bytes(10));
    }
    client.close().await;
    assert_eq!(counted(&server), [10; 100]);
    // This is the outbox's `MAX_SINGLES`.
    assert_eq!(server.state().most_open_requests, 32);
}

/// The 300 offers need two batches, and the server becomes busy after the first. Each offer that has succeeded has got one
/// more token. `unconstrained` lets all offers be posted before a batch leaves.
#[tokio::test(start_paused = true)]
async fn the_exchanges_of_a_full_batch_hold_although_the_next_one_is_refused() {
    let server = Server::default();
    server.state().delay = Duration::from_secs(1);
    let client = server.client();
    let leases = join_all((0..300).map(|_| hold(&client))).await;
    let offer = async |lease: &HeldLease| {
        let grant = lease.proxy().await.unwrap();
        lease.offer_exit(&grant, RotationRequest::default()).await
    };
    let offers = leases
        .iter()
        .map(|it| tokio::task::unconstrained(offer(it)));
    let (answers, ()) = tokio::join!(join_all(offers), async {
        server.wait_until(|it| it.tokens > 300).await;
        server.state().busy_until = Some(Instant::now() + Duration::from_secs(5));
    });
    let served = answers.iter().flatten().count();
    // A batch has at most 256 items, so only the first of the two batches is served.
    assert!((200..300).contains(&served), "{served}");
    assert_eq!(
        server.state().tokens,
        (300 + served).try_into().unwrap_or(0_i64)
    );
}

#[tokio::test(start_paused = true)]
async fn one_lease_may_have_more_reports_than_fit_into_a_batch() {
    let server = Server::default();
    let lease = hold(&server.client()).await;
    let grant = lease.proxy().await.unwrap();
    for _ in 0..600 {
        let spec = LeaseReportSpec {
            result: ReportResult::RateLimited,
            ..LeaseReportSpec::default()
        };
        lease.report_later(&grant, spec);
    }
    lease.release().await;
    let state = server.state();
    assert_eq!(state.refusals, 600);
    assert_eq!(state.count("report"), 0);
}

/// After a failed offer, others may have the share of the ceiling. So the rate is 0, and the interval endless, until the
/// server answers the next report.
#[tokio::test(start_paused = true)]
async fn after_a_failed_offer_a_lease_waits_until_its_share_is_confirmed() {
    let server = Server::default();
    let lease = hold(&server.client()).await;
    let grant = lease.proxy().await.unwrap();
    let pacer = grant.pacer().unwrap();
    let interval = || pacer.outlook().map(|it| it.interval);
    pacer.ask_for_pace();
    server.wait_until(|_| interval().is_some()).await;
    let share = interval();
    server.state().failure = Some(json!({"code": 504, "text": "Gateway Timeout"}));
    lease
        .offer_exit(&grant, RotationRequest::default())
        .await
        .unwrap_err();
    assert!(interval() > share);
    server.state().failure = None;
    server.wait_until(|_| interval() == share).await;
}
