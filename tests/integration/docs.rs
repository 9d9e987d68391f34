//! Tests that docs/reference/conditions.md is complete, and that the code blocks of docs/leases/leasing.md work. Other tests run the
//! commands of other pages.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::support::crawler::Crawler;
use crate::support::{Environment, cluster_with_lease_apiserver, program, repository};

pub(crate) fn read(path: &str) -> String {
    std::fs::read_to_string(repository().join(path)).unwrap()
}

/// The values of the constants in a file.
fn constants(source: &str) -> BTreeSet<&str> {
    let constants = source.lines().filter(|line| line.starts_with("pub const "));
    constants
        .map(|line| line.split('"').nth(1).unwrap())
        .collect()
}

#[test]
fn the_manual_explains_all_conditions_and_reasons_of_autoscalers() {
    let source = read("crates/crawl-api/src/autoscale/conditions.rs");
    let page = read("docs/reference/conditions.md");
    let (_, page) = page.split_once("\n## AutoScalers\n").unwrap();
    let mut constants = constants(&source);
    assert!(constants.len() > 20, "{}", constants.len());
    constants.retain(|constant| !page.contains(&format!("`{constant}`")));
    assert!(constants.is_empty(), "{constants:?}");
}

#[test]
fn the_manual_explains_all_conditions_and_reasons_of_proxies_and_pools() {
    let source = read("crates/crawl-api/src/conditions.rs");
    let constants = constants(&source);
    let page = read("docs/reference/conditions.md");
    let (page, _) = page.split_once("\n## AutoScalers\n").unwrap();
    let rows: BTreeSet<_> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
        .collect();
    let missing: Vec<_> = constants.difference(&rows).collect();
    assert!(missing.is_empty(), "{missing:?}");
    assert!(constants.len() > 50, "{}", constants.len());
}

/// Comments in the docs begin with this if no test runs the next code block. Then they say why.
const NOT_RUN: &str = "The tests do not run this block";

/// Returns the language and text of each code block of a page, except those after a [`NOT_RUN`] comment.
pub(crate) fn code_blocks(path: &str) -> Vec<(String, String)> {
    let page = read(path);
    let mut found = Vec::new();
    let mut is_left_out = false;
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        is_left_out |= line.contains(NOT_RUN);
        if let Some(language) = line.strip_prefix("```") {
            let body: Vec<_> = lines.by_ref().take_while(|line| *line != "```").collect();
            if !is_left_out {
                found.push((language.to_owned(), body.join("\n") + "\n"));
            }
            is_left_out = false;
        }
    }
    found
}

/// The shell commands of some pages, one text for each block. A test takes them one by one, until none is left.
pub(crate) struct Commands(Vec<String>);

impl Commands {
    pub(crate) fn of(pages: &[&str]) -> Self {
        let blocks = pages.iter().flat_map(|path| code_blocks(path));
        let commands = blocks.filter(|(language, _)| language == "bash");
        Self(commands.map(|(_, text)| text).collect())
    }

    /// Takes the first block that begins with these words.
    pub(crate) fn take(&mut self, beginning: &str) -> String {
        let found = self.0.iter().position(|text| text.starts_with(beginning));
        self.0
            .remove(found.unwrap_or_else(|| panic!("no block begins with {beginning:?}")))
    }

    pub(crate) fn take_all(&mut self) -> Vec<String> {
        std::mem::take(&mut self.0)
    }

    pub(crate) fn assert_empty(&self) {
        assert!(self.0.is_empty(), "the test does not run {:?}", self.0);
    }
}

/// Tests run all commands of these pages.
const TESTED_PAGES: &[&str] = &[
    "README.md",
    "docs/crawlers/forwarder.md",
    "docs/crawlers/python.md",
    "docs/crawlers/scrapy.md",
    "docs/crawlers/sidecar.md",
    "docs/crawlers/single-proxy.md",
    "docs/crawlers/speed.md",
    "docs/fleet/credentials.md",
    "docs/fleet/pools.md",
    "docs/fleet/replace.md",
    "docs/fleet/two-teams.md",
    "docs/fleet/vendors.md",
    "docs/leases/admission.md",
    "docs/leases/leasing.md",
    "docs/leases/rbac.md",
    "docs/operate/monitoring.md",
    "docs/operate/runbook.md",
    "docs/operate/upgrade.md",
    "docs/scale/autoscaler.md",
    "docs/scale/replay.md",
    "docs/sites/bans.md",
    "docs/sites/crawl-openly.md",
    "docs/start/autoscaling.md",
    "docs/start/install.md",
    "docs/start/tutorial.md",
    "docs/start/your-list.md",
];

/// The tests run only shell blocks that are marked as `bash`, so a command in any other form would
/// go untested.
#[test]
fn commands_are_written_so_that_tests_find_them() {
    for path in TESTED_PAGES {
        for (language, text) in code_blocks(path) {
            let is_hidden = matches!(&*language, "sh" | "shell" | "console");
            assert!(!is_hidden, "{path}: use ```bash for\n{text}");
        }
        let mut is_in_block = false;
        for line in read(path).lines() {
            if line.starts_with("```") {
                is_in_block = !is_in_block;
            }
            let is_indented_block = !is_in_block && line.starts_with("    ");
            assert!(!is_indented_block, "{path}: use ```bash for\n{line}");
        }
    }
}

const NAMESPACE: &str = "crawlers";

fn text_of(output: &Output) -> String {
    format!(
        "{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn all_code_blocks_of_the_leasing_page_work() {
    let env = Environment::on(cluster_with_lease_apiserver().await, NAMESPACE).await;
    let cluster = env.cluster;
    let _operator = env.operator();
    let crawler = Crawler::start(&env).await;
    let example_program = program("examples/lease").await;
    let system = ["/usr/local/bin", "/usr/bin", "/bin"].map(PathBuf::from);
    let path = std::env::join_paths(crawler.programs.iter().chain(&system)).unwrap();
    let run = |kubeconfig: &Path, program: &Path, args: &[&str]| {
        Command::new(program)
            .args(args)
            .current_dir(cluster.dir())
            .env_clear()
            .env("PATH", &path)
            .env("HOME", cluster.dir())
            .env("KUBECONFIG", kubeconfig)
            .env("CURL_CA_BUNDLE", &crawler.target_ca)
            // The target is on loopback, which curl would otherwise reach without the proxy.
            .env("NO_PROXY", "")
            .output()
            .unwrap()
    };

    let manifest = repository().join("examples/lease.yaml");
    let mut languages = Vec::new();
    for (language, text) in code_blocks("docs/leases/leasing.md") {
        let text = text
            .replace(
                "kubectl px lease rotate LEASE",
                "kubectl create lease rotated --pool eu\nkubectl px lease rotate rotated",
            )
            .replace("https://shop.example.com/", &crawler.target)
            .replace("examples/lease.yaml", manifest.to_str().unwrap())
            .replace(
                "/var/run/secrets/kubernetes.io/serviceaccount",
                crawler.account.to_str().unwrap(),
            )
            .replace("https://kubernetes.default.svc", cluster.url());
        let is_for_administrators = ["kubectl create rolebinding", "kubectl create quota"]
            .iter()
            .any(|command| text.starts_with(command));
        let kubeconfig = if is_for_administrators {
            cluster.kubeconfig_path()
        } else {
            &crawler.kubeconfig
        };
        let output = match language.as_str() {
            "bash" => run(
                kubeconfig,
                Path::new("bash"),
                &["-e", "-u", "-o", "pipefail", "-c", &text],
            ),
            "python" => run(kubeconfig, Path::new("python3"), &["-c", &text]),
            "rust" => {
                let file = std::fs::read_to_string(repository().join("examples/lease.rs")).unwrap();
                let example = &file[file.find("use ").unwrap()..];
                assert_eq!(text, example, "the page shows examples/lease.rs");
                run(kubeconfig, &example_program, &[])
            },
            other => panic!("no way to run {other:?}"),
        };
        assert!(
            output.status.success(),
            "code block in {language}:\n{text}\n{}",
            text_of(&output)
        );
        assert!(
            !output.stdout.is_empty(),
            "code block without output:\n{text}"
        );
        languages.push(language);
    }
    assert_eq!(
        languages,
        [
            "bash", "bash", "bash", "bash", "bash", "bash", "bash", "bash", "bash", "python",
            "rust", "bash"
        ]
    );
}
