//! Blocking calls for `mneme_admin` and for bindings, about access and the audit log.

use mneme_proto::revocation::Revocation;

use super::{Client, Table};
use crate::error::ClientError;

impl Client {
    /// The certificates that are revoked. It needs the role `admin`.
    #[doc(hidden)]
    pub fn revocations(&self) -> Result<Vec<Revocation>, ClientError> {
        self.drive(self.inner.revocations())
    }

    /// The tenant that the client's certificate belongs to, whatever its configuration says.
    #[doc(hidden)]
    #[must_use]
    pub fn own_tenant(&self) -> String {
        let identity = self.inner.cluster().endpoint.identity();
        identity.certificate().tenant_name().into()
    }

    /// See [`crate::Client::take_warnings`].
    #[doc(hidden)]
    #[must_use]
    pub fn take_warnings(&self) -> Vec<String> {
        self.inner.take_warnings()
    }
}

impl Table {
    /// Tells the audit log that an export begins.
    #[doc(hidden)]
    pub fn note_export(&self) -> Result<(), ClientError> {
        self.drive(async {
            self.inner.note_export().await;
            Ok(())
        })
    }
}
