//! `kubectl px resume`: lets the operator continue after it has stopped creating or replacing
//! instances, for example because many have disappeared. The command sets an annotation with the
//! present time.

use std::process::ExitCode;

use crawl_api::names;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::api::Patch;
use runtime_kit::{Clock, SystemClock};
use serde_json::json;

use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::pool_flags::PoolFlags;
use crate::session::{KubeFlags, Session, patch_params};
use crate::terminal::{exit_code, print};

#[derive(Debug, clap::Args)]
#[command(mut_arg("pool", |pool| pool.help("Pool to resume, as NAME or NAMESPACE/NAME")))]
pub(crate) struct Resume {
    /// Pools to resume, instead of --pool.
    #[arg(value_name = "POOL", required_unless_present_any = ["pool", "proxy"])]
    pools: Vec<String>,

    #[command(flatten)]
    pool: PoolFlags,

    /// Name of a proxy that belongs to no pool. Can be repeated.
    #[arg(long, value_name = "PROXY")]
    proxy: Vec<String>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Resume {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.resume().await)
    }

    async fn resume(&self) -> Result<(), Error> {
        let mut pools = Vec::new();
        for argument in &self.pools {
            pools.extend(self.pool.resolve_with(Some(argument))?);
        }
        if pools.is_empty() {
            pools.extend(self.pool.resolve()?);
        }
        for pool in &pools {
            let session = self.kube.session_for_pool(Some(pool)).await?;
            annotate::<ProxyPool>(&session, &pool.name).await?;
        }
        for name in &self.proxy {
            annotate::<Proxy>(&self.kube.session().await?, name).await?;
        }
        Ok(())
    }
}

async fn annotate<K: NamespacedKind>(session: &Session, name: &str) -> Result<(), Error> {
    let now = SystemClock::new().now();
    let annotations = json!({"metadata": {"annotations": {names::ANNOTATION_RESUME: now}}});
    let api = session.api::<K>();
    let params = patch_params();
    let patch = Patch::Merge(annotations);
    let request = session.request("patch", async || {
        api.patch_metadata(name, &params, &patch).await
    });
    session.for_object::<K, _>(name, request).await?;
    let kind = K::kind(&()).to_lowercase();
    print(&format!("{kind}.{}/{name} resumed\n", names::GROUP))
}
