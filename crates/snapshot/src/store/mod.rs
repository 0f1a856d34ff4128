//! The files of a *place*: a directory or an S3 prefix that holds snapshots.

mod buffers;
pub(crate) mod directory;
#[cfg(feature = "s3")]
mod s3;
mod sharing;

use std::fmt::Debug;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use mneme_proto::repository::S3_SCHEME;
use mneme_proto::schema::validate_name;
use mneme_proto::snapshot::StoredFile;

use crate::Error;
pub use buffers::Buffers;
use directory::Directory;
pub use s3::Mirror;
pub use sharing::make_directory;

/// The folder of the `.rows` and `.index` files.
pub(crate) const DATA: &str = "data";

/// The end of a manifest's file name.
pub(crate) const MANIFEST_END: &str = ".snapshot";

/// The end of the name of the file that announces an unfinished snapshot.
pub(crate) const ANNOUNCEMENT_END: &str = ".unfinished";

/// Stores whole files under names. A file is visible only when it is complete, and is never
/// replaced: creating it again fails with [`ErrorKind::AlreadyExists`].
pub(crate) trait Backend: Debug + Send + Sync {
    /// Begins a large file of at most `bytes_max`.
    fn create(&self, name: &str, bytes_max: u64) -> io::Result<Box<dyn Upload>>;

    /// Writes a small file. Unless it `is_durable`, a power failure may lose or empty it.
    fn put(&self, name: &str, bytes: &[u8], is_durable: bool) -> io::Result<()>;

    /// Reads a part of a file. The result is shorter where the file ends.
    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Vec<u8>>;

    /// The names and sizes of the files in a folder. The empty name stands for the place itself.
    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>>;

    /// Removes a file, if it exists.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the removal of manifests durable.
    fn sync_removals(&self) -> io::Result<()>;

    /// Lets a group of users read all files, and add and remove some.
    fn share(&self, _group: &str) -> io::Result<()> {
        let why = "only a directory can be shared with a group: for S3, use a bucket policy";
        Err(io::Error::new(ErrorKind::Unsupported, why))
    }

    /// The size up to which nearby chunks are worth reading at once.
    fn batch_bytes(&self) -> u64;
}

/// A file that is being written. Dropping it unfinished removes what was written.
pub(crate) trait Upload: Debug + Send {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes the file durable and visible.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// A place that holds snapshots.
#[derive(Debug)]
pub struct Store {
    pub(crate) place: String,
    pub(crate) backend: Box<dyn Backend>,
}

/// The name of a file within its place.
pub(crate) fn name_of(file: &StoredFile) -> Result<String, Error> {
    Ok(match file {
        StoredFile::Manifest(name) => {
            // The name comes from a caller, and must not lead out of the place.
            validate_name("snapshot", name).map_err(|why| Error::Refused(why.to_string()))?;
            format!("{name}{MANIFEST_END}")
        }
        StoredFile::Rows(file) => format!("{DATA}/{}.{}.rows", file.snapshot, file.lane),
        StoredFile::Index(file) => format!("{DATA}/{}.{}.index", file.snapshot, file.lane),
        StoredFile::Part(file) => format!("{DATA}/{}.{}.part", file.snapshot, file.lane),
        StoredFile::Catalogue(id) => format!("{DATA}/{id}.0.catalogue"),
    })
}

impl Store {
    /// The place in a directory on this host. Nothing is read yet.
    #[must_use]
    pub fn directory(path: &Path) -> Self {
        let place = path.display().to_string();
        let place = place.strip_suffix('/').unwrap_or(&place);
        Self::over(place, Directory::new(path))
    }

    /// The place of a repository: an absolute path, or an S3 URL. Errors call it by its `name`. The
    /// endpoint and the credentials of S3 come from the `AWS_` variables of the environment.
    /// Unless `is_server_known`, the first request is repeated only briefly.
    ///
    /// # Errors
    /// [`Error::Io`] if the environment has no credentials, or this build has no S3.
    pub fn repository(
        name: &str,
        url: &str,
        buffers: &Arc<Buffers>,
        is_server_known: bool,
    ) -> Result<Self, Error> {
        if !url.starts_with(S3_SCHEME) {
            return Ok(Self::over(name, Directory::new(Path::new(url))));
        }
        let file = url.to_owned();
        let opened = s3::open(url, buffers, is_server_known);
        Ok(Self {
            place: name.to_owned(),
            backend: opened.map_err(|cause| Error::Io { file, cause })?,
        })
    }

    pub(crate) fn over(place: &str, backend: impl Backend + 'static) -> Self {
        Self {
            place: place.to_owned(),
            backend: Box::new(backend),
        }
    }

    /// A file's name in errors.
    pub(crate) fn describe(&self, name: &str) -> String {
        match name {
            "" => self.place.clone(),
            _ => format!("{}/{name}", self.place),
        }
    }

    fn about<T>(&self, name: &str, result: io::Result<T>) -> Result<T, Error> {
        result.map_err(|cause| Error::Io {
            file: self.describe(name),
            cause,
        })
    }

    pub(crate) fn create(&self, name: &str, bytes_max: u64) -> Result<Box<dyn Upload>, Error> {
        self.about(name, self.backend.create(name, bytes_max))
    }

    /// Writes a small file, unless another has its name. Finding the same bytes there is a success:
    /// S3 may have stored them at an attempt whose answer was lost.
    pub(crate) fn put(&self, name: &str, bytes: &[u8], is_durable: bool) -> Result<(), Error> {
        let error = match self.backend.put(name, bytes, is_durable) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => error,
            ended => return self.about(name, ended),
        };
        match self.read_named(name, 0, bytes.len() as u64 + 1)? {
            Some(found) if found == bytes => Ok(()),
            Some(_) => self.about(name, Err(error)),
            None => self.about(name, Err(io::Error::other(error.to_string()))),
        }
    }

    pub(crate) fn read_named(
        &self,
        name: &str,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<Vec<u8>>, Error> {
        match self.backend.read(name, offset, bytes) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) if offset == 0 => self.about(name, Err(error)),
            Err(error) => self.about(&format!("{name}, chunk at offset {offset}"), Err(error)),
        }
    }

    pub(crate) fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Error> {
        self.about(folder, self.backend.list(folder))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<(), Error> {
        self.about(name, self.backend.remove(name))
    }

    pub(crate) fn share(&self, group: &str) -> Result<(), Error> {
        self.about("", self.backend.share(group))
    }

    pub(crate) fn sync_removals(&self) -> Result<(), Error> {
        self.about("", self.backend.sync_removals())
    }
}

#[cfg(not(feature = "s3"))]
#[allow(missing_docs, clippy::missing_errors_doc)]
mod s3 {
    use std::path::PathBuf;

    use super::{Arc, Backend, Buffers, Path, io};

    fn absent<T>() -> io::Result<T> {
        let why = "this mneme was built without S3: build it with --features s3";
        Err(io::Error::new(io::ErrorKind::Unsupported, why))
    }

    pub(super) fn open(_: &str, _: &Arc<Buffers>, _: bool) -> io::Result<Box<dyn Backend>> {
        absent()
    }

    /// A placeholder for builds without S3, which cannot open a mirror.
    #[derive(Debug)]
    pub enum Mirror {}

    impl Mirror {
        pub fn open(_: &str, _: &Path) -> io::Result<(Self, PathBuf)> {
            absent()
        }

        pub fn fetch_files(&self, _: &[PathBuf]) -> io::Result<bool> {
            match *self {}
        }

        pub fn fetch_folder(&self, _: &Path, _: bool) -> io::Result<bool> {
            match *self {}
        }

        pub fn prepare(&self, _: &Path) -> io::Result<()> {
            match *self {}
        }

        pub fn store(&self, _: &[PathBuf]) -> io::Result<()> {
            match *self {}
        }
    }
}
