//! The controller of Proxies. Each *pass*, which is one reconciliation, takes these steps:
//!
//! | step | does | kind |
//! |---|---|---|
//! | `read` | reads Secrets, the instance, leases and health | I/O, changes nothing |
//! | `state` | reduces what was read to the few facts that decide the action | pure |
//! | `plan` | chooses one action from these facts, by the action table in `docs/contributing/architecture.md` | pure |
//! | `act` | carries out that one action, if the limits on creates and replacements allow it | I/O |
//! | `status` | computes `status` | pure |
//!
//! `controller` runs them, writes the status and schedules the next pass. A step uses only earlier
//! steps and the shared modules.

mod controller;

// The steps of a pass.
mod act;
mod plan;
mod progress;
mod read;
mod state;
mod status;

// Shared by the steps.
mod attempt;
mod boot;
mod built_in;
mod cause;
pub mod cloud_init;
mod cloud_init_errors;
mod context;
mod drain;
mod dry_run;
mod equivalent_hash;
mod failure;
mod first_probe;
mod generated_secret;
mod history;
mod in_memory_state;
mod instance;
mod instance_credentials;
mod last_list;
mod machine;
mod naming;
mod object;
mod observed;
mod own_metadata;
mod probes;
mod secret_permission;
mod secret_reader;
mod secrets;
mod vm_keys;

#[cfg(test)]
mod calls_tests;
#[cfg(test)]
mod creates_tests;
#[cfg(test)]
mod secret_reader_tests;
#[cfg(test)]
mod steady_tests;

pub use self::context::{Context, PollIntervals, Settings};
pub use self::controller::{error_policy, reconcile};
pub use self::failure::Error;
pub(crate) use self::naming::{identity_tags, tag_value};
pub(crate) use self::own_metadata::has_lost_finalizer;
pub(crate) use self::read::keeps_machine;
