//! The fixture through which the contract of all providers is tested for the provider `mock`. It runs mock-cloud in this process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mock_cloud::faults::{FailWith, Fault, FaultRule, Op};
use mock_cloud::model::Labels;
use mock_cloud::{Config, Running};
use providers::{Instance, Provider};
use runtime_kit::SystemClock;

use crate::provider_contract::suite::{Fixture, InjectedFault, RefusedCall, build};

pub(crate) struct MockFixture {
    cloud: Running,
    provider: Arc<dyn Provider>,
}

impl Fixture for MockFixture {
    const ZONES: [&'static str; 2] = ["local-a", "local-b"];

    async fn start() -> Self {
        let config = Config {
            provision_delay: Some(Duration::from_millis(200)),
            delete_delay: Some(Duration::from_millis(200)),
            ..Config::default()
        };
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let cloud = mock_cloud::start(config, address, SystemClock::shared())
            .await
            .unwrap();
        let text = format!(
            "providers:\n- name: under-test\n  type: mock\n  mock: {{url: 'http://{}'}}\n",
            cloud.address
        );
        let provider = build(&text).await.unwrap();
        Self { cloud, provider }
    }

    fn provider(&self) -> &dyn Provider {
        self.provider.as_ref()
    }

    async fn inject(&self, fault: InjectedFault) {
        let (op, fault) = match fault {
            InjectedFault::LostReply => (Op::Create, Fault::LostReply),
            InjectedFault::CreateHangs => (Op::Create, Fault::Hang),
            InjectedFault::QuotaInOperation => {
                let with = FailWith::Quota;
                (Op::Create, Fault::FailOperation { with })
            },
            InjectedFault::StockoutInOperation => {
                let with = FailWith::Stockout;
                (Op::Create, Fault::FailOperation { with })
            },
            InjectedFault::QuotaAtOnce => {
                let with = FailWith::Quota;
                (Op::Create, Fault::Fail { with })
            },
            InjectedFault::Read(refusal) => {
                let with = match refusal {
                    RefusedCall::Invalid => FailWith::Invalid,
                    RefusedCall::Unauthenticated => FailWith::Unauthorized,
                    RefusedCall::Forbidden => FailWith::Forbidden,
                    RefusedCall::Quota => FailWith::Quota,
                    RefusedCall::RateLimited => FailWith::RateLimited,
                    RefusedCall::Unavailable => FailWith::Transient,
                };
                (Op::Get, Fault::Fail { with })
            },
        };
        let rule = FaultRule {
            op,
            zone: None,
            count: 1,
            fault,
        };
        self.cloud.client().add_fault(&rule).await.unwrap();
    }

    async fn stop(&self, instance: &Instance) {
        let client = self.cloud.client();
        client
            .preempt(&instance.zone, &instance.name)
            .await
            .unwrap();
    }

    async fn count_created(&self) -> usize {
        self.cloud.cloud.created_instances(&Labels::default()).len()
    }

    async fn count_received_creates(&self) -> usize {
        let calls = self.cloud.cloud.calls();
        calls.iter().filter(|call| call.op == Op::Create).count()
    }

    async fn finish(self) {
        self.cloud.stop().await;
    }
}
