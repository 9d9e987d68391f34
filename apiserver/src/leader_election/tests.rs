//! Tests the leader election with several candidates on one store in memory, each with a clock of its own. A
//! candidate writes through a *fenced* store, which accepts writes only while it is the leader.

use std::net::SocketAddr;

use aggregated_api::replicas::Followers as _;
use aggregated_api::store::redb::{Options, RedbStore};
use futures::FutureExt;
use runtime_kit::SteppedClock;
use runtime_kit::admin::Health;

use super::*;

/// The real time after which a test that waits gives up.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

struct Process {
    fenced: Arc<FencedStore>,
    candidate: Arc<Candidate>,
    clock: SteppedClock,
}

impl Process {
    fn on(store: &Arc<RedbStore>, name: &str) -> Self {
        let clock = SteppedClock::default();
        let store: Arc<dyn Store> = Arc::<RedbStore>::clone(store);
        let replica = Replica {
            address: SocketAddr::from(([127, 0, 0, 1], 1)),
            fingerprint: name.to_owned(),
        };
        let created = Candidate::new(store, name, replica, Arc::new(clock.clone()));
        let (fenced, candidate) = created.unwrap();
        Self {
            fenced,
            candidate: Arc::new(candidate),
            clock,
        }
    }

    async fn put(&self, value: &'static str) -> Result<Outcome, Error> {
        let op = Op::Put(Arc::from("key"), Bytes::from_static(value.as_bytes()));
        self.fenced.txn(Vec::new(), vec![op]).await
    }

    /// Tries to take over once. Returns the name of the leader if it is another replica.
    async fn try_take_over(&self, seen: &mut Option<SeenHeartbeat>) -> Option<String> {
        match self.candidate.try_take_over(seen).await.unwrap() {
            Attempt::Elected => None,
            Attempt::Follower(following) => Some(following.leader.unwrap().name),
        }
    }

    /// Tries to take over without having seen a heartbeat before. Returns whether this process is the leader then.
    async fn wins_at_once(&self) -> bool {
        self.try_take_over(&mut None).await.is_none()
    }

    /// Writes one heartbeat, or finds out that another replica is the leader.
    async fn write_heartbeat(&self) -> Option<LostLeadership> {
        let lead = self.candidate.lead();
        tokio::pin!(lead);
        let revision = self.fenced.revision();
        let outcome = async {
            loop {
                if let Some(lost) = lead.as_mut().now_or_never() {
                    return Some(lost);
                }
                if self.fenced.revision() > revision {
                    return None;
                }
                self.wake().await;
            }
        };
        let outcome = tokio::time::timeout(TEST_TIMEOUT, outcome).await;
        outcome.expect("a heartbeat or an end")
    }

    /// Ends a sleep of the candidate. No time passes while it waits for the store, whose thread may be slow.
    async fn wake(&self) {
        if self.clock.sleepers() > 0 {
            self.clock.advance(HEARTBEAT_INTERVAL);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn store() -> Arc<RedbStore> {
    Arc::new(RedbStore::in_memory(Options::default()).unwrap())
}

/// The message of a write that the store must have refused.
fn refused(result: Result<Outcome, Error>) -> String {
    match result {
        Err(error @ Error::Unavailable { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_first_candidate_leads_and_the_others_only_read_while_it_sends_heartbeats() {
    let store = store();
    let one = Process::on(&store, "one");
    let two = Process::on(&store, "two");
    assert!(refused(one.put("early").await).contains("not the leader"));
    assert!(one.wins_at_once().await);
    assert!(matches!(one.put("x").await, Ok(Outcome::Committed(_))));
    let mut seen = None;
    for _ in 0..10 {
        let leader = two.try_take_over(&mut seen).await;
        assert_eq!(leader.as_deref(), Some("one"));
        two.clock.advance(HEARTBEAT_TIMEOUT / 2);
        assert_eq!(one.write_heartbeat().await, None);
    }
    assert!(refused(two.put("y").await).contains("not the leader"));
    let read = two.fenced.get("key").await.unwrap().unwrap();
    assert_eq!(&read.value[..], b"x");
}

#[tokio::test]
async fn a_leader_without_heartbeats_is_replaced_and_cannot_write() {
    let store = store();
    let one = Process::on(&store, "one");
    let two = Process::on(&store, "two");
    assert!(one.wins_at_once().await);
    let mut seen = None;
    assert!(two.try_take_over(&mut seen).await.is_some());
    // The heartbeat times out after six intervals.
    two.clock.advance(HEARTBEAT_INTERVAL * 5);
    assert!(two.try_take_over(&mut seen).await.is_some());
    two.clock.advance(HEARTBEAT_INTERVAL);
    assert_eq!(two.try_take_over(&mut seen).await, None);
    assert!(refused(one.put("late").await).contains("taken over"));
    assert!(matches!(two.put("x").await, Ok(Outcome::Committed(_))));
    assert_eq!(one.write_heartbeat().await, Some(LostLeadership));
    // A conflict for another reason does not mean that the leadership is lost.
    let absent = Compare::Version(Arc::from("key"), 0);
    let put = Op::Put(Arc::from("key"), Bytes::new());
    let outcome = two.fenced.txn(vec![absent], vec![put]).await;
    assert_eq!(outcome.unwrap(), Outcome::Conflict);
}

#[tokio::test]
async fn a_leader_that_resigns_is_replaced_at_once() {
    let store = store();
    let one = Process::on(&store, "one");
    let two = Process::on(&store, "two");
    assert!(one.wins_at_once().await);
    one.candidate.resign().await;
    assert!(two.wins_at_once().await);
    // A second resignation does not affect the new leader.
    one.candidate.resign().await;
    assert!(matches!(two.put("x").await, Ok(Outcome::Committed(_))));
    assert!(!one.wins_at_once().await);
}

#[tokio::test]
async fn a_candidate_notices_its_election_although_the_response_was_lost() {
    let store = store();
    let one = Process::on(&store, "one");
    assert!(one.wins_at_once().await);
    // The store has the election, but the candidate does not know of it, as after a lost response.
    one.candidate.epoch.store(0, Ordering::Release);
    assert!(one.wins_at_once().await);
    assert!(matches!(one.put("x").await, Ok(Outcome::Committed(_))));
}

#[tokio::test]
async fn one_of_many_candidates_leads_and_all_others_are_ready_and_follow_it() {
    let store = store();
    let processes: Vec<_> = (0..8)
        .map(|n| Process::on(&store, &format!("r{n}")))
        .collect();
    let health = Health::new();
    let campaigns = processes.iter().map(|process| {
        let ready = health.ready_flag("leader", "not known yet");
        let candidate = Arc::clone(&process.candidate);
        tokio::spawn(async move {
            candidate.campaign(&ready).await;
            candidate.start_leading();
            ready.set_ready();
        })
    });
    let campaigns: Vec<_> = campaigns.collect();
    let settled = async {
        loop {
            let followed: Vec<_> = processes
                .iter()
                .map(|process| process.candidate.leader().borrow().clone())
                .filter_map(|leader| match leader {
                    Leader::Other(leader) => Some(leader.fingerprint),
                    Leader::This | Leader::Unknown => None,
                })
                .collect();
            if followed.len() == processes.len() - 1 && health.ready().is_ok() {
                return followed;
            }
            // The leader writes no heartbeats here, so time passes only for those who do not know it yet.
            for process in &processes {
                if *process.candidate.leader().borrow() == Leader::Unknown {
                    process.wake().await;
                }
            }
            tokio::task::yield_now().await;
        }
    };
    let followed = tokio::time::timeout(TEST_TIMEOUT, settled).await.unwrap();
    for process in &processes {
        let is_leader = *process.candidate.leader().borrow() == Leader::This;
        assert_eq!(process.put("x").await.is_ok(), is_leader);
        if is_leader {
            let fingerprint = &process.candidate.identity.replica.fingerprint;
            assert!(followed.iter().all(|leader| leader == fingerprint));
        }
    }
    for campaign in campaigns {
        campaign.abort();
    }
}

#[tokio::test]
async fn only_the_leader_accepts_requests_of_replicas_and_only_of_its_followers() {
    let store = store();
    let names = ["one", "two", "three"];
    let [one, two, three] = names.map(|name| Process::on(&store, name));
    let follow = async |process: &Process| {
        let attempt = process.candidate.try_take_over(&mut None).await.unwrap();
        let Attempt::Follower(following) = attempt else {
            panic!("there is a leader");
        };
        let followed = process.candidate.follow(&following, &mut None).await;
        followed.unwrap();
    };
    let accepted = async |process: &Process| {
        let followers = process.candidate.followers();
        let mut accepted = Vec::new();
        for name in names {
            if followers.contains(name).await.unwrap() {
                accepted.push(name);
            }
        }
        accepted
    };
    assert!(one.wins_at_once().await);
    follow(&two).await;
    assert_eq!(accepted(&one).await, ["two"]);
    assert!(accepted(&two).await.is_empty());
    one.candidate.resign().await;
    assert!(accepted(&one).await.is_empty());

    assert!(two.wins_at_once().await);
    assert!(accepted(&two).await.is_empty());
    follow(&three).await;
    assert_eq!(two.write_heartbeat().await, None);
    assert_eq!(accepted(&two).await, ["three"]);
    // The new leader has deleted the follower of the first one, so only the key of `three` is left.
    let stored = store.list("/internal/allocator/followers/", None, None, None);
    assert_eq!(stored.await.unwrap().records.len(), 1);
}
