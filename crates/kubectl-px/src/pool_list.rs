//! `kubectl px pool list`: shows the pools from which the user may lease.

use std::process::ExitCode;

use crawl_api::leasable_pool::LeasablePool;
use kube::api::ListParams;
use serde_json::json;

use crate::error::Error;
use crate::session::KubeFlags;
use crate::table::render_table;
use crate::terminal::{exit_code, print, print_to_stderr};

/// The most labels in a row of the table.
const MAX_SHOWN: usize = 12;

#[derive(Debug, clap::Args)]
pub(crate) struct ListPools {
    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT")]
    output: Option<Output>,

    #[command(flatten)]
    kube: KubeFlags,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Output {
    /// NAMESPACE/NAME, as --pool takes it, one per line.
    Name,
    /// A List of the objects.
    Json,
}

impl ListPools {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.show().await.map_err(Error::explain_outage))
    }

    async fn show(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let listed = session.list::<LeasablePool>(&ListParams::default()).await;
        let pools = listed?.skip_unreadable();
        session.require_namespace().await?;
        if pools.is_empty() {
            print_to_stderr(&format!(
                "You may lease from no pool in namespace {}. Ask the owner of a pool to add that namespace to its spec.allowedNamespaces.",
                session.namespace
            ));
        }
        match self.output {
            None if pools.is_empty() => Ok(()),
            None => print(&render(&pools)),
            Some(Output::Name) => {
                print(&pools.iter().map(|it| name(it) + "\n").collect::<String>())
            },
            Some(Output::Json) => {
                let list = json!({"apiVersion": "v1", "kind": "List", "items": pools});
                print(&format!("{list:#}\n"))
            },
        }
    }
}

fn name(pool: &LeasablePool) -> String {
    let pool = &pool.spec.pool_ref;
    let namespace = pool.namespace.as_deref().unwrap_or_default();
    format!("{namespace}/{}", pool.name)
}

fn render(pools: &[LeasablePool]) -> String {
    let row = |pool: &LeasablePool| {
        let status = pool.status.clone().unwrap_or_default();
        let shown = status.labels.iter().take(MAX_SHOWN).map(|label| {
            let text = format!("{}={}", label.key, label.value);
            if label.free_slots == status.free_slots {
                text
            } else {
                format!("{text} ({} free)", label.free_slots)
            }
        });
        let mut labels: Vec<_> = shown.collect();
        if status.labels.len() > MAX_SHOWN {
            labels.push("more with -o json".to_owned());
        } else if labels.is_empty() {
            labels.push("<none>".to_owned());
        }
        vec![name(pool), status.free_slots.to_string(), labels.join(", ")]
    };
    let rows: Vec<_> = pools.iter().map(row).collect();
    render_table(&["POOL", "FREE-SLOTS", "LABELS"], &rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_has_its_own_count_only_if_some_free_slots_lack_it() {
        let label = |key, value, free| json!({"key": key, "value": value, "freeSlots": free});
        let labels = [
            label("tier", "dc", 9),
            label("geo", "de", 0),
            label("geo", "fr", 9),
        ];
        let pool = json!({"metadata": {}, "spec": {"poolRef": {"namespace": "fleet", "name": "dc"}},
            "status": {"freeSlots": 9, "labels": labels}});
        assert_eq!(
            render(&[serde_json::from_value(pool).unwrap()])
                .lines()
                .nth(1),
            Some("fleet/dc   9            tier=dc, geo=de (0 free), geo=fr")
        );
    }
}
