//! The binary proxy-operator. `app` has its parts.

use std::process::ExitCode;

use clap::Parser;

/// The memory allocator. With thousands of proxies, the operator needs less memory with it than with glibc's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> ExitCode {
    match Box::pin(proxy_operator::app::run(proxy_operator::args::Args::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let error = runtime_kit::chain(error.as_ref()).to_string();
            if tracing::dispatcher::has_been_set() {
                tracing::error!(error, "proxy-operator failed");
            } else {
                #[expect(clippy::print_stderr, reason = "logging is not set up")]
                {
                    eprintln!("error: {error}");
                }
            }
            ExitCode::FAILURE
        },
    }
}
