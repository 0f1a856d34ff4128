//! The certificate authority of a cluster, and the principals that its certificates name.
//!
//! A certificate identifies a peer by one DNS name, `<name>.<role>.mneme`, and not by its address,
//! because addresses change. Nodes and catalogue members may both accept and dial connections. The
//! certificate of a client or an admin is valid only for dialing, so it cannot pose as a server.
//! That of a client may have a second name, `<tenant>.tenant.mneme`.

mod read;

use std::fmt;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mneme_host::{clock, disk};
use mneme_proto::grantee::Grantee;
use mneme_proto::schema::validate_name;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use rustls::pki_types::{DnsName, UnixTime};

use crate::date::utc;
use crate::limits::{AUTHORITY_VALIDITY, CERT_BACKDATE, CERT_FILE_BYTES_MAX, CERT_VALIDITY};
use crate::private::for_writing;

pub use read::Certificate;
pub(crate) use read::principal_of;

/// The algorithm of new keys. The simulation avoids ECDSA, whose signatures vary in length and
/// would make the sizes of handshake packets differ between runs.
const KEY_ALGORITHM: &rcgen::SignatureAlgorithm = if cfg!(mneme_simulation) {
    &rcgen::PKCS_ED25519
} else {
    &rcgen::PKCS_ECDSA_P256_SHA256
};

/// The authority's certificates (several while it is being replaced).
pub const CA_FILE: &str = "ca.pem";
/// The authority's private key, in the authority's directory only.
pub const CA_KEY_FILE: &str = "ca.key";
/// A principal's certificate.
pub const CERT_FILE: &str = "cert.pem";
/// A principal's private key.
pub const KEY_FILE: &str = "key.pem";

/// The domain under which principals are named.
const DOMAIN: &str = "mneme";

/// The suffix of the DNS name that names a client's tenant. `tenant` is not a role, so this name
/// identifies no principal, and releases without tenants ignore it.
const TENANT_SUFFIX: &str = ".tenant.mneme";

/// The role of a principal, which decides what it may do on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A member of the catalogue.
    Catalogue,
    /// A storage node.
    Node,
    /// A client. It only sends requests, and may do what its grants allow.
    Client,
    /// A client with all permissions: the cluster's owner.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 4] = [Self::Catalogue, Self::Node, Self::Client, Self::Admin];

    /// The role's name in certificates and messages.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Catalogue => "catalogue",
            Self::Node => "node",
            Self::Client => "client",
            Self::Admin => "admin",
        }
    }

    /// Whether a certificate of this role may accept connections.
    #[must_use]
    pub const fn may_serve(self) -> bool {
        matches!(self, Self::Catalogue | Self::Node)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// A peer's identity, taken from its certificate. Displays as `role 'name'`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Principal {
    /// The principal's role.
    pub role: Role,
    /// The principal's name within its role.
    pub name: String,
}

impl Principal {
    /// The DNS name that a certificate carries for it: `<name>.<role>.mneme`.
    #[must_use]
    pub fn dns_name(&self) -> String {
        format!("{}.{}.{DOMAIN}", self.name, self.role)
    }

    /// Returns a copy of this principal, renamed to `TENANT/NAME` if `tenant` is given.
    #[must_use]
    pub fn within(&self, tenant: Option<&str>) -> Self {
        let name = &self.name;
        let in_tenant = |tenant| Grantee::InTenant { tenant, name };
        let grantee = tenant.map_or(Grantee::Name(name), in_tenant);
        Self {
            role: self.role,
            name: grantee.to_string(),
        }
    }

    /// The principal of a certificate's DNS name; `None` if it names none.
    #[must_use]
    pub fn from_dns_name(name: &str) -> Option<Self> {
        let rest = name.strip_suffix(DOMAIN)?.strip_suffix('.')?;
        let (name, role) = rest.rsplit_once('.')?;
        let role = Role::ALL.into_iter().find(|r| r.word() == role)?;
        (!name.is_empty()).then(|| Self {
            role,
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}'", self.role, self.name)
    }
}

/// Why certificates could not be created or loaded.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// Reading or writing a file failed.
    #[error("{}: {source}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The directory already holds an authority.
    #[error("{} already holds an authority: a new one would reject its certificates", .0.display())]
    AuthorityExists(PathBuf),
    /// The name is not valid in a certificate.
    #[error("'{0}' is not a valid principal name: use letters, digits, '-', '_' and '.'")]
    Name(String),
    /// A file's content is not what was expected.
    #[error("{}: {why}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The key does not match the certificate: the pair is half written, or was mixed up.
    #[error("{}: the key does not belong to the certificate beside it", .0.display())]
    Mismatch(PathBuf),
    /// The certificate was not issued by the authority in the same directory.
    #[error("{}: not issued by the authority in {CA_FILE} beside it", .0.display())]
    OtherAuthority(PathBuf),
    /// The certificate has expired.
    #[error("{}: the certificate expired on {}: issue a new one", path.display(), utc(*not_after))]
    Expired {
        /// The certificate.
        path: PathBuf,
        /// The end of its validity.
        not_after: SystemTime,
    },
    /// A client's certificate where a server's is needed.
    #[error("the certificate of {0} may not serve: issue one for a node or a catalogue member")]
    MayNotServe(Principal),
    /// The cryptography library returned an error.
    #[error("making a certificate failed: {0}")]
    Make(String),
}

impl CertError {
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File {
            path: path.to_owned(),
            source,
        }
    }

    pub(crate) fn content(path: &Path, why: impl fmt::Display) -> Self {
        Self::Content {
            path: path.to_owned(),
            why: why.to_string(),
        }
    }
}

impl From<rcgen::Error> for CertError {
    fn from(error: rcgen::Error) -> Self {
        Self::Make(error.to_string())
    }
}

/// Whether `dir` holds an authority that can issue certificates.
#[must_use]
pub fn is_authority(dir: &Path) -> bool {
    dir.join(CA_KEY_FILE).is_file()
}

/// Makes a certificate authority in `dir`: `ca.pem` and `ca.key` (mode 0600).
///
/// # Errors
/// [`CertError::AuthorityExists`] if `dir` already holds an authority; nothing is overwritten.
/// [`CertError::File`] if a file cannot be written.
pub fn init_authority(dir: &Path) -> Result<(), CertError> {
    fs::create_dir_all(dir).map_err(CertError::file(dir))?;
    let ca_path = dir.join(CA_FILE);
    let key_path = dir.join(CA_KEY_FILE);
    if ca_path.exists() || key_path.exists() {
        return Err(CertError::AuthorityExists(dir.to_owned()));
    }
    let key = KeyPair::generate_for(KEY_ALGORITHM)?;
    let mut params = authority_params(&key);
    let now = clock::wall();
    params.not_before = (now - CERT_BACKDATE).into();
    params.not_after = (now + AUTHORITY_VALIDITY).into();
    let cert = params.self_signed(&key)?;
    write_file(&key_path, &key.serialize_pem(), 0o600)?;
    write_file(&ca_path, &cert.pem(), 0o644)
}

/// Issues a certificate for the principal with `role` and `name`. Writes `ca.pem`, `cert.pem` and
/// `key.pem` (mode 0600) to `out`. The certificate is valid from an hour ago for 398 days.
///
/// Existing files are replaced one by one, each atomically. A process that watches `out` never sees
/// a partial file, and keeps its old identity while key and certificate do not match.
///
/// # Errors
/// [`CertError`] if `name` is invalid or the authority cannot be read, in which case `out` is
/// unchanged, or if a file cannot be written.
pub fn issue(authority: &Path, role: Role, name: &str, out: &Path) -> Result<(), CertError> {
    let now = clock::wall();
    let until = now + CERT_VALIDITY;
    issue_between(authority, role, name, out, now - CERT_BACKDATE, until)
}

/// [`issue`] with a validity of the caller's choice.
///
/// # Errors
/// As [`issue`].
pub fn issue_between(
    authority: &Path,
    role: Role,
    name: &str,
    out: &Path,
    not_before: SystemTime,
    not_after: SystemTime,
) -> Result<(), CertError> {
    let name = name.to_owned();
    let principal = Principal { role, name };
    issue_in_tenant(authority, &principal, None, out, not_before, not_after)
}

/// [`issue_between`] for a principal that may belong to a tenant.
///
/// # Errors
/// As [`issue`]; [`CertError::Make`] if the tenant's name does not fit a certificate, or if the
/// principal has a tenant and is not a client.
pub fn issue_in_tenant(
    authority: &Path,
    principal: &Principal,
    tenant: Option<&str>,
    out: &Path,
    not_before: SystemTime,
    not_after: SystemTime,
) -> Result<(), CertError> {
    let role = principal.role;
    let dns_name = principal.dns_name();
    if Principal::from_dns_name(&dns_name).as_ref() != Some(principal)
        || DnsName::try_from(dns_name.as_str()).is_err()
    {
        return Err(CertError::Name(principal.name.clone()));
    }
    let mut names = vec![dns_name];
    names.extend(tenant.map(|t| tenant_dns_name(role, t)).transpose()?);
    let key_path = authority.join(CA_KEY_FILE);
    let ca_pem = read_text(&authority.join(CA_FILE))?;
    let ca_key =
        KeyPair::from_pem(&read_text(&key_path)?).map_err(|e| CertError::content(&key_path, e))?;
    let issuer = Issuer::new(authority_params(&ca_key), ca_key);

    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = common_name(&principal.to_string());
    params.not_before = not_before.into();
    params.not_after = not_after.into();
    params.serial_number = Some(read::serial(clock::wall())?);
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if role.may_serve() {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    let key = KeyPair::generate_for(KEY_ALGORITHM)?;
    let cert = params.signed_by(&key, &issuer)?;

    fs::create_dir_all(out).map_err(CertError::file(out))?;
    write_file(&out.join(CA_FILE), &ca_pem, 0o644)?;
    write_file(&out.join(KEY_FILE), &key.serialize_pem(), 0o600)?;
    write_file(&out.join(CERT_FILE), &cert.pem(), 0o644)
}

fn tenant_dns_name(role: Role, tenant: &str) -> Result<String, CertError> {
    let name = format!("{tenant}{TENANT_SUFFIX}");
    let why = match validate_name("tenant", tenant) {
        _ if role != Role::Client => format!("only a client has a tenant, not the role {role}"),
        Err(error) => error.to_string(),
        Ok(()) if DnsName::try_from(name.as_str()).is_ok() => return Ok(name),
        Ok(()) => format!(
            "tenant '{tenant}': each part between dots has 1 to 63 characters, and no '-' at its \
             ends"
        ),
    };
    Err(CertError::Make(why))
}

/// The parameters of the authority's certificate, without the dates. The subject name contains the
/// first bytes of the public key, so two authorities never share a name and the name can be derived
/// from the key alone.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let first_bytes = key.public_key_raw().iter().skip(1).take(8);
    let id: String = first_bytes.map(|b| format!("{b:02x}")).collect();
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(&format!("mneme authority {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    // Restrict the authority to mneme principals, so that it cannot vouch for other hosts.
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName(DOMAIN.into())],
        excluded_subtrees: Vec::new(),
    });
    params
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

/// Reads a small text file; one that is too large is refused unread (I-12).
pub(crate) fn read_text(path: &Path) -> Result<String, CertError> {
    let bytes = fs::metadata(path).map_err(CertError::file(path))?.len();
    if bytes > CERT_FILE_BYTES_MAX {
        let why = format!("the file has {bytes} B, which is too large for a PEM file");
        return Err(CertError::content(path, why));
    }
    fs::read_to_string(path).map_err(CertError::file(path))
}

/// Writes a file atomically: temporary file, fsync, rename, fsync of the directory.
fn write_file(path: &Path, text: &str, mode: u32) -> Result<(), CertError> {
    let temporary = path.with_extension(format!("tmp-{}", std::process::id()));
    let write = || -> io::Result<()> {
        // Remove a temporary file left by a crash, which would keep its old permissions.
        match fs::remove_file(&temporary) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        let mut file = for_writing(mode).create_new(true).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        disk::sync_all(&file)?;
        fs::rename(&temporary, path)?;
        disk::sync_folder(path.parent().unwrap_or(Path::new(".")))
    };
    // A failure to remove the temporary file is ignored in favour of the first error.
    let written = write().inspect_err(|_| drop(fs::remove_file(&temporary)));
    written.map_err(CertError::file(path))
}

/// The error text for a certificate whose validity begins after `now`.
pub(crate) fn not_yet_valid(not_before: UnixTime, now: UnixTime) -> String {
    let date = |time: UnixTime| utc(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    format!(
        "certificate is not valid before {}, and this host's clock says {}: set the clock right, \
         here or where the certificate was issued",
        date(not_before),
        date(now)
    )
}

/// How long after `now` a certificate remains valid; zero once it has expired.
#[must_use]
pub fn left(not_after: SystemTime, now: SystemTime) -> Duration {
    not_after.duration_since(now).unwrap_or(Duration::ZERO)
}
