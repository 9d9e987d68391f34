//! The brakes that keep one mistake from buying machines without end. They do no I/O, and
//! `docs/contributing/architecture.md` shows them together in one table.
//!
//! The controller of Proxies asks [`allowance_state`], which applies [`allowance`],
//! [`failed_creates`] and [`early_ends`]. That of pools asks [`exhaustion`] and [`failed_boots`].

pub(crate) mod allowance;
pub(crate) mod allowance_state;
mod early_ends;
pub(crate) mod exhaustion;
pub(crate) mod failed_boots;
pub(crate) mod failed_creates;
