//! Creates the CAs and certificates of a cluster.

use std::fs;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::error::{Error, Result};

mod subject;

/// A certificate and its key, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct CertPair {
    pub cert: String,
    /// PKCS #8, P-256.
    pub key: String,
}

impl std::fmt::Debug for CertPair {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertPair")
            .field("cert", &self.cert)
            .finish_non_exhaustive()
    }
}

impl CertPair {
    /// Writes `<name>.crt` and `<name>.key`. Only the owner can read the key.
    pub fn write(&self, folder: &Path, name: &str) -> Result<CertFiles> {
        let files = CertFiles {
            cert: folder.join(format!("{name}.crt")),
            key: folder.join(format!("{name}.key")),
        };
        write_file(&files.cert, &self.cert)?;
        write_file(&files.key, &self.key)?;
        Ok(files)
    }
}

/// Files of a [`CertPair`].
#[derive(Debug, Clone)]
pub struct CertFiles {
    pub cert: std::path::PathBuf,
    pub key: std::path::PathBuf,
}

/// A CA that signs the certificates of clients and servers.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("pem", &self.pem)
            .finish_non_exhaustive()
    }
}

impl Authority {
    pub fn new(name: &str) -> Result<Self> {
        let mut params = params(name, Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::CrlSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            pem,
        })
    }

    /// Reads `<name>.crt` and `<name>.key` from `folder`, or creates them.
    pub(crate) fn load_or_create(folder: &Path, name: &str) -> Result<Self> {
        let cert_path = folder.join(format!("{name}.crt"));
        let key_path = folder.join(format!("{name}.key"));
        if cert_path.is_file() && key_path.is_file() {
            let read = |path: &Path| fs::read_to_string(path).map_err(Error::file("read", path));
            let pem = read(&cert_path)?;
            let key = KeyPair::from_pem(&read(&key_path)?)?;
            return Ok(Self {
                issuer: Issuer::from_ca_cert_pem(&pem, key)?,
                pem,
            });
        }
        let authority = Self::new(name)?;
        CertPair {
            cert: authority.pem.clone(),
            key: authority.issuer.key().serialize_pem(),
        }
        .write(folder, name)?;
        Ok(authority)
    }

    /// Returns the CA certificate.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Creates a client certificate. The API server reads the user from the common name, and the
    /// groups from the organisations.
    pub fn client(&self, user: &str, groups: &[&str]) -> Result<CertPair> {
        let mut params = params(user, Vec::new())?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = params.signed_by(&key, &self.issuer)?;
        let cert = match groups {
            [] => cert.pem(),
            // Rcgen supports only one organisation.
            groups => subject::with_subject(cert.der(), user, groups, self.issuer.key())?,
        };
        Ok(CertPair {
            cert,
            key: key.serialize_pem(),
        })
    }

    /// Creates the certificate of a server. `names` are DNS names and IP addresses.
    pub fn serving(&self, names: &[&str]) -> Result<CertPair> {
        let common_name = names.first().copied().unwrap_or("localhost");
        let mut params = params(
            common_name,
            names.iter().map(|&name| name.to_owned()).collect(),
        )?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = params.signed_by(&key, &self.issuer)?.pem();
        Ok(CertPair {
            cert,
            key: key.serialize_pem(),
        })
    }

    /// Creates a certificate that is valid for `<service>.<namespace>.svc`, `localhost` and 127.0.0.1.
    pub fn serving_cert_for(&self, service: &str, namespace: &str) -> Result<CertPair> {
        self.serving(&[
            &format!("{service}.{namespace}.svc"),
            "localhost",
            "127.0.0.1",
        ])
    }
}

fn params(common_name: &str, names: Vec<String>) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Reads or creates the key that signs ServiceAccount tokens: `sa.key` and `sa.pub`.
pub(crate) fn service_account_key(folder: &Path) -> Result<CertFiles> {
    let files = CertFiles {
        cert: folder.join("sa.pub"),
        key: folder.join("sa.key"),
    };
    if !(files.cert.is_file() && files.key.is_file()) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        write_file(&files.key, &key.serialize_pem())?;
        write_file(&files.cert, &key.public_key_pem())?;
    }
    Ok(files)
}

/// Writes a file that only the owner can read. Atomic, because tests share kubeconfigs.
pub(crate) fn write_file(path: &Path, text: &str) -> Result<()> {
    use std::io::Write as _;
    let folder = path.parent().unwrap_or_else(|| Path::new("."));
    let mut file = tempfile::NamedTempFile::new_in(folder).map_err(Error::file("write", path))?;
    file.write_all(text.as_bytes())
        .map_err(Error::file("write", path))?;
    file.persist(path)
        .map_err(|error| error.error)
        .map(drop)
        .map_err(Error::file("write", path))
}
