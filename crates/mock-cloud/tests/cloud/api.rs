//! Tests the mock cloud's API: creating, listing and deleting instances, and the faults that a test
//! can inject into these calls.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use crate::common::{ZONE, request, start, without_delays};
use mock_cloud::{
    Config, Settings,
    client::Error,
    faults::{Behaviour, FailWith, Fault, FaultRule, Op},
    model::{CreateInstance, ErrorCode, InstanceState, Labels, ListInstances, OperationKind},
};
use runtime_kit::SteppedClock;

/// A fault for the next call of this kind.
fn rule(op: Op, fault: Fault) -> FaultRule {
    FaultRule {
        op,
        zone: None,
        count: 1,
        fault,
    }
}

#[tokio::test]
async fn names_are_unique_in_a_zone_until_the_instance_is_deleted() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let first = client.create(ZONE, &request("one")).await.unwrap().instance;
    let again = client
        .create(ZONE, &request("one"))
        .await
        .expect_err("the name is taken");
    let Error::Refused { status, code, .. } = again else {
        panic!("{again:?}")
    };
    assert_eq!(status, 409);
    assert_eq!(code, ErrorCode::AlreadyExists);
    client
        .create("mock-b", &request("one"))
        .await
        .expect("another zone, another name");
    client.delete(ZONE, "one").await.unwrap();
    let second = client
        .create(ZONE, &request("one"))
        .await
        .expect("the name is free")
        .instance;
    assert_ne!(first.id, second.id);
    let created = cloud.cloud.created_instances(&Labels::new());
    assert_eq!(created.len(), 3);
    cloud.stop().await;
}

#[tokio::test]
async fn instances_with_a_shared_address_have_a_port_each() {
    let shared = Ipv4Addr::new(127, 9, 8, 7);
    let config = Config {
        shared_address: Some(shared),
        ..without_delays()
    };
    let cloud = start(config).await;
    let client = cloud.client();
    let mut ports = Vec::new();
    for name in ["one", "two"] {
        client.create(ZONE, &request(name)).await.unwrap();
        let instance = client.get(ZONE, name).await.unwrap();
        assert_eq!(instance.ip, Some(shared));
        ports.push(instance.port);
    }
    assert!(ports[0] >= request("one").port, "{ports:?}");
    assert!(ports[1] > ports[0], "{ports:?}");
    cloud.stop().await;
}

#[tokio::test]
async fn an_instance_changes_its_state_over_time() {
    let clock = SteppedClock::default();
    let config = Config {
        provision_delay: Some(Duration::from_secs(30)),
        delete_delay: Some(Duration::from_secs(20)),
        ..Config::default()
    };
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let cloud = mock_cloud::start(config, any, std::sync::Arc::new(clock.clone()))
        .await
        .unwrap();
    let client = cloud.client();
    let state = async || {
        client.get(ZONE, "one").await.map(|instance| {
            // Only a running instance shows its address.
            assert_eq!(
                instance.ip.is_some(),
                instance.state == InstanceState::Running
            );
            instance.state
        })
    };

    let insert = client
        .create(ZONE, &request("one"))
        .await
        .unwrap()
        .operation;
    assert_eq!(state().await.unwrap(), InstanceState::Provisioning);
    clock.advance(Duration::from_secs(29));
    assert_eq!(state().await.unwrap(), InstanceState::Provisioning);
    assert!(!client.operation(&insert).await.unwrap().done);
    clock.advance(Duration::from_secs(1));
    assert_eq!(state().await.unwrap(), InstanceState::Running);
    let operation = client.operation(&insert).await.unwrap();
    assert!(operation.done);
    assert_eq!(operation.kind, OperationKind::Insert);

    client.preempt(ZONE, "one").await.unwrap();
    assert_eq!(state().await.unwrap(), InstanceState::Stopping);
    clock.advance(Duration::from_secs(20));
    assert_eq!(state().await.unwrap(), InstanceState::Terminated);
    clock.advance(Duration::from_hours(1));
    assert_eq!(state().await.unwrap(), InstanceState::Terminated);

    client.delete(ZONE, "one").await.unwrap();
    assert_eq!(state().await.unwrap(), InstanceState::Stopping);
    clock.advance(Duration::from_secs(20));
    let gone = state().await.unwrap_err();
    assert_eq!(gone.code(), Some(ErrorCode::NotFound));
    let gone = client.delete(ZONE, "one").await.unwrap_err();
    assert_eq!(gone.code(), Some(ErrorCode::NotFound));
    assert!(
        cloud.cloud.created_instances(&Labels::new())[0]
            .deleted_at
            .is_some()
    );
    cloud.stop().await;
}

#[tokio::test]
async fn lists_select_by_zone_and_by_all_labels() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    for (zone, name, labels) in [
        ("z-a", "one", vec![("cluster", "c=1 &"), ("uid", "1")]),
        ("z-a", "two", vec![("cluster", "c=1 &"), ("uid", "2")]),
        ("z-b", "three", vec![("cluster", "c=1 &"), ("uid", "1")]),
    ] {
        let labels = labels
            .into_iter()
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect();
        client
            .create(
                zone,
                &CreateInstance {
                    labels,
                    ..request(name)
                },
            )
            .await
            .unwrap();
    }
    let names = async |zone: Option<&str>, labels: &[(&str, &str)]| {
        let labels = labels
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect();
        let selection = ListInstances {
            zone: zone.map(str::to_owned),
            labels,
        };
        let items = client.list(&selection).await.unwrap();
        items
            .into_iter()
            .map(|instance| instance.name)
            .collect::<Vec<_>>()
    };
    assert_eq!(names(None, &[]).await, ["one", "two", "three"]);
    assert_eq!(names(Some("z-a"), &[]).await, ["one", "two"]);
    assert_eq!(
        names(None, &[("cluster", "c=1 &"), ("uid", "1")]).await,
        ["one", "three"]
    );
    assert_eq!(names(Some("z-b"), &[("uid", "2")]).await, [""; 0]);
    cloud.stop().await;
}

#[tokio::test]
async fn injected_errors_have_their_status_and_code_and_change_nothing() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    for (with, wanted_status, wanted_code) in [
        (FailWith::Quota, 403, ErrorCode::QuotaExceeded),
        (FailWith::Stockout, 503, ErrorCode::ZoneResourcesExhausted),
        (FailWith::Invalid, 400, ErrorCode::Invalid),
        (FailWith::Forbidden, 403, ErrorCode::Forbidden),
        (FailWith::Unauthorized, 401, ErrorCode::Unauthorized),
        (FailWith::RateLimited, 429, ErrorCode::RateLimited),
        (FailWith::Transient, 503, ErrorCode::BackendError),
    ] {
        client.fail_next_creates(1, with).await.unwrap();
        let refused = client.create(ZONE, &request("one")).await.unwrap_err();
        let Error::Refused {
            status,
            code,
            retry_after,
            ..
        } = refused
        else {
            panic!("{refused:?}")
        };
        assert_eq!(status, wanted_status);
        assert_eq!(code, wanted_code);
        assert_eq!(retry_after.is_some(), with == FailWith::RateLimited);
    }
    assert!(
        client
            .created_instances(&Labels::new())
            .await
            .unwrap()
            .is_empty()
    );
    client
        .create(ZONE, &request("one"))
        .await
        .expect("the faults are spent");
    let calls = client.calls().await.unwrap();
    // Seven creates were refused, and the last one was carried out.
    assert_eq!(calls.len(), 8);
    assert_eq!(
        calls.iter().filter(|call| call.refused.is_none()).count(),
        1
    );
    cloud.stop().await;
}

#[tokio::test]
async fn a_call_with_a_lost_reply_is_carried_out() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    client.add_create_faults(1, Fault::LostReply).await.unwrap();
    let lost = client.create(ZONE, &request("one")).await.unwrap_err();
    assert!(matches!(lost, Error::Send { .. }), "{lost:?}");
    let again = client.create(ZONE, &request("one")).await.unwrap_err();
    assert_eq!(again.code(), Some(ErrorCode::AlreadyExists));
    client
        .add_fault(&rule(Op::Delete, Fault::LostReply))
        .await
        .unwrap();
    client.delete(ZONE, "one").await.unwrap_err();
    assert_eq!(
        client.get(ZONE, "one").await.unwrap_err().code(),
        Some(ErrorCode::NotFound)
    );
    assert_eq!(
        client
            .created_instances(&Labels::new())
            .await
            .unwrap()
            .len(),
        1
    );
    cloud.stop().await;
}

#[tokio::test]
async fn a_call_that_hangs_changes_nothing() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    client.add_create_faults(1, Fault::Hang).await.unwrap();
    let impatient = cloud.client().timeout(Duration::from_millis(200));
    let hung = impatient.create(ZONE, &request("one")).await.unwrap_err();
    assert!(matches!(hung, Error::Timeout { .. }), "{hung:?}");
    client
        .create(ZONE, &request("one"))
        .await
        .expect("nothing was there");
    cloud.stop().await;
}

#[tokio::test]
async fn a_failed_operation_has_the_error_of_the_create() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let fault = Fault::FailOperation {
        with: FailWith::Stockout,
    };
    client.add_create_faults(1, fault).await.unwrap();
    let created = client.create(ZONE, &request("one")).await.unwrap();
    assert_eq!(created.instance.state, InstanceState::Provisioning);
    assert_eq!(
        client.get(ZONE, "one").await.unwrap_err().code(),
        Some(ErrorCode::NotFound)
    );
    let operation = client.operation(&created.operation).await.unwrap();
    assert!(operation.done);
    assert_eq!(
        operation.error.map(|e| e.code),
        Some(ErrorCode::ZoneResourcesExhausted)
    );
    assert!(
        client
            .created_instances(&Labels::new())
            .await
            .unwrap()
            .is_empty()
    );
    cloud.stop().await;
}

#[tokio::test]
async fn a_fault_applies_to_the_given_number_of_calls_and_zone() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let fault = Fault::Fail {
        with: FailWith::Transient,
    };
    let only_b = FaultRule {
        op: Op::List,
        zone: Some("z-b".to_owned()),
        count: 2,
        fault,
    };
    client.add_fault(&only_b).await.unwrap();
    let list = async |zone: &str| {
        let zone = Some(zone.to_owned());
        client
            .list(&ListInstances {
                zone,
                labels: Labels::new(),
            })
            .await
            .map(drop)
    };
    list("z-a").await.unwrap();
    list("z-b").await.unwrap_err();
    list("z-b").await.unwrap_err();
    list("z-b").await.unwrap();
    assert!(cloud.cloud.faults().is_empty());
    let wrong = rule(
        Op::Get,
        Fault::SlowBoot {
            delay_milliseconds: 1,
        },
    );
    let refused = client
        .add_fault(&wrong)
        .await
        .expect_err("slow boot is for creates");
    assert_eq!(refused.code(), Some(ErrorCode::Invalid));
    cloud.stop().await;
}

#[tokio::test]
async fn faults_can_make_boots_slow_and_proxies_misbehave() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let slow = Fault::SlowBoot {
        delay_milliseconds: 3_600_000,
    };
    client.add_create_faults(1, slow).await.unwrap();
    let bad = Fault::Misbehave {
        behaviour: Behaviour::CaptivePortal,
    };
    client.add_create_faults(1, bad).await.unwrap();
    client.create(ZONE, &request("slow")).await.unwrap();
    let (_, proxy) = crate::common::running(&client, &request("bad")).await;
    let slow = client.get(ZONE, "slow").await.unwrap();
    assert_eq!(slow.state, InstanceState::Provisioning);
    let page = crate::common::exchange(
        proxy,
        "GET http://x/ HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
    );
    assert!(page.await.contains("guest network"));
    cloud.stop().await;
}

#[tokio::test]
async fn faults_can_fail_the_bootstrap_and_choose_the_address() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let console = "cloud-init failed\n".to_owned();
    let failing = Fault::FailBootstrap { console };
    client.add_create_faults(1, failing).await.unwrap();
    client.create(ZONE, &request("broken")).await.unwrap();
    let broken = client.get(ZONE, "broken").await.unwrap();
    assert_eq!(broken.state, InstanceState::Running);
    let ip = broken.ip.unwrap();
    let address = SocketAddr::from((ip, broken.port));
    tokio::net::TcpStream::connect(address).await.unwrap_err();
    let console = client.console(ZONE, &broken.id).await.unwrap();
    assert_eq!(console.contents, "cloud-init failed\n");
    client.delete(ZONE, "broken").await.unwrap();

    let same_address = Fault::GiveAddress { ip };
    client.add_create_faults(1, same_address).await.unwrap();
    let (next, _) = crate::common::running(&client, &request("next")).await;
    assert_eq!(next.ip, Some(ip));
    let console = client.console(ZONE, "next").await.unwrap();
    assert_eq!(console.contents, "");
    let gone = client.console(ZONE, "broken").await.unwrap_err();
    assert_eq!(gone.code(), Some(ErrorCode::NotFound));
    cloud.stop().await;
}

#[tokio::test]
async fn errors_of_invalid_requests_name_the_field() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    for (bad, field) in [
        (request("Upper"), "name"),
        (request(""), "name"),
        (
            CreateInstance {
                port: 0,
                ..request("one")
            },
            "port",
        ),
        (
            CreateInstance {
                labels: Labels::from([("x".repeat(64), String::new())]),
                ..request("one")
            },
            "labels",
        ),
    ] {
        let Err(Error::Refused {
            status: 400,
            message,
            ..
        }) = client.create(ZONE, &bad).await
        else {
            panic!("{bad:?} was accepted")
        };
        assert!(message.starts_with(field), "{message}");
    }
    let raw = "POST /v1/zones/a/instances HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 30\r\n\r\n{\"name\":\"a\",\"port\":1,\"nme\":\"b\"}";
    let answer = crate::common::exchange(cloud.address, raw).await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    cloud.stop().await;
}

#[tokio::test]
async fn delays_can_be_changed() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    let slow = Settings {
        provision_delay_milliseconds: 3_600_000,
        delete_delay_milliseconds: 3_600_000,
    };
    client.set_settings(&slow).await.unwrap();
    client.create(ZONE, &request("one")).await.unwrap();
    let instance = client.get(ZONE, "one").await.unwrap();
    assert_eq!(instance.state, InstanceState::Provisioning);
    client.delete(ZONE, "one").await.unwrap();
    let again = client.create(ZONE, &request("one")).await.unwrap_err();
    assert_eq!(again.code(), Some(ErrorCode::AlreadyExists));
    cloud.stop().await;
}

#[tokio::test]
async fn calls_are_counted_by_kind_and_lists_also_by_label() {
    let cloud = start(without_delays()).await;
    let client = cloud.client();
    client.create(ZONE, &request("one")).await.unwrap();
    client.get(ZONE, "missing").await.unwrap_err();
    let by_owner = ListInstances {
        zone: None,
        labels: request("one").labels,
    };
    client.list(&by_owner).await.unwrap();
    client.list(&ListInstances::default()).await.unwrap();
    let expected = [("create", 1), ("get", 1), ("list", 2), ("list by owner", 1)]
        .map(|(kind, count)| (kind.to_owned(), count));
    assert_eq!(client.call_counts().await.unwrap(), expected.into());
}
