//! Creates and rotates the serving certificate. [`crate::app`] uses this unless the flags name certificate files.
//!
//! All replicas serve the certificate in one Secret. A new certificate has a new authority, and the APIService gets both
//! authorities. A replica serves the new certificate only after kube-apiserver has had time to learn its authority, so no
//! request fails.

mod certificates;
pub(crate) mod expiry_metric;
mod plan;
mod registration;
mod secret;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use runtime_kit::admin::ReadyFlag;
use runtime_kit::chain;
use runtime_kit::clock::Clock;
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate};
use tokio::io::AsyncWriteExt;

use self::certificates::Certificates;
use self::plan::{Action, plan};
use self::registration::{RegisteredService, Registration};
use self::secret::CertificateSecret;

/// How often the APIService is checked. No request reaches the server while its `caBundle` is missing.
const INTERVAL: Duration = Duration::from_secs(5);
/// How often the Secret is checked while nothing changes. A replica that replaces the certificate also changes the APIService, so
/// the others notice it sooner.
const SECRET_INTERVAL: Duration = Duration::from_secs(20);
/// How long after a change of `caBundle` all kube-apiservers use it. They watch it.
const PROPAGATION: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("APIService {name} does not exist: apply the manifest of the installation again")]
    NotRegistered { name: String },
    #[error("APIService {name} has no spec.service")]
    NoService { name: String },
    #[error("cannot read APIService {name}")]
    ReadRegistration {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot write the caBundle of APIService {name}")]
    WriteRegistration {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot read Secret {name}")]
    ReadSecret {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot write Secret {name}")]
    WriteSecret {
        name: String,
        #[source]
        source: kube::Error,
    },
    #[error("cannot create a certificate")]
    Issue(#[from] rcgen::Error),
    #[error("cannot write {}: --cert-dir must be a folder that the process can write to", path.display())]
    WriteFile {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// Keeps a file with the serving certificate and its key up to date.
pub struct ManagedCertificate {
    client: Client,
    registration: Registration,
    file: PathBuf,
    clock: Arc<dyn Clock>,
    /// The content of `file`.
    served: Option<Certificates>,
    trusted: Option<Trusted>,
    settled: Option<Settled>,
}

/// The last check of the Secret, if it has left nothing to do. The Secret is then not read again until the APIService
/// changes or [`SECRET_INTERVAL`] has passed.
struct Settled {
    service: RegisteredService,
    checked_at: Duration,
}

/// Since when the APIService has had an authority.
struct Trusted {
    authority: String,
    since: Duration,
}

impl ManagedCertificate {
    pub fn new(client: Client, directory: &Path, clock: Arc<dyn Clock>) -> Self {
        Self {
            registration: Registration::new(client.clone()),
            client,
            file: directory.join("serving.pem"),
            clock,
            served: None,
            trusted: None,
            settled: None,
        }
    }

    /// Waits until there is a certificate. Meanwhile `ready` says why there is none. Afterwards the caller must start
    /// [`Self::run`].
    ///
    /// # Errors
    /// The certificate in the Secret cannot be used.
    pub async fn load(
        &mut self,
        ready: &ReadyFlag,
    ) -> Result<Arc<ReloadingCertificate>, runtime_kit::tls::Error> {
        while let Err(error) = self.update().await {
            let error = chain(&error).to_string();
            tracing::warn!(error, "there is no serving certificate yet, trying again");
            ready.set_unready(error);
            self.clock.sleep(INTERVAL).await;
        }
        ready.set_ready();
        let files = KeyPairFiles {
            certificate: self.file.clone(),
            key: self.file.clone(),
        };
        ReloadingCertificate::load(files).await
    }

    /// Checks and rotates the certificate regularly, until this future is dropped.
    pub async fn run(mut self) {
        let mut last_error = None;
        loop {
            self.clock.sleep(INTERVAL).await;
            let error = self
                .update()
                .await
                .err()
                .map(|error| chain(&error).to_string());
            if let Some(error) = &error
                && last_error.as_ref() != Some(error)
            {
                tracing::warn!(error, "the serving certificate cannot be checked");
            }
            last_error = error;
        }
    }

    /// Does one check. It renews the Secret if necessary, gives the APIService its authorities, and serves the stored
    /// certificate once kube-apiserver trusts it.
    async fn update(&mut self) -> Result<(), Error> {
        let service = self.registration.read().await?;
        let now = self.clock.elapsed();
        if let Some(settled) = &self.settled
            && settled.service == service
            && now < settled.checked_at + SECRET_INTERVAL
        {
            return Ok(());
        }
        self.settled = None;
        let secret = CertificateSecret::new(self.client.clone(), &service.namespace);
        let stored = self.read_or_issue(&secret, &service.host_name()).await?;
        let bundle = stored.authorities.concat();
        let has_bundle = service.ca_bundle == bundle.as_bytes();
        if !has_bundle {
            self.registration.write_ca_bundle(bundle).await?;
            tracing::info!("the APIService has the current certificate authorities");
        }
        if self.must_switch_to(&stored) {
            self.write_file(&stored).await?;
            self.served = Some(stored.clone());
        }
        if has_bundle && self.is_serving(&stored) {
            self.settled = Some(Settled {
                service,
                checked_at: now,
            });
        }
        self.note_trusted(stored);
        Ok(())
    }

    /// Returns the stored certificates, and replaces them first if they are missing or old.
    async fn read_or_issue(
        &self,
        secret: &CertificateSecret,
        host_name: &str,
    ) -> Result<Certificates, Error> {
        loop {
            let found = secret.read().await?;
            let now = self.clock.now();
            let certificates = match plan(found.certificates.as_ref(), host_name, now) {
                Action::Use(stored) => return Ok(stored.clone()),
                Action::RemovePrevious(stored) => stored.without_previous(),
                Action::Issue => {
                    let previous = found.certificates.as_ref().or(self.served.as_ref());
                    Certificates::issue(host_name, now, previous)?
                },
            };
            // If another replica was faster, the next round reads what it has written.
            secret.write(&certificates, found.resource_version).await?;
        }
    }

    fn is_serving(&self, certificates: &Certificates) -> bool {
        self.served
            .as_ref()
            .is_some_and(|served| served.certificate == certificates.certificate)
    }

    /// Whether to begin serving the stored certificate now. Only the first one is served before it is trusted.
    fn must_switch_to(&self, stored: &Certificates) -> bool {
        if self.served.is_none() {
            return true;
        }
        !self.is_serving(stored) && self.is_trusted(stored)
    }

    /// Whether all kube-apiservers have had time to learn the authority of this certificate.
    fn is_trusted(&self, certificates: &Certificates) -> bool {
        let now = self.clock.elapsed();
        self.trusted.as_ref().is_some_and(|trusted| {
            certificates.authorities.first() == Some(&trusted.authority)
                && now >= trusted.since + PROPAGATION
        })
    }

    /// Notes that the APIService has the authorities of `stored`, unless that is known already.
    fn note_trusted(&mut self, stored: Certificates) {
        let known = self.trusted.as_ref().map(|trusted| &trusted.authority);
        if known != stored.authorities.first() {
            let since = self.clock.elapsed();
            let authority = stored.authorities.into_iter().next();
            self.trusted = authority.map(|authority| Trusted { authority, since });
        }
    }

    /// Replaces the file in one step, so that the certificate and the key always belong together.
    async fn write_file(&self, certificates: &Certificates) -> Result<(), Error> {
        let next = self.file.with_extension("next");
        let write = async {
            let mut options = tokio::fs::OpenOptions::new();
            options.create(true).write(true).truncate(true).mode(0o600);
            let mut file = options.open(&next).await?;
            file.write_all(certificates.certificate.as_bytes()).await?;
            file.write_all(certificates.key.as_bytes()).await?;
            file.flush().await?;
            tokio::fs::rename(&next, &self.file).await
        };
        write.await.map_err(|source| Error::WriteFile {
            path: self.file.clone(),
            source,
        })
    }
}
