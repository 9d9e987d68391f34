//! Keeps the rate that the server gives a lease for its site. A request's *turn* is the moment at which that rate allows it
//! to start.
//!
//! | module | job |
//! |---|---|
//! | [`timekeeper`] | the rule for one exit: when a request may start, and what to report when. It does no I/O |
//! | [`gate`] | the rule for all leases of a site under a ceiling. It does no I/O either |
//! | [`pacer`] | lets requests wait for their turn by these rules |
//! | [`inference`] | infers from the calls of a program which of its requests have succeeded |

mod gate;
mod inference;
mod pacer;
mod timekeeper;

pub(crate) use self::inference::Inference;
pub use self::pacer::Pacer;
pub(crate) use self::pacer::{PendingReport, Sites};
pub use self::timekeeper::{Outlook, RateRefusal, Turn};
