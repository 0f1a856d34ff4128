//! Translates frames between a released version of the wire and the current one. Links call it, so
//! the code behind a link sees current messages only.

use std::mem::offset_of;
use std::ops::Range;

use bytes::Bytes;

use crate::codec::{self, CodecError, Message};
use crate::frame::{FrameKind, PulledHeader, PushHeader, PushedHeader};
use crate::frozen::Frozen;
use crate::records::TableRecord;
use crate::refusal::Refusal;
use crate::version::WIRE_VERSION;

/// The kind of server on a link, which determines the type of the messages in control frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// A member of the catalogue.
    Catalogue,
    /// A storage node.
    Node,
}

/// Converts an archive to another version. Returns `None` if that version has no such message.
pub(crate) type Recode = fn(&[u8]) -> Result<Option<Bytes>, CodecError>;

/// The conversions of one type of message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Conversion {
    pub(crate) to_current: Recode,
    pub(crate) to_released: Recode,
}

impl Conversion {
    /// Returns the conversions that the frozen type `F` defines.
    pub(crate) const fn of<F: Frozen<Today: Message> + Message>() -> Self {
        Self {
            to_current: to_current::<F>,
            to_released: to_released::<F>,
        }
    }
}

fn to_current<F: Frozen<Today: Message> + Message>(
    archive: &[u8],
) -> Result<Option<Bytes>, CodecError> {
    let current = codec::decode::<F>(archive)?.today();
    Ok(current.as_ref().map(codec::encode_bytes))
}

fn to_released<F: Frozen<Today: Message> + Message>(
    archive: &[u8],
) -> Result<Option<Bytes>, CodecError> {
    let frozen = F::freeze(codec::decode(archive)?);
    Ok(frozen.as_ref().map(codec::encode_bytes))
}

/// One released version of the wire, with its conversions from and to the current one.
#[derive(Debug)]
pub struct Translation {
    /// The version's number.
    pub version: u16,
    /// The ALPN name that selects it in a TLS handshake.
    pub alpn: &'static [u8],
    pub(crate) catalogue_request: Conversion,
    pub(crate) catalogue_response: Conversion,
    pub(crate) node_request: Conversion,
    pub(crate) node_response: Conversion,
    pub(crate) refusal: Conversion,
    /// The list of refusals at the end of a `Pulled` or `Pushed` frame.
    pub(crate) refusals: Conversion,
    pub(crate) table_record: fn(&[u8]) -> Result<TableRecord, CodecError>,
}

impl Translation {
    fn of_request(&self, server: Server, kind: FrameKind) -> Option<Conversion> {
        match (kind, server) {
            (FrameKind::Control, Server::Catalogue) => Some(self.catalogue_request),
            (FrameKind::Control, Server::Node) => Some(self.node_request),
            _ => None,
        }
    }

    fn of_answer(&self, server: Server, kind: FrameKind) -> Option<Conversion> {
        match (kind, server) {
            (FrameKind::Control, Server::Catalogue) => Some(self.catalogue_response),
            (FrameKind::Control, Server::Node) => Some(self.node_response),
            (FrameKind::Refused, _) => Some(self.refusal),
            _ => None,
        }
    }

    /// Converts a request of this version to the current one.
    ///
    /// # Errors
    /// [`Refusal::Malformed`]; [`Refusal::Version`] for a request that no client of this version
    /// sends.
    pub fn request_today(
        &self,
        server: Server,
        kind: FrameKind,
        body: Bytes,
    ) -> Result<Bytes, Refusal> {
        let too_old = Refusal::Version {
            theirs: self.version,
            ours: WIRE_VERSION,
        };
        if is_unreleased(kind, &body) {
            return Err(too_old);
        }
        let Some(conversion) = self.of_request(server, kind) else {
            return Ok(body);
        };
        let current = (conversion.to_current)(&body).map_err(malformed)?;
        current.ok_or(too_old)
    }

    /// Converts a current request for a server of this version.
    ///
    /// # Errors
    /// [`Refusal::Version`] if this version cannot express the request.
    pub fn request(
        &self,
        server: Server,
        kind: FrameKind,
        body: Vec<Bytes>,
    ) -> Result<Vec<Bytes>, Refusal> {
        let too_old = Refusal::Version {
            theirs: WIRE_VERSION,
            ours: self.version,
        };
        if is_unreleased(kind, body.first().map_or(&[], |part| part)) {
            return Err(too_old);
        }
        let Some(conversion) = self.of_request(server, kind) else {
            return Ok(body);
        };
        let frozen = (conversion.to_released)(&body.concat()).map_err(malformed)?;
        frozen.map(|frozen| vec![frozen]).ok_or(too_old)
    }

    /// Converts a current answer for a client of this version. An answer that this version cannot
    /// express becomes a refusal that tells the user to upgrade.
    #[must_use]
    pub fn answer(
        &self,
        server: Server,
        kind: FrameKind,
        body: Vec<Bytes>,
    ) -> (FrameKind, Vec<Bytes>) {
        let start = body.first().map_or(&[][..], |part| part);
        let frozen = match (self.of_answer(server, kind), refusals_in(kind, start)) {
            (Some(conversion), _) => (conversion.to_released)(&body.concat()),
            (None, Some(at)) => with_refusals(at, body.concat(), self.refusals.to_released),
            (None, None) => return (kind, body),
        };
        let why = match frozen {
            Ok(Some(frozen)) => return (kind, vec![frozen]),
            Ok(None) => "this client is too old to read the answer: upgrade the client".into(),
            Err(error) => error.to_string(),
        };
        // Every version has this refusal, so the recursion ends.
        let refusal = codec::encode_bytes(&Refusal::Internal { why });
        self.answer(server, FrameKind::Refused, vec![refusal])
    }

    /// Converts the answer of a server of this version to the current one.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are not an answer to a client.
    pub fn answer_today(
        &self,
        server: Server,
        kind: FrameKind,
        body: Bytes,
    ) -> Result<Bytes, CodecError> {
        let current = match (self.of_answer(server, kind), refusals_in(kind, &body)) {
            (Some(conversion), _) => (conversion.to_current)(&body),
            (None, Some(at)) => with_refusals(at, body.into(), self.refusals.to_current),
            (None, None) => return Ok(body),
        };
        current?.ok_or_else(|| CodecError {
            what: "answer",
            why: "it is meant for a node, not for a client".into(),
        })
    }

    /// Decodes the record that a node of this version kept of a table.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes are no such record.
    pub fn table_record(&self, archive: &[u8]) -> Result<TableRecord, CodecError> {
        (self.table_record)(archive)
    }
}

/// Decodes a table's record of the frozen type `F`.
pub(crate) fn table_record<F: Frozen<Today = TableRecord> + Message>(
    archive: &[u8],
) -> Result<TableRecord, CodecError> {
    let record = codec::decode::<F>(archive)?;
    Ok(record
        .today()
        .expect("a record holds no message that only nodes send"))
}

/// Whether the data frame that begins with `start` is one that versions 1 and 2 do not have: a
/// batch, a fill, or a push with its own learning rate.
fn is_unreleased(kind: FrameKind, start: &[u8]) -> bool {
    let flags = start.get(offset_of!(PushHeader, flags));
    matches!(kind, FrameKind::Batch | FrameKind::Fill)
        || kind == FrameKind::Push && flags.is_some_and(|flags| *flags != 0)
}

fn malformed(error: CodecError) -> Refusal {
    Refusal::malformed(error.to_string())
}

/// Returns the position of the header field that holds the length of a frame's refusals, or `None`
/// if the frame that begins with `start` has no refusals.
fn refusals_in(kind: FrameKind, start: &[u8]) -> Option<Range<usize>> {
    let at = match kind {
        FrameKind::Pulled => offset_of!(PulledHeader, refusals_bytes),
        FrameKind::Pushed => offset_of!(PushedHeader, refusals_bytes),
        _ => return None,
    };
    let field = at..at + size_of::<u32>();
    (start.get(field.clone())? != [0; 4]).then_some(field)
}

/// Recodes the refusals at the end of an answer. `at` is the position of their length.
fn with_refusals(
    at: Range<usize>,
    mut body: Vec<u8>,
    recode: Recode,
) -> Result<Option<Bytes>, CodecError> {
    let field = body[at.clone()].try_into();
    let bytes = u32::from_le_bytes(field.expect("the range has four bytes"));
    let Some(start) = body.len().checked_sub(bytes as usize) else {
        let what = "refusals";
        let why = format!("{bytes} B are claimed in a body of {} B", body.len());
        return Err(CodecError { what, why });
    };
    let Some(refusals) = recode(&body[start..])? else {
        return Ok(None);
    };
    body.truncate(start);
    body.extend_from_slice(&refusals);
    body[at].copy_from_slice(&(refusals.len() as u32).to_le_bytes());
    Ok(Some(body.into()))
}
