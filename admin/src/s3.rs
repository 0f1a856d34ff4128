//! Imports from S3 and exports to it, with the caller's credentials. The objects pass through a
//! temporary folder, because the formats are read and written at many offsets. Their paths there
//! are their S3 keys, so they are checked exactly like the same files in a local folder.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use mneme_files::FileError;
use mneme_proto::repository::{S3_SCHEME, check_local};
use mneme_snapshot::Mirror;
use tempfile::TempDir;

use crate::AdminError;
use crate::error::io_error;
use crate::limits::COPY_LOCKED_WITHIN;

/// Returns `path` as a URL if it begins with `s3://`, or `None` for a local path.
///
/// # Errors
/// `path` is a URL of another scheme.
fn url_of(path: &Path) -> Result<Option<&str>, FileError> {
    let url = path.to_str().filter(|text| text.starts_with(S3_SCHEME));
    if url.is_some() || check_local(path).is_ok() || path.exists() {
        return Ok(url);
    }
    let why = "a file URL must be valid UTF-8 and have the form s3://BUCKET/KEY";
    // A URL of Redis with a mistyped scheme may hold a password.
    let text = path.to_string_lossy();
    let shown = match (text.split_once(':'), text.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://{rest}"),
        _ => text.into_owned(),
    };
    let source = io::Error::new(ErrorKind::InvalidInput, why);
    Err(io_error(shown)(source))
}

const FOLDER_PREFIX: &str = "mneme-files-";

/// Makes a private folder in `TMPDIR`, and locks it for as long as it is used.
fn temporary_folder() -> Result<(TempDir, File), FileError> {
    let parent = Some(std::env::temp_dir()).filter(|path| path != Path::new(""));
    let parent = parent.unwrap_or_else(|| "/tmp".into());
    let make = || {
        // Resolve symlinks: some errors name a file's real path, which is replaced by its URL.
        let real = parent.canonicalize()?;
        let mut builder = tempfile::Builder::new();
        builder
            .prefix(FOLDER_PREFIX)
            .permissions(Permissions::from_mode(0o700));
        let folder = builder.tempdir_in(&real)?;
        let lock = File::open(folder.path())?;
        if lock.try_lock().is_ok() {
            remove_abandoned(&real, lock.metadata()?.uid());
        }
        Ok((folder, lock))
    };
    make().map_err(io_error(format!("{} (TMPDIR)", parent.display())))
}

/// Removes the folders that killed commands of this user have left.
fn remove_abandoned(parent: &Path, user: u32) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let is_old = |about: Metadata| {
            let age = about.modified().ok().and_then(|time| time.elapsed().ok());
            about.is_dir() && about.uid() == user && age > Some(COPY_LOCKED_WITHIN)
        };
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(FOLDER_PREFIX)
            && entry.metadata().is_ok_and(is_old)
            && File::open(entry.path()).is_ok_and(|folder| folder.try_lock().is_ok())
        {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// The local copy of an object or a prefix. It is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct LocalCopy {
    _folder: (TempDir, File),
    /// A path in the folder, and the URL that it stands for.
    stands_for: (PathBuf, String),
    pub(crate) path: PathBuf,
}

/// The local copy of objects that are about to be written.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) copy: LocalCopy,
    mirror: Mirror,
}

impl LocalCopy {
    /// Creates a temporary folder for a file `name` that will hold the contents of `url`.
    pub(crate) fn named(name: &str, url: String) -> Result<Self, FileError> {
        let folder = temporary_folder()?;
        let path = folder.0.path().join(name);
        Ok(Self {
            stands_for: (path.clone(), url),
            path,
            _folder: folder,
        })
    }

    fn mirror(url: &str) -> Result<(Self, Mirror), FileError> {
        let bucket = url[S3_SCHEME.len()..].split('/').next().unwrap_or_default();
        let mut copy = Self::named("bucket", format!("{S3_SCHEME}{bucket}"))?;
        let (mirror, path) = Mirror::open(url, &copy.path).map_err(io_error(url))?;
        copy.path = path;
        Ok((copy, mirror))
    }

    /// Downloads `path` with the files that belong to it, if it is a URL.
    pub(crate) fn of(path: &Path) -> Result<Option<Self>, FileError> {
        let Some(url) = url_of(path)? else {
            return Ok(None);
        };
        let (copy, mirror) = Self::mirror(url)?;
        let fetched = copy.fetch(&mirror, url.ends_with('/'));
        fetched.map(|()| Some(copy)).map_err(io_error(path))
    }

    fn fetch(&self, mirror: &Mirror, is_folder: bool) -> io::Result<()> {
        let path = &self.path;
        let is_file = !is_folder && mirror.fetch_files(std::slice::from_ref(path))?;
        if is_file && path.metadata()?.len() > 0 {
            let parts = mneme_files::named_files(path);
            return mirror.fetch_files(&parts).map(drop);
        }
        if is_file {
            // An empty object may be only a marker for a folder of the same name.
            std::fs::remove_file(path)?;
        }
        let root = &self.stands_for.0;
        for marker in mneme_files::table_markers(path).filter(|marker| marker.starts_with(root)) {
            match mirror.fetch_folder(&marker, false) {
                // A prefix that may not be listed counts as empty, like a local folder.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                listed => drop(listed?),
            }
        }
        match (mirror.fetch_folder(path, true)?, is_file) {
            (true, _) => Ok(()),
            (false, true) => std::fs::write(path, ""),
            (false, false) => {
                let why = "there is no such object or prefix";
                Err(io::Error::new(ErrorKind::NotFound, why))
            }
        }
    }

    /// Replaces the folder's path in a text by the URL that it stands for.
    pub(crate) fn in_words(&self, text: &str) -> String {
        text.replace(&*self.stands_for.0.to_string_lossy(), &self.stands_for.1)
    }

    /// Makes an error name the URL instead of the copy.
    pub(crate) fn explain(&self, mut error: AdminError) -> AdminError {
        match &mut error {
            AdminError::File(
                FileError::Malformed { path, why, .. } | FileError::Unsuitable { path, why },
            ) => {
                *path = self.in_words(&path.to_string_lossy()).into();
                *why = self.in_words(why);
            }
            AdminError::File(FileError::Io { path, .. }) => {
                *path = self.in_words(&path.to_string_lossy()).into();
            }
            AdminError::Options(text)
            | AdminError::Mismatch(text)
            | AdminError::Keys { origin: text, .. } => *text = self.in_words(text),
            _ => {}
        }
        error
    }
}

impl Outgoing {
    /// If `path` is a URL, prepares a local copy for upload and checks that the server answers.
    pub(crate) fn to(path: &Path) -> Result<Option<Self>, FileError> {
        let Some(url) = url_of(path)? else {
            return Ok(None);
        };
        mneme_files::Format::of(path)?;
        let (copy, mirror) = LocalCopy::mirror(url)?;
        mirror.prepare(&copy.path).map_err(io_error(path))?;
        Ok(Some(Self { copy, mirror }))
    }

    /// Uploads files that were written into the folder, and replaces their paths by their URLs. The
    /// first file is uploaded last, so that whoever finds the rows also finds the file of their
    /// keys.
    pub(crate) fn upload(&self, files: &mut [PathBuf]) -> Result<(), FileError> {
        let url = |file: &Path| PathBuf::from(self.copy.in_words(&file.to_string_lossy()));
        self.mirror
            .store(files)
            .map_err(io_error(url(&self.copy.path)))?;
        files.iter_mut().for_each(|file| *file = url(file));
        Ok(())
    }
}
