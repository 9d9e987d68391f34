//! Tests the ledger of `make soak`, which records what the clients were told and compares that with
//! lists of the leases. It must find each lease that is lost or *doubled*, which means granted
//! against the rules, and must not mistake a delay for such a fault. A grant's *token* is a number
//! that has to rise with each grant of the same proxy.

#[path = "../../benches/soak/ledger.rs"]
mod ledger;

use std::collections::HashMap;

use self::ledger::{Grant, Ledger};

fn grant(token: i64) -> Grant {
    Grant {
        uid: format!("uid-{token}"),
        proxy: "p".to_owned(),
        token,
    }
}

/// A proxy with two slots, and the lease `a` with the token 5.
fn ledger() -> Ledger {
    let mut ledger = Ledger::new(2);
    create(&mut ledger, "a", 5);
    ledger
}

fn create(ledger: &mut Ledger, name: &str, token: i64) {
    ledger.ask(name);
    ledger.granted(name, grant(token));
}

/// Lets the ledger check a list with these names and tokens. Returns the leases that late creates
/// have made.
fn list(ledger: &mut Ledger, leases: &[(&str, i64)]) -> Vec<String> {
    let listed = leases
        .iter()
        .map(|(name, token)| ((*name).to_owned(), Some(grant(*token))));
    let begun = ledger.next_step();
    ledger.compare(begun, &listed.collect())
}

#[track_caller]
fn assert_lost_and_doubled(ledger: &Ledger, lost: usize, doubled: usize) {
    assert_eq!(ledger.lost.len(), lost, "{ledger:?}");
    assert_eq!(ledger.doubled.len(), doubled, "{ledger:?}");
}

#[test]
fn a_lease_that_is_missing_or_has_another_grant_is_lost() {
    // The list either lacks the lease `a`, or shows it with the token 6 instead of 5.
    for listed in [&[][..], &[("a", 6)]] {
        let mut ledger = ledger();
        list(&mut ledger, listed);
        assert_lost_and_doubled(&ledger, 1, 0);
    }
}

#[test]
fn a_used_token_an_older_one_and_one_lease_too_many_are_doubled() {
    // `a` already has the token 5, 4 is lower, and 6 and 7 make three leases on two slots.
    for tokens in [&[5][..], &[4], &[6, 7]] {
        let mut ledger = ledger();
        for token in tokens {
            create(&mut ledger, &format!("lease-{token}"), *token);
        }
        assert_lost_and_doubled(&ledger, 0, 1);
    }
}

#[test]
fn a_deleted_lease_may_come_back_only_as_a_new_one_from_a_late_create() {
    // The deleted lease `a` is listed again. With the token 5 it is the old lease, and with 6 a new
    // one.
    for (is_unanswered, token, is_late) in [(true, 6, true), (true, 5, false), (false, 6, false)] {
        let mut ledger = ledger();
        if is_unanswered {
            ledger.create_unanswered("a");
        }
        ledger.release("a");
        ledger.ended("a");
        assert_eq!(
            list(&mut ledger, &[("a", token)]).len(),
            usize::from(is_late)
        );
        assert_lost_and_doubled(&ledger, 0, usize::from(!is_late));
    }
}

#[test]
fn requests_that_overlap_may_be_answered_in_any_order() {
    let mut ledger = ledger();
    let begun = ledger.next_step();
    ledger.release("a");
    ledger.ended("a");
    // `b` is asked for before `c` and answered after it, so it may have the lower token.
    ledger.ask("b");
    create(&mut ledger, "c", 7);
    ledger.granted("b", grant(6));
    // A list that was requested before all this may show `a` or not, and may lack `b` and `c`.
    ledger.compare(begun, &HashMap::new());
    ledger.compare(begun, &HashMap::from([("a".to_owned(), Some(grant(5)))]));
    assert_lost_and_doubled(&ledger, 0, 0);
    assert_eq!(ledger.held(), 2);
    assert_eq!(ledger.grants, 3);
}
