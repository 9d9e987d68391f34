//! Lets the requests of one exit wait for their *turn*, which is the moment at which the site's rate allows them to start.
//!
//! A queue is a tokio mutex, which is fair, so requests start in the order in which they came. Urgent ones have a queue of
//! their own, and go first. The request at the head of a queue waits for the exit's `Timekeeper`, and then for the `Gate`,
//! which spaces the requests of all leases for a site with a ceiling.

use super::Pacer;
use crate::pace::timekeeper::{Timekeeper, Turn};

/// Counts a request as waiting, until it starts or its future is dropped.
struct Waiting<'a> {
    pacer: &'a Pacer,
    is_urgent: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.pacer.timekeeper.lock().end_wait();
        if self.is_urgent {
            self.pacer.timekeeper.lock().urgent -= 1;
            self.pacer.changed.send_replace(());
        }
    }
}

impl Pacer {
    /// Returns a turn if a request may start now. The request must then start at once.
    pub fn try_turn(&self) -> Option<Turn> {
        let mut timekeeper = self.timekeeper.lock();
        if timekeeper.has_waiters() || self.is_closed() {
            return None;
        }
        self.start(&mut timekeeper)
    }

    /// Waits until a request may start. Returns `None` if the lease does not have this proxy any more.
    pub async fn wait_for_turn(&self) -> Option<Turn> {
        self.wait_in_line(false).await
    }

    /// Like [`Self::wait_for_turn`], but an urgent request, such as a retry, goes before all that are not.
    pub async fn wait_in_line(&self, is_urgent: bool) -> Option<Turn> {
        if let Some(turn) = self.try_turn() {
            return Some(turn);
        }
        // We subscribe before we read the timekeeper, so that no change is missed.
        let mut changes = self.changed.subscribe();
        let _waiting = self.begin_wait(is_urgent);
        let queue = if is_urgent {
            &self.urgent_queue
        } else {
            &self.ordinary_queue
        };
        let _first = queue.lock().await;
        while !self.is_closed() {
            let next_start = self.timekeeper.lock().next_start();
            let wait = next_start.saturating_sub(self.clock.elapsed());
            let yields_to_urgent = !is_urgent && self.timekeeper.lock().urgent > 0;
            if yields_to_urgent {
                drop(changes.changed().await);
            } else if !wait.is_zero() {
                tokio::select! {
                    () = self.clock.sleep(wait) => {},
                    _ = changes.changed() => {},
                }
            } else if let Some(turn) = self.pass_gate().await {
                return Some(turn);
            }
        }
        None
    }

    /// Counts a request as waiting until the result is dropped. If that makes a report due, it wakes the outbox.
    fn begin_wait(&self, is_urgent: bool) -> Waiting<'_> {
        let is_report_due = {
            let mut timekeeper = self.timekeeper.lock();
            let before = timekeeper.report_time();
            timekeeper.begin_wait(self.clock.elapsed());
            if is_urgent {
                timekeeper.urgent += 1;
            }
            timekeeper.report_time() != before
        };
        if is_report_due {
            self.signal_change();
        }
        Waiting {
            pacer: self,
            is_urgent,
        }
    }

    /// Waits until the gate lets a request start. Returns `None` if the lease has been paused, slowed down or closed
    /// meanwhile.
    async fn pass_gate(&self) -> Option<Turn> {
        let _first = self.site.gate_queue.lock().await;
        loop {
            // This is created before the checks, so that it also sees a change during them.
            let gate_changed = self.site.gate_changed.notified();
            {
                let mut timekeeper = self.timekeeper.lock();
                if self.is_closed() || timekeeper.next_start() > self.clock.elapsed() {
                    return None;
                }
                if let Some(turn) = self.start(&mut timekeeper) {
                    return Some(turn);
                }
            }
            let next_start = self.site.gate.lock().next_start();
            tokio::select! {
                () = self.clock.sleep(next_start.saturating_sub(self.clock.elapsed())) => {},
                () = gate_changed => {},
            }
        }
    }

    /// Starts a request if both the exit's own rate and the gate allow it now.
    fn start(&self, timekeeper: &mut Timekeeper) -> Option<Turn> {
        let now = self.clock.elapsed();
        if now < timekeeper.next_start() {
            return None;
        }
        if timekeeper.share_of_ceiling().is_some() {
            let mut gate = self.site.gate.lock();
            if now < gate.next_start() {
                return None;
            }
            gate.start(now);
        }
        Some(timekeeper.start(now))
    }
}
