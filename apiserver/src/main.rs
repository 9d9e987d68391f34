//! The lease-apiserver binary.

use std::process::ExitCode;

/// The memory allocator. With it, the create of a lease takes 8 % less processor time than with glibc's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    lease_apiserver::program::main()
}
