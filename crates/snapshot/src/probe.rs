//! Tests which operations a directory or S3 prefix permits, before it becomes a repository.

use std::io::ErrorKind;

use mneme_proto::snapshot::{Probe, Probed, SnapshotId};

use crate::Error;
use crate::store::{DATA, MANIFEST_END, Store};

fn file_of(id: SnapshotId) -> String {
    format!("{id}.probe")
}

impl Store {
    pub(crate) fn probe(&self, step: Probe) -> Result<Probed, Error> {
        let read_only = |error: Error| Probed::ReadOnly(error.to_string());
        Ok(match step {
            Probe::Read => {
                let files = self.list(DATA).and_then(|_| self.list(""))?;
                if let Some((name, _)) = files.iter().find(|file| file.0.ends_with(MANIFEST_END)) {
                    self.read_named(name, 0, 1)?;
                }
                Probed::Works
            }
            Probe::Mark(mark) => {
                let written = self.put(&file_of(mark), b"mark", false);
                written.map_or_else(read_only, |()| Probed::Works)
            }
            Probe::Write(mark) => {
                let mut file = file_of(SnapshotId(mneme_host::random()));
                if !self.list(DATA)?.is_empty() {
                    // In a copied directory, the data folder may have other permissions.
                    file = format!("{DATA}/{file}");
                }
                let written = self.write_twice(&file);
                let removed = self.remove(&file);
                let seen = self.read_named(&file_of(mark), 0, 1);
                match (written, seen, removed) {
                    (Err(error), ..) => read_only(error),
                    (_, Err(error), _) => return Err(error),
                    (_, Ok(None), _) => Probed::Unshared,
                    (.., Err(error)) => Probed::CannotDelete(error.to_string()),
                    _ => Probed::Works,
                }
            }
            Probe::Unmark(mark) => self.remove(&file_of(mark)).map(|()| Probed::Works)?,
        })
    }

    /// Checks that a file can be written and read, and that it is not replaced. Otherwise two
    /// snapshots of one name could overwrite each other.
    fn write_twice(&self, file: &str) -> Result<(), Error> {
        self.put(file, b"first", true)?;
        match self.put(file, b"other", true) {
            Err(Error::Io { cause, .. }) if cause.kind() == ErrorKind::AlreadyExists => {}
            replaced => replaced?,
        }
        let why = match self.read_named(file, 0, 8)?.as_deref() {
            Some(b"first") => return Ok(()),
            Some(b"other") => "the server ignores the condition of a write (If-None-Match)",
            _ => "a file that was just written cannot be read",
        };
        Err(Error::Refused(why.into()))
    }
}
