//! `kubectl px why`: whether a lease could get each proxy of a pool, and why not.

use std::process::ExitCode;

use crawl_api::lease::PoolRef;
use crawl_api::lease::denial::Reason;
use crawl_api::lease_review::{LeaseReview, LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::text::single_line;
use kube::Api;
use kube::api::PostParams;

use crate::error::Error;
use crate::lease::flags::{SchemeFlag, scheme};
use crate::session::{KubeFlags, Session};
use crate::table::render_table;
use crate::terminal::{exit_code, print};

const PLURAL: &str = "leasereviews";

#[derive(Debug, clap::Args)]
pub(crate) struct Why {
    /// Name of the pool.
    #[arg(value_name = "POOL")]
    pool: String,

    /// Namespace of the pool, if it is another one.
    #[arg(long, value_name = "NAME")]
    pool_namespace: Option<String>,

    /// Site that you want to crawl, as host name or URL.
    #[arg(long, value_name = "SITE")]
    target: Option<String>,

    /// Schemes of proxies that your client supports, separated by commas.
    #[arg(
        long = "scheme",
        value_name = "SCHEME",
        value_enum,
        value_delimiter = ',',
        default_value = "http,https"
    )]
    schemes: Vec<SchemeFlag>,

    #[command(flatten)]
    kube: KubeFlags,
}

impl Why {
    pub(crate) async fn run(self) -> ExitCode {
        exit_code(self.review().await)
    }

    async fn review(&self) -> Result<(), Error> {
        let session = self.kube.session().await?;
        let spec = LeaseReviewSpec {
            pool_ref: Some(PoolRef {
                name: self.pool.clone(),
                namespace: self.pool_namespace.clone(),
            }),
            selector: None,
            target: self.target.clone(),
            schemes: self.schemes.iter().copied().map(scheme).collect(),
        };
        print(&render(&review(&session, spec).await?))
    }
}

/// Asks for a lease in the session's namespace.
pub(crate) async fn review(
    session: &Session,
    spec: LeaseReviewSpec,
) -> Result<LeaseReviewStatus, Error> {
    let (api, review): (Api<LeaseReview>, _) = (session.api(), LeaseReview::new("", spec));
    let params = PostParams::default();
    let answer = session.request_for(PLURAL, "create", async || {
        api.create(&params, &review).await
    });
    Ok(answer.await?.status.unwrap_or_default())
}

fn render(status: &LeaseReviewStatus) -> String {
    let rows: Vec<_> = status
        .proxies
        .iter()
        .map(|proxy| {
            let verdict = proxy.reason.as_deref().unwrap_or("Free");
            let until = proxy.until.as_ref().map(|until| until.0.to_string());
            vec![
                proxy.proxy.name.clone(),
                verdict.to_owned(),
                until.unwrap_or_default(),
            ]
        })
        .collect();
    let excluded: i32 = status.reasons.iter().map(|reason| reason.proxies).sum();
    let free = status.free;
    let mut text = render_table(&["PROXY", "VERDICT", "UNTIL"], &rows);
    let total = free + excluded;
    text.extend([format!("\nA lease can get {free} of {total} proxies.\n")]);
    for reason in &status.reasons {
        let (reason, proxies, message) =
            (&reason.reason, reason.proxies, single_line(&reason.message));
        text.extend([format!("{proxies} {reason}: {message}\n")]);
        if let Some(reason) = Reason::named(reason) {
            text.extend([format!("  {}.\n", reason.remedy())]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_proxy_has_a_row_and_each_reason_an_explanation() {
        let proxy = |name: &str| json!({"namespace": "n", "name": name, "uid": "u"});
        let status = json!({
            "free": 1,
            "reasons": [{"reason": "InCooldown", "proxies": 1, "message": "the exit IP rests"}],
            "proxies": [
                {"proxy": proxy("eu-1")},
                {"proxy": proxy("eu-2"), "reason": "InCooldown", "until": "2030-01-01T00:00:00Z"},
            ],
        });
        let status = serde_json::from_value(status).expect("a status");
        assert_eq!(
            render(&status),
            "PROXY   VERDICT      UNTIL\n\
             eu-1    Free\n\
             eu-2    InCooldown   2030-01-01T00:00:00Z\n\
             \n\
             A lease can get 1 of 2 proxies.\n\
             1 InCooldown: the exit IP rests\n  \
             Wait, and crawl the site more slowly. After a wrong report, run kubectl px forgive.\n"
        );
    }
}
