//! Reads a certificate's principal, tenant, time of issue and expiry.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mneme_proto::grantee::Grantee;
use mneme_proto::tenant::TENANT_DEFAULT;
use rcgen::SerialNumber;
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::{CertError, Principal, Role, TENANT_SUFFIX};

/// Prefix of serial numbers that contain the time of issue.
const MARK: [u8; 4] = *b"mnem";
/// Length of the time in a serial number. The time is in milliseconds since 1970.
const TIME_BYTES: usize = 6;
/// Bytes of a serial number: one less than X.509 allows.
const SERIAL_BYTES: usize = 19;

/// The fields of a certificate that links use.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Certificate {
    /// The principal that the certificate names.
    pub principal: Principal,
    /// The tenant that the certificate names. Only a client's may name one.
    pub tenant: Option<String>,
    /// Time of issue in milliseconds since 1970, or the start of the validity if the serial number
    /// contains no time.
    pub issued_ms: u64,
    /// The end of its validity.
    pub not_after: SystemTime,
}

impl Certificate {
    /// The tenant that the principal belongs to: `default` unless the certificate names one.
    #[must_use]
    pub fn tenant_name(&self) -> &str {
        self.tenant.as_deref().unwrap_or(TENANT_DEFAULT)
    }

    /// Returns the tenant and name against which grants and revocations are matched.
    #[must_use]
    pub fn grantee(&self) -> Grantee<'_> {
        let tenant = self.tenant_name();
        let name = &self.principal.name;
        Grantee::InTenant { tenant, name }
    }

    /// The principal with the name `TENANT/NAME` if the certificate names a tenant. Ownership,
    /// accounting and logs use this name, because two tenants may have clients with the same name.
    #[must_use]
    pub fn qualified(&self) -> Principal {
        self.principal.within(self.tenant.as_deref())
    }

    /// The first moment at which the certificate is invalid. The second `not_after` is still valid.
    #[must_use]
    pub fn ends(&self) -> SystemTime {
        self.not_after + Duration::from_secs(1)
    }

    /// The first certificate of a chain, if it names a principal.
    pub(crate) fn of_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let cert = EndEntityCert::try_from(chain.first()?).ok()?;
        let (not_before, not_after) = validity(&cert)?;
        Some(Self {
            principal: principal_of(&cert)?,
            tenant: tenants_of(&cert).next().map(str::to_owned),
            issued_ms: issued_ms(cert.serial()).unwrap_or(not_before.as_millis() as u64),
            not_after: UNIX_EPOCH + not_after,
        })
    }
}

/// Returns the principal that a certificate names. `None` if it names none or several, or too many
/// tenants: a client may have one tenant, other roles none.
pub(crate) fn principal_of(cert: &EndEntityCert<'_>) -> Option<Principal> {
    let mut found = cert.valid_dns_names().filter_map(Principal::from_dns_name);
    let first = found.next()?;
    let tenants_max = usize::from(first.role == Role::Client);
    (found.next().is_none() && tenants_of(cert).count() <= tenants_max).then_some(first)
}

fn tenants_of<'a>(cert: &'a EndEntityCert<'_>) -> impl Iterator<Item = &'a str> {
    let names = cert.valid_dns_names();
    names.filter_map(|name| name.strip_suffix(TENANT_SUFFIX))
}

/// The start and end of a certificate's validity, as durations since 1970.
fn validity(cert: &EndEntityCert<'_>) -> Option<(Duration, Duration)> {
    // webpki exposes the dates only in its errors. It checks them first, so verifying at a time
    // outside the validity reveals them.
    let fault = |second| {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(second));
        let usage = KeyUsage::client_auth();
        let verified = cert.verify_for_usage(&[], &[], &[], at, usage, None, None);
        verified.err()
    };
    let not_before = match fault(0) {
        Some(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
        _ => 0,
    };
    match fault(u64::MAX) {
        Some(webpki::Error::CertExpired { not_after, .. }) => Some((
            Duration::from_secs(not_before),
            Duration::from_secs(not_after.as_secs()),
        )),
        _ => None,
    }
}

/// Builds the serial number of a certificate issued at `now`: `MARK`, the time and random bytes.
/// The start of the validity cannot serve as the time of issue, because it is backdated to allow
/// for clock skew.
pub(super) fn serial(now: SystemTime) -> Result<SerialNumber, CertError> {
    let ms = super::left(now, UNIX_EPOCH).as_millis() as u64;
    let time = &ms.to_be_bytes()[size_of::<u64>() - TIME_BYTES..];
    let mut random = [0; SERIAL_BYTES - MARK.len() - TIME_BYTES];
    SystemRandom::new()
        .fill(&mut random)
        .map_err(|_| CertError::Make("the system gives no random numbers".into()))?;
    Ok([&MARK, time, &random].concat().into())
}

fn issued_ms(serial: &[u8]) -> Option<u64> {
    let (time, _) = serial.strip_prefix(&MARK)?.split_at_checked(TIME_BYTES)?;
    Some(time.iter().fold(0, |ms, byte| ms << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serial_number_tells_the_time_of_issue() {
        let now = UNIX_EPOCH + Duration::from_millis(1_766_602_344_123);
        let [first, second] = [(); 2].map(|()| serial(now).expect("random numbers").to_bytes());
        assert_eq!(issued_ms(&first), Some(1_766_602_344_123));
        assert_ne!(first, second);
        for other in [&b""[..], b"mne", b"mnem12345", &[0x7f; 19]] {
            assert_eq!(issued_ms(other), None, "{other:?}");
        }
    }
}
