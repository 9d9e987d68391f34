//! Serving certificates with their authorities.
//!
//! Each certificate has its own authority, whose key is thrown away, so nobody can sign another certificate with it. A
//! long-lived authority would need a stored key, and its own rotation would need the same steps.

use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// How long a certificate is valid, in days.
const VALID_DAYS: i64 = 90;

/// A serving certificate and the authorities that clients trust, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Certificates {
    pub(super) certificate: String,
    pub(super) key: String,
    /// The authority of `certificate`, and the previous one until all replicas and kube-apiservers have changed.
    pub(super) authorities: Vec<String>,
}

/// When a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) from: Timestamp,
    pub(super) until: Timestamp,
}

impl Certificates {
    /// Creates a certificate for `host_name` with an authority of its own, whose key is not kept.
    pub(super) fn issue(
        host_name: &str,
        now: Timestamp,
        previous: Option<&Self>,
    ) -> Result<Self, rcgen::Error> {
        // It is valid from the day before, because the clocks of clients may be behind.
        let (from_year, from_month, from_day) = date(now, -1);
        let (until_year, until_month, until_day) = date(now, VALID_DAYS);
        let build_params = |common_name: &str, names: Vec<String>| {
            let mut params = CertificateParams::new(names)?;
            params
                .distinguished_name
                .push(DnType::CommonName, common_name);
            params.not_before = date_time_ymd(from_year, from_month, from_day);
            params.not_after = date_time_ymd(until_year, until_month, until_day);
            params.use_authority_key_identifier_extension = true;
            Ok::<_, rcgen::Error>(params)
        };
        let authority_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut authority = build_params("lease-apiserver CA", Vec::new())?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let authority_certificate = authority.self_signed(&authority_key)?.pem();

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut serving = build_params(host_name, vec![host_name.to_owned()])?;
        serving.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        serving.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let certificate = serving.signed_by(&key, &Issuer::new(authority, authority_key))?;
        let mut authorities = vec![authority_certificate];
        if let Some(previous) = previous {
            authorities.extend(previous.authorities.first().cloned());
        }
        Ok(Self {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
            authorities,
        })
    }

    pub(super) fn without_previous(&self) -> Self {
        let mut remaining = self.clone();
        remaining.authorities.truncate(1);
        remaining
    }

    /// When the certificate is valid. Returns `None` if it cannot be read or is not for `host_name`.
    pub(super) fn validity(&self, host_name: &str) -> Option<Validity> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(self.certificate.as_bytes()).ok()?;
        let certificate = pem.parse_x509().ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        let is_host_name = |name: &GeneralName<'_>| *name == GeneralName::DNSName(host_name);
        if !names.value.general_names.iter().any(is_host_name) {
            return None;
        }
        let validity = certificate.validity();
        let timestamp = |time: ASN1Time| Timestamp::from_second(time.timestamp()).ok();
        Some(Validity {
            from: timestamp(validity.not_before)?,
            until: timestamp(validity.not_after)?,
        })
    }
}

/// Year, month and day in UTC, `days` after `now`.
fn date(now: Timestamp, days: i64) -> (i32, u8, u8) {
    let date = now
        .to_zoned(TimeZone::UTC)
        .date()
        .saturating_add(days.days());
    (
        date.year().into(),
        date.month().unsigned_abs(),
        date.day().unsigned_abs(),
    )
}
