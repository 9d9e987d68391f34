//! Finds the country and the autonomous system of an exit IP in local databases (`--geoip-db`).

use std::collections::HashSet;
use std::io::{Error as IoError, ErrorKind};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maxminddb::{LookupResult, MaxMindDbError, Reader, WithinOptions, path};
use runtime_kit::Clock;
use runtime_kit::reloading_file::{RELOAD_INTERVAL, ReloadingFile};

/// The location of an exit IP, as far as the databases have it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExitLocation {
    /// ISO 3166 code of the country.
    pub country: Option<String>,
    /// Number of the autonomous system.
    pub asn: Option<i64>,
}

/// The databases of `--geoip-db`. If several have the same information, the first one is used.
#[derive(Debug)]
pub(super) struct GeoIp {
    files: Vec<Arc<ReloadingFile<Reader<Vec<u8>>, GeoIpError>>>,
}

/// The size of the largest file that is read, which is about ten times that of the largest databases.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum GeoIpError {
    #[error("--geoip-db {} cannot be read", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("--geoip-db {} is no database in MaxMind's format", path.display())]
    Parse {
        path: PathBuf,
        #[source]
        source: Box<MaxMindDbError>,
    },
    /// The search tree has a cycle.
    #[error("--geoip-db {} is damaged: download it again", path.display())]
    Cycle { path: PathBuf },
}

impl GeoIp {
    /// Reads the files. Returns `None` if `files` is empty.
    pub(super) fn open(files: &[PathBuf]) -> Result<Option<Arc<Self>>, GeoIpError> {
        let open = |path: &PathBuf| {
            let read = {
                let path = path.clone();
                move || read(&path)
            };
            ReloadingFile::open(vec![path.clone()], read)
        };
        let files = files.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        Ok((!files.is_empty()).then(|| Arc::new(Self { files })))
    }

    /// Reloads replaced files until it is dropped.
    pub(super) async fn watch(self: Arc<Self>, clock: Arc<dyn Clock>) {
        loop {
            clock.sleep(RELOAD_INTERVAL).await;
            self.reload().await;
        }
    }

    async fn reload(&self) {
        for file in &self.files {
            // `reload` logs an error, and the previous content stays in use.
            let _reloaded = file.reload().await;
        }
    }

    /// Looks up an address in all databases.
    pub(super) fn locate(&self, ip: IpAddr) -> ExitLocation {
        let mut location = ExitLocation::default();
        for file in &self.files {
            match locate(&file.current(), ip) {
                Ok(ExitLocation { country, asn }) => {
                    location.country = location.country.or(country);
                    location.asn = location.asn.or(asn);
                },
                Err(error) => {
                    tracing::debug!(%ip, %error, "cannot look up an address in a GeoIP file");
                },
            }
        }
        location
    }
}

fn read(path: &Path) -> Result<Reader<Vec<u8>>, GeoIpError> {
    let unreadable = |source| GeoIpError::Read {
        path: path.to_owned(),
        source,
    };
    let metadata = std::fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        let problem = "it is not a regular file, or larger than 4 GiB";
        return Err(unreadable(IoError::new(ErrorKind::InvalidInput, problem)));
    }
    parse(path, std::fs::read(path).map_err(unreadable)?)
}

/// Parses a database and decodes the entry of every network. Otherwise a damaged part would be
/// noticed only when proxies have no country and become unhealthy.
fn parse(path: &Path, bytes: Vec<u8>) -> Result<Reader<Vec<u8>>, GeoIpError> {
    let parse_error = |source| GeoIpError::Parse {
        path: path.to_owned(),
        source: Box::new(source),
    };
    let reader = Reader::from_source(bytes).map_err(parse_error)?;
    // A cycle in the search tree would make the loop below endless, so the networks are counted. A tree
    // has one network more than it has nodes. The factor 3 leaves room for subtrees with several parents.
    let nodes = usize::try_from(reader.metadata().node_count).unwrap_or(usize::MAX);
    let max_networks = nodes.saturating_mul(3);
    let mut decoded = HashSet::new();
    for (index, network) in reader
        .networks(WithinOptions::default().include_networks_without_data())
        .map_err(parse_error)?
        .enumerate()
    {
        if index > max_networks {
            return Err(GeoIpError::Cycle {
                path: path.to_owned(),
            });
        }
        let network = network.map_err(parse_error)?;
        let Some(offset) = network.offset() else {
            continue;
        };
        let is_new = decoded.insert(offset);
        if is_new {
            decode_location(&network).map_err(parse_error)?;
        }
    }
    Ok(reader)
}

fn locate(reader: &Reader<Vec<u8>>, ip: IpAddr) -> Result<ExitLocation, MaxMindDbError> {
    let found = reader.lookup(ip.to_canonical())?;
    if !found.has_data() {
        return Ok(ExitLocation::default());
    }
    decode_location(&found)
}

fn decode_location(found: &LookupResult<'_, Vec<u8>>) -> Result<ExitLocation, MaxMindDbError> {
    let asn: Option<u32> = found.decode_path(&path!["autonomous_system_number"])?;
    let country: Option<String> = found.decode_path(&path!["country", "iso_code"])?;
    // Only a code of two capital letters is accepted, because it becomes the value of a label.
    let is_code = |text: &String| text.len() == 2 && text.bytes().all(|b| b.is_ascii_uppercase());
    Ok(ExitLocation {
        country: country.filter(is_code),
        asn: asn.map(i64::from),
    })
}

#[cfg(test)]
#[path = "geo_tests.rs"]
mod tests;
