//! Kills the operator before and after each of its calls while it creates, replaces and deletes
//! instances. Afterwards each Proxy must have exactly one instance, a deleted Proxy none, and
//! instances of other clusters must be unchanged.
//!
//! Operators reach the API server and the cloud through relays, which recognise each call. An
//! operator is killed at every call at which none was killed before. So the test needs no list of
//! calls and cannot miss a new one. A *stage* is one step in a Proxy's life, such as its creation.
//! All stages are repeated with each *fault set* of the cloud, such as lost replies.

mod clouds;
mod relay;
mod repeating_names;

use std::cell::Cell;
use std::sync::Arc;

use clouds::{Cloud, Gce, Mock};
use crawl_api::proxy::Proxy;
use futures::future::join_all;
use kube::api::DeleteParams;
use relay::{Coverage, Relays, Scenario, Stage};
use repeating_names::{DigitalOcean, Ec2, RepeatingNames};
use serde_json::json;
use tokio::sync::Mutex;

use crate::support::fake_cloud::CloudInstance;
use crate::support::{Environment, Operator, create, deleted, wait_until};

/// Number of concurrent operators.
const OPERATORS: usize = 8;

/// The tests run one at a time, because the polls of all their operators would overload the API server.
static TURN: Mutex<()> = Mutex::const_new(());

/// One of the concurrent operators, with its own namespace, cloud and relays.
struct CrashTest<C> {
    env: Environment,
    relays: Arc<Relays>,
    cloud: C,
    operator: Operator,
    /// The number of Proxies so far, from which the next one gets its name.
    proxies_created: usize,
}

/// The Proxy that goes through the stages.
struct TestProxy {
    name: String,
    /// The object as it was when it was created, or at the end of its last stage.
    proxy: Proxy,
}

/// Why a wait for the end of a stage is over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitResult {
    StageEnded,
    KillRequested,
}

impl<C: Cloud> CrashTest<C> {
    async fn new(namespace: String, coverage: &Arc<Coverage>) -> Self {
        let namespace: &'static str = namespace.leak();
        let relays = Arc::new(Relays::new(coverage));
        let mut env = Environment::new(namespace).await;
        let cloud = C::start(&env).await;
        let kubernetes = relay::relay_kubernetes(&env, &relays).await;
        let relayed = relay::relay_cloud(cloud.address(), C::describe_call, &relays).await;
        let folder = env.cluster.dir();
        let kubeconfig = folder.join(format!("{namespace}.kubeconfig"));
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "relay",
            "clusters": [{"name": "relay", "cluster": {"server": format!("http://{kubernetes}")}}],
            "contexts": [{"name": "relay", "context": {"cluster": "relay", "user": "none"}}],
            "users": [{"name": "none", "user": {}}],
        });
        std::fs::write(&kubeconfig, config.to_string()).unwrap();
        let providers = folder.join(format!("{namespace}-relayed.yaml"));
        let account = cloud.account(&format!("http://{relayed}"));
        std::fs::write(&providers, json!({"providers": [account]}).to_string()).unwrap();
        env.set_flag("--kubeconfig", kubeconfig.to_str().unwrap());
        env.set_flag("--providers-config", providers.to_str().unwrap());
        let operator = env.operator();
        Self {
            env,
            relays,
            cloud,
            operator,
            proxies_created: 0,
        }
    }

    async fn create(&self, name: &str) -> TestProxy {
        let proxy = create(&self.env.proxies(), &C::proxy(name)).await;
        self.cloud.create_foreign_instances(&proxy).await;
        TestProxy {
            name: name.to_owned(),
            proxy,
        }
    }

    async fn delete(&self, target: &TestProxy) {
        let proxies = self.env.proxies();
        let deleted = proxies.delete(&target.name, &DeleteParams::default()).await;
        deleted.unwrap();
    }

    /// Waits for the end of a stage, checks the instances in the cloud, and updates `target`.
    async fn wait_for_end(&self, target: &mut TestProxy, stage: Stage) {
        let proxies = self.env.proxies();
        let what = format!(
            "{stage:?} of {}, {}",
            target.name,
            self.relays.describe_kills()
        );
        let old_instance = instance_id(&target.proxy);
        let found = match stage {
            Stage::Create | Stage::Replace => {
                let with_new_instance = |proxy: Option<&Proxy>| {
                    C::settled(proxy).filter(|settled| instance_id(settled) != old_instance)
                };
                wait_until(&proxies, &target.name, &what, with_new_instance).await
            },
            Stage::Delete | Stage::CreateAndDelete => {
                wait_until(&proxies, &target.name, &what, deleted).await;
                target.proxy.clone()
            },
        };
        let instances = self.cloud.instances_of(&target.proxy).await;
        assert_instances_after(stage, instances, &what);
        // This comes last: if the operator is killed earlier, this function runs again with the old Proxy.
        target.proxy = found;
    }

    /// Waits until the stage has ended, or until a relay asks for the operator to be killed.
    async fn wait_for_end_or_kill(&self, target: &mut TestProxy, stage: Stage) -> WaitResult {
        tokio::select! {
            () = self.wait_for_end(target, stage) => WaitResult::StageEnded,
            () = self.relays.kill.notified() => WaitResult::KillRequested,
        }
    }

    /// Whether the operator must be killed after a wait. That can be so although the stage has
    /// ended, if a relay has asked for it at the stage's last call.
    fn must_kill(&self, result: WaitResult) -> bool {
        result == WaitResult::KillRequested || self.relays.is_kill_requested()
    }

    /// Starts the successor of a killed operator.
    fn start_next_operator(&mut self) {
        self.relays.clear_kill_request();
        self.operator = self.env.operator();
    }

    /// Deletes a new Proxy when the operator is killed, or at the latest when its instance runs. No
    /// further operator is killed in this stage.
    async fn delete_during_create(&mut self, target: &mut TestProxy) {
        let result = self.wait_for_end_or_kill(target, Stage::Create).await;
        let must_kill = self.must_kill(result);
        if must_kill {
            self.operator.process.kill9().unwrap();
        }
        self.relays.stop_killing();
        self.delete(target).await;
        // The successor starts only now, so that it finds the Proxy deleted.
        if must_kill {
            self.start_next_operator();
        }
    }

    /// Replaces the operator whenever a relay asks for it, until the stage has ended.
    async fn kill_until_end(&mut self, target: &mut TestProxy, stage: Stage) {
        loop {
            let result = self.wait_for_end_or_kill(target, stage).await;
            if self.must_kill(result) {
                self.operator.process.kill9().unwrap();
                self.start_next_operator();
            }
            if result == WaitResult::StageEnded {
                return;
            }
        }
    }

    /// Makes the change that begins a stage, and follows the stage to its end.
    async fn run_stage(&mut self, target: &mut TestProxy, scenario: Scenario) {
        self.relays.begin(scenario);
        match scenario.stage {
            Stage::Create => *target = self.create(&target.name).await,
            Stage::Replace => self.env.patch(&target.name, C::change()).await,
            Stage::Delete => self.delete(target).await,
            Stage::CreateAndDelete => {
                *target = self.create(&target.name).await;
                self.delete_during_create(target).await;
            },
        }
        self.kill_until_end(target, scenario.stage).await;
    }

    /// Takes a new Proxy through the stages of a round. Returns true if an operator was killed.
    async fn run_round(&mut self, round: &Round) -> bool {
        let fault_set = round.fault_set;
        self.cloud.inject_faults(fault_set).await;
        self.proxies_created += 1;
        let name = format!("target-{}", self.proxies_created);
        let mut target = TestProxy {
            proxy: C::proxy(&name),
            name,
        };
        let mut was_killed = false;
        for &stage in round.stages {
            self.run_stage(&mut target, Scenario { fault_set, stage })
                .await;
            if self.relays.was_killed() {
                was_killed = true;
            }
        }
        was_killed
    }

    /// Repeats each round until it is complete, and then checks the cloud.
    async fn complete_rounds(&mut self, rounds: &[Round]) {
        for round in rounds {
            while !round.is_complete.get() {
                let was_killed = self.run_round(round).await;
                if !was_killed {
                    round.is_complete.set(true);
                }
            }
        }
        self.cloud.check().await;
    }
}

fn instance_id(proxy: &Proxy) -> Option<String> {
    proxy.status.as_ref()?.provider_id.clone()
}

/// Checks all instances with a Proxy's UID at the end of a stage. `what` begins each message.
fn assert_instances_after(stage: Stage, instances: Vec<CloudInstance>, what: &str) {
    // The total includes deleted instances.
    let (expected_total, expected_running) = match stage {
        Stage::Create => (1..=1, 1),
        Stage::Replace => (2..=2, 1),
        Stage::Delete => (2..=2, 0),
        Stage::CreateAndDelete => (0..=1, 0),
    };
    let (foreign, ours): (Vec<_>, Vec<_>) =
        instances.into_iter().partition(CloudInstance::is_foreign);
    assert!(expected_total.contains(&ours.len()), "{what}: {ours:?}");
    let running = ours
        .iter()
        .filter(|instance| instance.deleted.is_none())
        .count();
    assert_eq!(running, expected_running, "{what}: {ours:?}");
    for pair in ours.windows(2) {
        assert!(
            pair[0].deleted.unwrap() <= pair[1].created,
            "{what}: two at once: {ours:?}"
        );
    }
    // Both instances that `create` has made for another cluster must still run.
    assert_eq!(foreign.len(), 2, "{what}");
    assert!(
        foreign.iter().all(|instance| instance.deleted.is_none()),
        "{what}: {foreign:?}"
    );
}

/// The stages of one Proxy, with one fault set. All operators repeat a round with new Proxies.
struct Round {
    fault_set: usize,
    stages: &'static [Stage],
    /// Set when any operator has got through the round without a kill, and so has met no new call.
    is_complete: Cell<bool>,
}

/// Returns two rounds for each fault set: a Proxy's whole life, and a deletion during its creation.
fn plan_rounds(fault_sets: usize) -> Vec<Round> {
    const WHOLE_LIFE: &[Stage] = &[Stage::Create, Stage::Replace, Stage::Delete];
    const EARLY_DELETION: &[Stage] = &[Stage::CreateAndDelete];
    let mut rounds = Vec::new();
    for fault_set in 0..fault_sets {
        for stages in [WHOLE_LIFE, EARLY_DELETION] {
            rounds.push(Round {
                fault_set,
                stages,
                is_complete: Cell::new(false),
            });
        }
    }
    rounds
}

/// Runs all stages with new proxies until an operator was killed at every call.
async fn kill_at_every_call<C: Cloud>() -> Arc<Coverage> {
    let _turn = TURN.lock().await;
    let coverage = Arc::<Coverage>::default();
    let namespaces = (1..=OPERATORS).map(|number| format!("{}-{number}", C::NAME));
    let starting = namespaces.map(|namespace| CrashTest::<C>::new(namespace, &coverage));
    let mut tests = join_all(starting).await;
    let rounds = plan_rounds(C::FAULTS);
    join_all(tests.iter_mut().map(|test| test.complete_rounds(&rounds))).await;
    coverage
}

/// Asserts that an operator was killed around the calls that each stage must make. If one is
/// missing, the relays have failed to recognise it. `insert` is the description of the cloud's call
/// that creates an instance.
fn assert_covered(coverage: &Coverage, insert: &str) {
    for (stage, call) in [
        (Stage::Create, "kubernetes PATCH proxies 1 finalizers"),
        (Stage::Create, insert),
        (Stage::Replace, "kubernetes PATCH proxies annotations"),
        (Stage::Replace, "cloud DELETE one instance"),
        (Stage::Replace, insert),
        (Stage::Delete, "cloud DELETE one instance"),
        (Stage::Delete, "kubernetes PATCH proxies 0 finalizers"),
        (Stage::CreateAndDelete, insert),
    ] {
        let covered = coverage.was_killed_before_and_after(stage, call);
        assert!(covered, "{stage:?} {call}: {coverage:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn a_crash_around_any_call_leads_to_exactly_one_instance() {
    let coverage = kill_at_every_call::<Mock>().await;
    assert_covered(&coverage, "cloud POST instance");
    assert!(coverage.was_killed_before_and_after(Stage::Create, "cloud GET instances"));
}

/// This cloud has delayed reads, lost replies and latency.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn a_crash_around_any_call_to_an_eventually_consistent_cloud_leads_to_exactly_one_instance() {
    let coverage = kill_at_every_call::<Gce>().await;
    assert_covered(&coverage, "cloud POST instances");
    assert!(coverage.was_killed_before_and_after(Stage::Create, "cloud GET instances"));
}

/// DigitalOcean cannot recognise a repeated create, so only the operator prevents a second instance.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: crashes"]
async fn a_crash_around_any_write_to_digitalocean_leads_to_exactly_one_instance() {
    let coverage = kill_at_every_call::<RepeatingNames<DigitalOcean>>().await;
    assert_covered(&coverage, repeating_names::CREATE);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it checks the same code of the operator as the test above; `make test-crashes` runs it"]
async fn a_crash_around_any_write_to_ec2_leads_to_exactly_one_instance() {
    let coverage = kill_at_every_call::<RepeatingNames<Ec2>>().await;
    assert_covered(&coverage, repeating_names::CREATE);
}
