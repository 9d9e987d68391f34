//! What the benchmarks of all packages share: a load generator, measurements of processes, and tables of results.

pub mod connect;
pub mod load;
pub mod machine;
pub mod pods;
pub mod process;
pub mod progress;
pub mod recorded;
pub mod run;
pub mod table;
