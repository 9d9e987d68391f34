//! Runs real crawlers against sites with rate limits, ceilings and blocks. One of the sites is behind nginx.

use crate::support::pytest::{PACING_TESTS, run_pytest};

#[tokio::test(flavor = "multi_thread")]
async fn crawlers_keep_the_learned_rate_and_obey_ceilings_and_blocks() {
    run_pytest(&[PACING_TESTS]).await;
}
