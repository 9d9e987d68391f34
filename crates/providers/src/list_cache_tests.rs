//! Tests the cached list of a provider's instances, which saves a call for each of them: when it is
//! read, and for which instances it is used.

use std::sync::atomic::{AtomicUsize, Ordering};

use jiff::Timestamp;
use runtime_kit::SteppedClock;

use super::*;
use crate::{Limits, Tags, UnreadableZone};

/// The greatest age of a list that these tests accept.
const MAX_AGE: Duration = Duration::from_secs(5);

fn instance(id: &str) -> Instance {
    Instance {
        id: id.into(),
        name: format!("proxy-{id}"),
        tags: Tags::new(),
        created: Timestamp::UNIX_EPOCH,
        state: InstanceState::Running,
        ip: Some("127.1.2.3".into()),
        port: None,
        zone: "a".into(),
    }
}

/// The values of `is_inherited` in [`ListCache::lacks_proxy`], which says whether another replica
/// of the operator may have sent a create for the Proxy while it was the leader.
const INHERITED: bool = true;
const NOT_INHERITED: bool = false;

/// The time for which the cloud may not show a new instance.
const DELAY: Duration = Duration::from_mins(1);

fn cache(clock: &SteppedClock) -> ListCache {
    let clock: Arc<dyn Clock> = Arc::new(clock.clone());
    let limiter = RateLimiter::new("test", Limits::default(), Arc::clone(&clock));
    ListCache::new(clock, limiter, DELAY)
}

/// A cache in front of a cloud that has instances with these `ids`, and counts its lists.
struct Cloud {
    cache: ListCache,
    clock: SteppedClock,
    lists: AtomicUsize,
    ids: Vec<&'static str>,
}

impl Cloud {
    fn with(ids: &[&'static str]) -> Self {
        let clock = SteppedClock::default();
        Self {
            cache: cache(&clock),
            clock,
            lists: AtomicUsize::new(0),
            ids: ids.to_vec(),
        }
    }

    /// Asks the cache for an instance, and returns whether the list has supplied it. Otherwise the
    /// operator would read it with a call of its own.
    async fn finds(&self, id: &str) -> bool {
        let list = async {
            self.lists.fetch_add(1, Ordering::Relaxed);
            Ok(Listing {
                instances: self.ids.iter().map(|id| instance(id)).collect(),
                unreadable_zones: vec![UnreadableZone {
                    zone: "b".into(),
                    error: Error::new(ErrorClass::Transient, "b does not answer"),
                }],
                calls: 2,
            })
        };
        let found = self.cache.get(id, MAX_AGE, list).await;
        found.is_some_and(|found| found.id == id)
    }

    fn lists(&self) -> usize {
        self.lists.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn a_single_instance_costs_no_list() {
    let cloud = Cloud::with(&["1"]);
    for _ in 0..10 {
        assert!(!cloud.finds("1").await);
        cloud.clock.advance(Duration::from_secs(1));
    }
    assert_eq!(cloud.lists(), 0);
}

#[tokio::test]
async fn many_instances_share_one_list_up_to_its_maximum_age() {
    let cloud = Cloud::with(&["1", "2", "3"]);
    // The list is read only when a second instance is asked for.
    assert!(!cloud.finds("1").await);
    for id in ["2", "3", "1"] {
        assert!(cloud.finds(id).await, "{id}");
    }
    cloud.clock.advance(MAX_AGE);
    assert!(cloud.finds("2").await);
    assert_eq!(cloud.lists(), 1);
    cloud.clock.advance(Duration::from_millis(1));
    assert!(
        !cloud.finds("2").await,
        "too old, and no other instance was needed"
    );
    assert!(cloud.finds("3").await);
    assert_eq!(cloud.lists(), 2);
}

#[tokio::test]
async fn an_instance_that_the_list_does_not_have_is_read_itself() {
    let cloud = Cloud::with(&["1"]);
    assert!(!cloud.finds("1").await);
    assert!(!cloud.finds("in a zone that cannot be read").await);
    assert!(!cloud.finds("gone").await);
    assert_eq!(cloud.lists(), 1);
}

#[tokio::test]
async fn an_instance_that_changed_since_the_list_is_read_itself() {
    let cloud = Cloud::with(&["1", "2"]);
    assert!(!cloud.finds("1").await);
    assert!(cloud.finds("2").await);
    cloud.cache.record_deleted("2");
    assert!(!cloud.finds("2").await);
    assert!(cloud.finds("1").await);
    // The next list is requested after the change.
    cloud.clock.advance(MAX_AGE + Duration::from_secs(1));
    assert!(!cloud.finds("1").await);
    assert!(cloud.finds("2").await);
    assert_eq!(cloud.lists(), 2);
}

#[tokio::test]
async fn a_failed_list_is_not_repeated_immediately() {
    let cache = cache(&SteppedClock::default());
    let tries = Arc::new(AtomicUsize::new(0));
    for id in ["1", "2", "3", "4"] {
        let list = async {
            tries.fetch_add(1, Ordering::Relaxed);
            Err(Error::new(ErrorClass::Transient, "no answer"))
        };
        assert_eq!(cache.get(id, MAX_AGE, list).await, None);
    }
    assert_eq!(tries.load(Ordering::Relaxed), 1);
}

fn listing(instances: Vec<Instance>) -> std::future::Ready<Result<Listing, Error>> {
    std::future::ready(Ok(Listing {
        instances,
        ..Listing::default()
    }))
}

/// Otherwise each instance of a large fleet would be read by itself.
#[tokio::test]
async fn a_slow_list_is_kept_for_as_long_as_it_took() {
    let clock = SteppedClock::default();
    let cache = cache(&clock);
    let slow = async {
        clock.advance(MAX_AGE * 3);
        listing(vec![instance("1")]).await
    };
    assert!(cache.get_starting("1", MAX_AGE, slow).await.is_some());
    clock.advance(MAX_AGE * 2);
    assert!(cache.get("1", MAX_AGE, listing(Vec::new())).await.is_some());
    // The list took three times `MAX_AGE` to read, and has been kept for two of them.
    assert_eq!(cache.kept_for(), MAX_AGE);
}

#[tokio::test]
async fn the_listed_instances_of_a_growing_fleet_rise_linearly_with_its_size() {
    let clock = SteppedClock::default();
    let cache = cache(&clock);
    let mut listed = 0;
    let per_second = 100;
    for size in (per_second..=10_000).step_by(per_second) {
        clock.advance(Duration::from_secs(1));
        let list = async {
            listed += size;
            listing((0..size).map(|id| instance(&id.to_string())).collect()).await
        };
        let found = cache.get_starting("0", Duration::ZERO, list).await;
        assert!(found.is_some());
    }
    // A list in every second would have 505,000 instances in all.
    assert!(listed <= 11 * 10_000, "{listed}");
}

#[tokio::test]
async fn a_new_instance_counts_as_starting_until_lists_should_show_it() {
    let clock = SteppedClock::default();
    let cache = cache(&clock);
    cache.record_created(&instance("1"));
    let state = async || {
        let found = cache.get_starting("1", MAX_AGE, listing(Vec::new())).await;
        found.map(|found| found.state)
    };
    assert_eq!(state().await, Some(InstanceState::Provisioning));
    clock.advance(MAX_LAG);
    assert_eq!(state().await, Some(InstanceState::Provisioning));
    clock.advance(MAX_LAG);
    assert_eq!(state().await, None);
}

#[tokio::test]
async fn only_a_complete_list_that_is_late_enough_shows_that_a_proxy_has_no_instance() {
    let clock = SteppedClock::default();
    let cache = cache(&clock);
    let mut owned = instance("1");
    let tag = crawl_api::names::TAG_PROXY_UID;
    owned.tags.insert(tag.into(), "owner".into());
    let lacks = async |uid: &str, is_inherited: bool| {
        let list = listing(vec![owned.clone()]);
        cache.lacks_proxy(uid, is_inherited, MAX_AGE, list).await
    };
    assert!(lacks("new", NOT_INHERITED).await);
    assert!(!lacks("owner", NOT_INHERITED).await);
    // The first list is too early to show an instance that the previous leader has just created.
    assert!(!lacks("inherited", INHERITED).await);
    clock.advance(DELAY);
    assert!(lacks("inherited", INHERITED).await);

    let error = || Error::new(ErrorClass::Transient, "no answer");
    let incomplete = Listing {
        unreadable_zones: vec![UnreadableZone {
            zone: "b".into(),
            error: error(),
        }],
        ..Listing::default()
    };
    for list in [Ok(incomplete), Err(error())] {
        clock.advance(DELAY);
        assert!(
            !cache
                .lacks_proxy("new", NOT_INHERITED, MAX_AGE, async { list })
                .await
        );
    }
}
