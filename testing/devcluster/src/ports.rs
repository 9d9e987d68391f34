//! Reserves loopback ports.
//!
//! A free port from the kernel could be taken before it is used: by another cluster, or by an
//! outgoing connection. So ports come from below the ephemeral range, and each one has a lock file.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};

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
        // In the temporary folder, it would belong to the first user.
        let folder = settings::cache_folder()?.join("ports");
        fs::create_dir_all(&folder).map_err(Error::file("create", &folder))?;
        let span = LAST - FIRST + 1;
        let start: u16 = rand::random_range(0..span);
        for step in 0..span {
            let number = FIRST + (start + step) % span;
            let path = folder.join(number.to_string());
            // There are enough other ports.
            let Ok(lock) = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(path)
            else {
                continue;
            };
            if lock.try_lock().is_ok() && TcpListener::bind((Ipv4Addr::LOCALHOST, number)).is_ok() {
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
