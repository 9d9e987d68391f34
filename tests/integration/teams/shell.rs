//! The shell of one user, in which the tests run the commands of a page.

use std::path::{Path, PathBuf};
use std::process::Command;

use devcluster::Cluster;

use crate::support::{TIMEOUT, program};

/// The namespaces of the pages.
const NAMESPACES: [&str; 3] = ["fleet", "shop-team", "news-team"];

/// Other tests share the cluster, so the shell puts a prefix before the pages' namespaces in each
/// script, and removes it from the output.
#[derive(Clone)]
pub(super) struct Shell {
    cluster: &'static Cluster,
    prefix: &'static str,
    path: std::ffi::OsString,
    kubeconfig: PathBuf,
}

impl Shell {
    pub(super) async fn of_administrator(cluster: &'static Cluster, prefix: &'static str) -> Self {
        let plugin = program("kubectl-px").await;
        let programs = [cluster.kubectl_path().unwrap(), &plugin];
        let folders = programs.map(|program| program.parent().unwrap());
        let system = ["/usr/bin", "/bin"].map(Path::new);
        Self {
            cluster,
            prefix,
            path: std::env::join_paths(folders.iter().chain(&system)).unwrap(),
            kubeconfig: cluster.kubeconfig_path().to_owned(),
        }
    }

    /// The shell of a user who is in one group.
    pub(super) fn of(&self, user: &str, group: &str) -> Self {
        let group = self.rename(group);
        let kubeconfig = self.cluster.user_kubeconfig(&self.rename(user), &[&group]);
        Self {
            kubeconfig: kubeconfig.unwrap(),
            ..self.clone()
        }
    }

    pub(super) fn rename(&self, text: &str) -> String {
        let prefix = self.prefix;
        let renamed = NAMESPACES.iter().fold(text.to_owned(), |text, namespace| {
            text.replace(namespace, &format!("{prefix}{namespace}"))
        });
        renamed.replace(&format!("crawl-{prefix}"), "crawl-")
    }

    /// Returns the output of a script, as `Err` if it fails.
    fn try_run(&self, script: &str) -> Result<String, String> {
        let (has_succeeded, text) = self.output(script);
        if has_succeeded { Ok(text) } else { Err(text) }
    }

    fn output(&self, script: &str) -> (bool, String) {
        let script = format!("exec 2>&1\n{}", self.rename(script));
        let output = Command::new("bash")
            .args(["-e", "-u", "-c", &script])
            .env_clear()
            .env("PATH", &self.path)
            .env("HOME", self.cluster.dir())
            .env("KUBECONFIG", &self.kubeconfig)
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (output.status.success(), text.replace(self.prefix, ""))
    }

    pub(super) fn run(&self, script: &str) -> String {
        self.try_run(script)
            .unwrap_or_else(|text| panic!("{script}\n{text}"))
    }

    /// Repeats a script until it succeeds with the right output, because the servers learn of new
    /// roles, pools and reports with a delay.
    pub(super) async fn wait_for(&self, script: &str, is_right: impl Fn(&str) -> bool) -> String {
        let check = |result: &Result<String, String>| result.as_deref().is_ok_and(&is_right);
        self.repeat(script, check).await.unwrap()
    }

    pub(super) async fn wait_for_refusal(&self, script: &str, reason: &str) {
        let check =
            |result: &Result<_, String>| result.as_ref().is_err_and(|it| it.contains(reason));
        self.repeat(script, check).await.unwrap_err();
    }

    async fn repeat(
        &self,
        script: &str,
        check: impl Fn(&Result<String, String>) -> bool,
    ) -> Result<String, String> {
        let mut last = Err(String::new());
        let attempt = async || {
            last = self.try_run(script);
            Ok(check(&last).then_some(()))
        };
        let waited = devcluster::wait_for(script, TIMEOUT, attempt).await;
        let (Ok(text) | Err(text)) = &last;
        assert!(waited.is_ok(), "{script}\nhas last printed:\n{text}");
        last
    }
}
