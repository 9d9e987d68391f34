//! Runs the programs in `tests/released` that were written for earlier releases of this crate. They
//! show that code which used such a release still compiles and works.

#[rustfmt::skip]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, reason = "it is never edited")]
#[path = "../../../../tests/released/0.1.0/aggregated_api.rs"]
mod version_0_1_0;
#[rustfmt::skip]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, reason = "it is never edited")]
#[path = "../../../../tests/released/0.2.0/aggregated_api.rs"]
mod version_0_2_0;
#[rustfmt::skip]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, reason = "it is never edited")]
#[path = "../../../../tests/released/0.3.0/aggregated_api.rs"]
mod version_0_3_0;
#[rustfmt::skip]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, reason = "it is never edited")]
#[path = "../../../../tests/released/0.5.0/aggregated_api.rs"]
mod version_0_5_0;
#[rustfmt::skip]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, reason = "it is never edited")]
#[path = "../../../../tests/released/0.6.0/aggregated_api.rs"]
mod version_0_6_0;
#[rustfmt::skip]
#[allow(clippy::all, clippy::pedantic, clippy::nursery, clippy::restriction, reason = "it is never edited")]
#[path = "../../../../tests/released/0.7.0/aggregated_api.rs"]
mod version_0_7_0;
