//! Tests of which machines `kubectl px history` selects, and of what it prints.

use jiff::Timestamp;
use serde_json::{Value, from_value, json};

use super::records::Record;
use super::*;

/// A machine that started at midnight, and has ended after this number of hours.
fn machine(proxy: &str, host: u8, hours: Option<u8>, price: Option<&str>) -> Value {
    json!({
        "proxy": proxy, "instance": format!("i-{host}"), "address": format!("203.0.113.{host}"),
        "provider": "gcp", "zone": "a", "pricePerHour": price, "started": "2026-05-01T00:00:00Z",
        "ended": hours.map(|it| format!("2026-05-01T{it:02}:00:00.000000Z")),
        "cause": hours.map(|_| "Preempted"),
    })
}

fn now() -> Timestamp {
    "2026-05-01T10:00:00Z".parse().unwrap()
}

/// The pool eu has dropped three machines, one of which its member eu-b still knows. It has not
/// copied the last one of that member yet. The member eu-a is gone, and solo has no pool.
fn fleet() -> (Vec<ProxyPool>, Vec<Proxy>) {
    let ended = |proxy, host| machine(proxy, host, Some(host), Some("0.5"));
    let pool = json!({
        "metadata": {"namespace": "fleet", "name": "eu", "uid": "1"},
        "spec": {"template": {"spec": {"provider": "gcp"}}},
        "status": {"history": {"dropped": 3, "machines": [ended("eu-a", 2), ended("eu-b", 3)]}},
    });
    let owner = json!({"apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool", "name": "eu", "uid": "1", "controller": true});
    let member = json!({
        "metadata": {"namespace": "fleet", "name": "eu-b", "ownerReferences": [owner]},
        "spec": {"provider": "gcp"},
        "status": {
            "machine": machine("eu-b", 5, None, Some("0.5")),
            "history": {"machines": [ended("eu-b", 1), ended("eu-b", 3), ended("eu-b", 4)]},
        },
    });
    let mut failed = machine("solo", 6, Some(6), None);
    failed["detail"] = json!("=1+1,\n\"x\"");
    let solo = json!({
        "metadata": {"namespace": "fleet", "name": "solo"},
        "spec": {"provider": "gcp"},
        "status": {"history": {"machines": [failed]}},
    });
    let proxies = [member, solo].map(|it| from_value(it).unwrap());
    (vec![from_value(pool).unwrap()], proxies.into())
}

fn instances(records: &[Record<'_>]) -> String {
    let ids: Vec<_> = records.iter().map(|it| &it.machine.instance[2..]).collect();
    ids.join(" ")
}

#[test]
fn a_name_or_an_address_selects_each_of_its_machines_once() {
    let (pools, proxies) = fleet();
    for (name, machines, dropped) in [
        ("eu", "5 1 2 3 4", 2),
        ("eu-a", "2", 3),
        ("eu-b", "5 1 3 4", 0),
        ("solo", "6", 0),
        ("203.0.113.3", "3", 2),
        ("http://user:secret@203.0.113.5:3128", "5", 2),
    ] {
        let records = select(name, &pools, &proxies).unwrap();
        assert_eq!(instances(&records.machines), machines, "{name}");
        let counts = records.dropped.iter().map(|it| it.count);
        assert_eq!(counts.sum::<usize>(), dropped, "{name}");
    }
    let all = Records::of(&pools, &proxies);
    assert_eq!(instances(all.ended()), "1 2 3 4 6");
}

#[test]
fn what_is_not_found_may_have_been_dropped() {
    let (pools, proxies) = fleet();
    for (name, hint) in [
        ("eu-c", "has dropped 3 older machines"),
        ("2001:db8::1", "has dropped 2 older machines"),
        ("ue", "The pools are: eu"),
    ] {
        assert!(select(name, &pools, &proxies).is_none());
        let message = not_found(name, "namespace fleet", &pools, &proxies).to_string();
        assert!(message.contains(hint), "{message}");
    }
}

#[test]
fn a_table_explains_its_causes_and_says_what_its_sum_lacks() {
    let (pools, proxies) = fleet();
    let text = Records::of(&pools, &proxies).to_text(false, now());
    let (table, notes) = text.split_once("\n\n").unwrap();
    let running: Vec<_> = table.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(
        running.join(" "),
        "eu eu-b 203.0.113.5 2026-05-01T00:00:00Z running - 0.5 5.00 gcp/a i-5 -"
    );
    assert_eq!(
        notes,
        "Preempted: the cloud stopped the machine or took it back.\n\
         5 machines have cost 10.00 so far. That leaves out 1 machine without a price.\n\
         The history of pool fleet/eu has dropped 2 older machines, which ended before 2026-05-01T02:00:00Z.\n"
    );
}

#[test]
fn json_and_csv_have_no_zero_for_an_unknown_price_and_count_what_was_dropped() {
    let (pools, proxies) = fleet();
    let records = Records::of(&pools, &proxies);
    let printed = records.to_json(now());
    assert_eq!(printed["machines"][5]["cost"], Value::Null);
    let dropped = json!({"kind": "ProxyPool", "namespace": "fleet", "name": "eu", "count": 2, "endedBefore": "2026-05-01T02:00:00Z"});
    assert_eq!(printed["dropped"], json!([dropped]));
    let csv = records.to_csv(now());
    let lines: Vec<_> = csv.lines().collect();
    assert_eq!(
        [lines[0], lines[2], lines[6]],
        [
            "namespace,pool,proxy,address,exitIP,started,ended,cause,pricePerHour,billedHours,cost,provider,zone,machineType,spot,instance,detail,olderDropped",
            "fleet,eu,eu-b,203.0.113.1,,2026-05-01T00:00:00Z,2026-05-01T01:00:00Z,Preempted,0.5,1.0,0.5,gcp,a,,false,i-1,,2",
            r#"fleet,,solo,203.0.113.6,,2026-05-01T00:00:00Z,2026-05-01T06:00:00Z,Preempted,,6.0,,gcp,a,,false,i-6,"'=1+1,\n""x""",0"#,
        ]
    );
}
