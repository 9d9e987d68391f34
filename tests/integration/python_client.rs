//! Runs the tests of clients/python, among them the code blocks of docs/crawlers.md and the dashboard in a browser.

use crate::support::pytest::{PACING_TESTS, run_pytest};

#[tokio::test(flavor = "multi_thread")]
async fn the_python_client_and_the_recipes_for_crawlers_work() {
    run_pytest(&["tests", "--ignore", PACING_TESTS]).await;
}
