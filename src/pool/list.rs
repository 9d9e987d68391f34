//! Pools that have one member for each line of a vendor's list.
//!
//! [`secrets`] reads the pool's Secret, which has the list or says where [`downloads`] gets it, and
//! [`members`] compares the lines with the pool's members.

pub(super) mod downloads;
pub(super) mod kept_members;
pub(super) mod member_secrets;
pub(super) mod members;
pub(super) mod secrets;
mod source;

#[cfg(test)]
mod tests;
