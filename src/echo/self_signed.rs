//! Creates the files that the echo server, a probe target, needs in tests and demos: a self-signed
//! certificate, and the key with which it signs its responses.
//!
//! Clients trust `ca.crt`, and the operator needs `echo.key` too. The private key of the authority
//! is not stored.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use runtime_kit::tls::KeyPairFiles;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot create a certificate for {}", names.join(", "))]
    Certificate {
        names: Vec<String>,
        #[source]
        source: rcgen::Error,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// Certificate authority for clients.
    pub ca: PathBuf,
    pub serving: KeyPairFiles,
    pub echo_key: PathBuf,
}

/// Returns the files in a directory. Creates those that are missing, and new certificates if the names
/// have changed.
pub fn create_files(directory: &Path, names: &[String]) -> Result<Files, Error> {
    let files = Files {
        ca: directory.join("ca.crt"),
        serving: KeyPairFiles {
            certificate: directory.join("tls.crt"),
            key: directory.join("tls.key"),
        },
        echo_key: directory.join("echo.key"),
    };
    let names_file = directory.join("names");
    std::fs::create_dir_all(directory).map_err(|source| Error::Write {
        path: directory.to_owned(),
        source,
    })?;
    if !files.echo_key.exists() {
        let key = HEXLOWER.encode(&rand::random::<[u8; 32]>());
        write(&files.echo_key, 0o600, &format!("{key}\n"))?;
    }
    let names_text = names.join("\n");
    let complete = [&files.ca, &files.serving.certificate, &files.serving.key]
        .iter()
        .all(|path| path.exists());
    let certificate_names = std::fs::read_to_string(&names_file).unwrap_or_default();
    if complete && certificate_names == names_text {
        return Ok(files);
    }
    let certificates = build_certificates(names).map_err(|source| Error::Certificate {
        names: names.to_vec(),
        source,
    })?;
    let Certificates {
        ca,
        certificate,
        key,
    } = certificates;
    write(&files.ca, 0o644, &ca)?;
    write(&files.serving.certificate, 0o644, &certificate)?;
    write(&files.serving.key, 0o600, &key)?;
    // Written last, because it marks the other files as complete.
    write(&names_file, 0o644, &names_text)?;
    Ok(files)
}

struct Certificates {
    ca: String,
    certificate: String,
    key: String,
}

fn build_certificates(names: &[String]) -> Result<Certificates, rcgen::Error> {
    let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut ca = CertificateParams::new(Vec::new())?;
    ca.distinguished_name
        .push(DnType::CommonName, "proxy-operator echo CA");
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca_certificate = ca.self_signed(&ca_key)?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut leaf = CertificateParams::new(names.to_vec())?;
    leaf.distinguished_name
        .push(DnType::CommonName, "proxy-operator echo");
    leaf.use_authority_key_identifier_extension = true;
    let certificate = leaf.signed_by(&key, &Issuer::new(ca, ca_key))?;
    Ok(Certificates {
        ca: ca_certificate.pem(),
        certificate: certificate.pem(),
        key: key.serialize_pem(),
    })
}

/// Replaces the file in one step, so that no reader sees half of it.
fn write(path: &Path, mode: u32, text: &str) -> Result<(), Error> {
    let next = path.with_extension("next");
    OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(mode)
        .open(&next)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| std::fs::rename(&next, path))
        .map_err(|source| Error::Write {
            path: path.to_owned(),
            source,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The contents of the CA, the certificate, its key and the echo key, in this order.
    fn contents(files: &Files) -> [Vec<u8>; 4] {
        let Files {
            ca,
            serving,
            echo_key,
        } = files;
        [ca, &serving.certificate, &serving.key, echo_key].map(|path| std::fs::read(path).unwrap())
    }

    #[test]
    fn files_are_reused_and_other_names_change_only_the_certificates() {
        let directory = tempfile::tempdir().unwrap();
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let first = contents(&create_files(directory.path(), &names(&["localhost"])).unwrap());
        let again = contents(&create_files(directory.path(), &names(&["localhost"])).unwrap());
        assert_eq!(first, again);
        let other = contents(&create_files(directory.path(), &names(&["127.0.0.1"])).unwrap());
        let [_, first_certificate, _, first_echo_key] = first;
        let [_, other_certificate, _, other_echo_key] = other;
        assert_ne!(first_certificate, other_certificate);
        assert_eq!(first_echo_key, other_echo_key);
    }

    #[test]
    fn only_the_owner_can_read_the_keys() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let files = create_files(directory.path(), &["localhost".into()]).unwrap();
        for path in [&files.echo_key, &files.serving.key] {
            let mode = std::fs::metadata(path).unwrap().permissions().mode();
            // These are the permission bits of the group and of others.
            assert_eq!(mode & 0o077, 0, "{}", path.display());
        }
    }
}
