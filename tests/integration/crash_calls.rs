//! Kills the operator before and after each of its calls while it creates, replaces and deletes
//! instances. Afterwards each Proxy must have exactly one instance, a deleted Proxy none, and
//! instances of other clusters must be unchanged.
//!
//! Operators reach the API server and the cloud through relays, which recognise each call. An
//! operator is killed at every call at which none was killed before. So the test needs no list of
//! calls and cannot miss a new one. A *stage* is one step in a Proxy's life, such as its creation,
//! and `fault` is the number of the set of faults that the cloud has meanwhile.

mod clouds;
mod relay;
mod repeating_names;

use std::cell::Cell;
use std::sync::Arc;

use clouds::{Cloud, Gce, Mock};
use crawl_api::proxy::Proxy;
use futures::future::join_all;
use kube::api::DeleteParams;
use relay::{Coverage, Relays, Stage};
use repeating_names::{DigitalOcean, Ec2, RepeatingNames};
use serde_json::json;

use crate::support::fake_cloud::CloudInstance;
use crate::support::{Environment, Operator, create, deleted, wait_until};

/// Number of concurrent operators.
const OPERATORS: usize = 8;

/// One of the concurrent operators, with its own namespace, cloud and relays.
struct CrashTest<C> {
    env: Environment,
    relays: Arc<Relays>,
    cloud: C,
    operator: Operator,
    /// The number of Proxies so far, from which the next one gets its name.
    count: usize,
}

struct TestProxy {
    name: String,
    proxy: Proxy,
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
            count: 0,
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

    /// Waits for the end of a stage, and checks the instances in the cloud.
    async fn wait_for_end(&self, target: &mut TestProxy, stage: Stage) {
        let proxies = self.env.proxies();
        let what = format!(
            "{stage:?} of {}, {}",
            target.name,
            self.relays.describe_kills()
        );
        let id = |proxy: &Proxy| proxy.status.clone().and_then(|status| status.provider_id);
        let before = id(&target.proxy);
        let found = match stage {
            Stage::Create | Stage::Replace => {
                let another = |proxy: Option<&Proxy>| C::settled(proxy).filter(|p| id(p) != before);
                wait_until(&proxies, &target.name, &what, another).await
            },
            Stage::Delete | Stage::CreateAndDelete => {
                wait_until(&proxies, &target.name, &what, deleted).await;
                target.proxy.clone()
            },
        };
        // The total includes deleted instances.
        let (expected_total, expected_running) = match stage {
            Stage::Create => (1..=1, 1),
            Stage::Replace => (2..=2, 1),
            Stage::Delete => (2..=2, 0),
            Stage::CreateAndDelete => (0..=1, 0),
        };
        let instances = self.cloud.instances_of(&target.proxy).await;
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
        assert_eq!(foreign.len(), 2, "{what}");
        assert!(
            foreign.iter().all(|instance| instance.deleted.is_none()),
            "{what}: {foreign:?}"
        );
        // This comes last: if the operator is killed earlier, this function runs again with the old Proxy.
        target.proxy = found;
    }

    /// Runs a stage. Returns true if the operator was killed.
    async fn run(&mut self, target: &mut TestProxy, stage: Stage, fault: usize) -> bool {
        self.relays.begin(Some((fault, stage)));
        match stage {
            Stage::Create | Stage::CreateAndDelete => *target = self.create(&target.name).await,
            Stage::Replace => self.env.patch(&target.name, C::change()).await,
            Stage::Delete => self.delete(target).await,
        }
        // The Proxy is deleted when the operator is killed, or at the latest when its instance runs.
        let mut deletes_during_create = stage == Stage::CreateAndDelete;
        loop {
            let awaited = if deletes_during_create {
                Stage::Create
            } else {
                stage
            };
            let relays = Arc::clone(&self.relays);
            let is_over = tokio::select! {
                () = self.wait_for_end(target, awaited) => true,
                () = relays.kill.notified() => false,
            };
            // The operator may be killed at the last call of a stage.
            let is_killed = !is_over || self.relays.must_kill();
            if is_killed {
                self.operator.process.kill9().unwrap();
            }
            if deletes_during_create {
                self.relays.begin(None);
                self.delete(target).await;
            }
            if is_killed {
                self.relays.restart();
                self.operator = self.env.operator();
            }
            if is_over && !deletes_during_create {
                return self.relays.was_killed();
            }
            deletes_during_create = false;
        }
    }

    /// Runs all stages of a proxy. Returns true if the operator was killed.
    async fn run_stages(&mut self, stages: &[Stage], fault: usize) -> bool {
        self.cloud.inject_faults(fault).await;
        self.count += 1;
        let name = format!("target-{}", self.count);
        let mut target = TestProxy {
            proxy: C::proxy(&name),
            name,
        };
        let mut killed = false;
        for stage in stages {
            let was_killed = self.run(&mut target, *stage, fault).await;
            killed |= was_killed;
        }
        killed
    }
}

/// Runs all stages with new proxies until an operator was killed at every call.
async fn kill_at_every_call<C: Cloud>() -> Arc<Coverage> {
    let coverage = Arc::<Coverage>::default();
    let namespaces = (1..=OPERATORS).map(|number| format!("{}-{number}", C::NAME));
    let tests = namespaces.map(|namespace| CrashTest::<C>::new(namespace, &coverage));
    let mut tests = join_all(tests).await;
    let lifecycle: &[Stage] = &[Stage::Create, Stage::Replace, Stage::Delete];
    let sequences = [lifecycle, &[Stage::CreateAndDelete]];
    let runs = (0..C::FAULTS).flat_map(|fault| sequences.map(|stages| (fault, stages)));
    let plan: Vec<_> = runs.map(|run| (run, Cell::new(false))).collect();
    let run_stages = async |test: &mut CrashTest<C>| {
        for ((fault, stages), is_complete) in &plan {
            while !is_complete.get() {
                let killed = test.run_stages(stages, *fault).await;
                // A run without a kill has met no new call, so all operators are done with these stages.
                if !killed {
                    is_complete.set(true);
                }
            }
        }
        test.cloud.check().await;
    };
    join_all(tests.iter_mut().map(run_stages)).await;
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
