//! Finds out whether a *download* is running through an exit, which is a response whose body is still arriving. Its lease
//! then stays, because the end of a lease ends its login, and the proxy closes the tunnels of an ended login.
//!
//! We cannot see into TLS, so there are two signs. A client of `/turn` says that it *streams* a body, until that has ended.
//! Any other connection counts as a download while it keeps receiving, and sends no request.

use std::time::Duration;

/// How long a connection must have been receiving since it last sent, in order to count as a download.
const SHORTEST_DOWNLOAD: Duration = Duration::from_secs(2);
/// The time without a byte after which a download no longer counts. A short one may be silent only for as long as it has
/// lasted, because it is probably a finished page on a connection that is kept alive.
const LONGEST_SILENCE: Duration = Duration::from_mins(5);
/// The most bytes that are not taken for a request. While a client of HTTP/2 receives, it sends two `WINDOW_UPDATE`
/// frames of 13 bytes at a time, to which TLS 1.3 adds 22.
const LARGEST_ACKNOWLEDGEMENT: usize = 48;

/// What one connection has received since it last sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Arrival {
    #[default]
    Nothing,
    /// The first bytes came at this time.
    Since(Duration),
    /// Bytes have been coming since this time, which is long enough for a download.
    Download(Duration),
}

impl Arrival {
    pub(super) fn is_download(self) -> bool {
        matches!(self, Self::Download(_))
    }
}

/// The downloads through one exit.
#[derive(Default)]
pub(super) struct Downloads {
    /// The number of bodies that clients of `/turn` are streaming.
    pub(super) streams: usize,
    /// The number of connections in the state [`Arrival::Download`].
    connections: usize,
    /// When the last of those connections will have been silent for too long.
    silent_at: Duration,
}

impl Downloads {
    pub(super) fn is_running(&self, now: Duration) -> bool {
        self.streams > 0 || (self.connections > 0 && now < self.silent_at)
    }

    /// Records that a connection has received bytes.
    pub(super) fn receive(&mut self, arrival: &mut Arrival, now: Duration) {
        match *arrival {
            Arrival::Nothing => *arrival = Arrival::Since(now),
            Arrival::Since(first) if now < first + SHORTEST_DOWNLOAD => {},
            Arrival::Since(first) => {
                *arrival = Arrival::Download(first);
                self.connections += 1;
            },
            Arrival::Download(_) => {},
        }
        if let Arrival::Download(first) = *arrival {
            let silence = now.saturating_sub(first).min(LONGEST_SILENCE);
            self.silent_at = self.silent_at.max(now + silence);
        }
    }

    /// Records that a connection has sent this number of bytes.
    pub(super) fn send(&mut self, arrival: &mut Arrival, bytes: usize) {
        if bytes > LARGEST_ACKNOWLEDGEMENT {
            self.end(arrival);
        }
    }

    /// Records that a connection has closed, or has sent its next request.
    pub(super) fn end(&mut self, arrival: &mut Arrival) {
        if std::mem::take(arrival).is_download() {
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
    fn the_window_updates_of_http_2_do_not_end_a_download() {
        // RFC 9113 has a header of 9 bytes and a payload of 4. RFC 8446 adds a header, a type and a tag.
        let two_window_updates = 2 * (9 + 4) + 5 + 1 + 16;
        let mut downloads = Downloads::default();
        let mut arrival = Arrival::default();
        for second in 0..=10 {
            downloads.receive(&mut arrival, second * SECOND);
            downloads.send(&mut arrival, two_window_updates);
        }
        assert!(downloads.is_running(10 * SECOND));
    }

    #[test]
    fn a_slow_page_on_an_open_connection_soon_stops_counting() {
        let mut downloads = Downloads::default();
        let mut arrival = Arrival::default();
        downloads.receive(&mut arrival, Duration::ZERO);
        downloads.receive(&mut arrival, 3 * SECOND);
        assert!(downloads.is_running(5 * SECOND));
        assert!(!downloads.is_running(6 * SECOND));
    }

    #[test]
    fn many_pages_on_one_connection_are_no_download() {
        let mut downloads = Downloads::default();
        let mut arrival = Arrival::default();
        for page in 0..10 {
            let sent_at = page * 10 * SECOND;
            downloads.send(&mut arrival, 200);
            downloads.receive(&mut arrival, sent_at + 8 * SECOND);
            downloads.receive(&mut arrival, sent_at + 9 * SECOND);
            assert!(!downloads.is_running(sent_at + 9 * SECOND));
        }
    }
}
