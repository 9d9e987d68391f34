//! Reserves loopback ports.
//!
//! A free port from the kernel could be taken before it is used: by another cluster, or by an
//! outgoing connection. So ports come from below the ephemeral range, and each one has a lock file.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use crate::error::{Error, Result};
use crate::settings;

const FIRST: u16 = 15_000;
const LAST: u16 = 31_999;

/// Reserves a loopback port until this is dropped.
#[derive(Debug)]
pub struct ReservedPort {
    number: u16,
    _lock: File,
}

impl ReservedPort {
    pub fn reserve() -> Result<Self> {
        Self::reserve_from(rand::random_range(FIRST..=LAST))
    }

    /// Prefers the port that `file` remembers, so that running clients find a restarted server again.
    pub(crate) fn reserve_again(file: &Path) -> Result<Self> {
        let port = match fs::read_to_string(file).unwrap_or_default().parse() {
            Ok(earlier @ FIRST..=LAST) => Self::reserve_from(earlier)?,
            _ => Self::reserve()?,
        };
        fs::write(file, port.number.to_string()).map_err(Error::file("write", file))?;
        Ok(port)
    }

    /// Reserves the first free port from `start` on, and continues at [`FIRST`] after [`LAST`].
    fn reserve_from(start: u16) -> Result<Self> {
        // The locks are in the user's cache. A folder in /tmp would belong to whichever user came
        // first.
        let folder = settings::cache_folder()?.join("ports");
        fs::create_dir_all(&folder).map_err(Error::file("create", &folder))?;
        for number in (start..=LAST).chain(FIRST..start) {
            let path = folder.join(number.to_string());
            // If this file cannot be opened, there are enough other ports.
            let Ok(lock) = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(path)
            else {
                continue;
            };
            let Ok(()) = lock.try_lock() else {
                continue;
            };
            let is_unused = TcpListener::bind((Ipv4Addr::LOCALHOST, number)).is_ok();
            if is_unused {
                return Ok(Self {
                    number,
                    _lock: lock,
                });
            }
        }
        Err(Error::NoPort {
            from: FIRST,
            to: LAST,
        })
    }

    pub fn number(&self) -> u16 {
        self.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_is_not_handed_out_twice() {
        let ports: Vec<_> = (0..50).map(|_| ReservedPort::reserve().unwrap()).collect();
        let mut numbers: Vec<_> = ports.iter().map(ReservedPort::number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), 50);
    }
}
