//! Finds out whether a *download* is running through an exit, which is a response whose body is still arriving. Its lease
//! then stays, because the end of a lease ends its login, and the proxy closes the tunnels of an ended login.
//!
//! We cannot see into TLS, so there are two signs. A client of `/turn` says that it *streams* a body, until that has ended.
//! Any other connection counts as a download while it keeps receiving without sending.

use std::time::Duration;

/// How long a connection must have been receiving since it last sent, in order to count as a download.
const SHORTEST_DOWNLOAD: Duration = Duration::from_secs(2);
/// The time without a byte after which connections no longer count as downloads.
const LONGEST_SILENCE: Duration = Duration::from_mins(5);

/// What one connection has received since it last sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Arrival {
    #[default]
    Nothing,
    /// The first bytes came at this time.
    Since(Duration),
    Download,
}

/// The downloads through one exit.
#[derive(Default)]
pub(super) struct Downloads {
    /// The number of bodies that clients of `/turn` are streaming.
    pub(super) streams: usize,
    /// The number of connections in the state [`Arrival::Download`].
    connections: usize,
    /// When one of those connections last received something.
    received_at: Duration,
}

impl Downloads {
    pub(super) fn is_running(&self, now: Duration) -> bool {
        self.streams > 0 || (self.connections > 0 && now < self.received_at + LONGEST_SILENCE)
    }

    /// Records that a connection has received bytes.
    pub(super) fn receive(&mut self, arrival: &mut Arrival, now: Duration) {
        match *arrival {
            Arrival::Nothing => *arrival = Arrival::Since(now),
            Arrival::Since(first) if now < first + SHORTEST_DOWNLOAD => {},
            Arrival::Since(_) => {
                *arrival = Arrival::Download;
                self.connections += 1;
                self.received_at = now;
            },
            Arrival::Download => self.received_at = now,
        }
    }

    /// Records that a connection has closed, or has sent something, such as its next request.
    pub(super) fn end(&mut self, arrival: &mut Arrival) {
        if std::mem::take(arrival) == Arrival::Download {
            self.connections -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_connection_is_a_download_until_it_ends_or_is_silent_for_five_minutes() {
        let mut downloads = Downloads::default();
        let mut arrival = Arrival::default();
        for second in 0..=1000 {
            downloads.receive(&mut arrival, second * SECOND);
        }
        assert!(downloads.is_running(1299 * SECOND));
        assert!(!downloads.is_running(1300 * SECOND));
        downloads.receive(&mut arrival, 1400 * SECOND);
        assert!(downloads.is_running(1400 * SECOND));
        downloads.end(&mut arrival);
        assert!(!downloads.is_running(1400 * SECOND));
    }

    #[test]
    fn many_pages_on_one_connection_are_no_download() {
        let mut downloads = Downloads::default();
        let mut arrival = Arrival::default();
        for page in 0..10 {
            let sent_at = page * 10 * SECOND;
            downloads.end(&mut arrival);
            downloads.receive(&mut arrival, sent_at + 8 * SECOND);
            downloads.receive(&mut arrival, sent_at + 9 * SECOND);
            assert!(!downloads.is_running(sent_at + 9 * SECOND));
        }
    }
}
