//! Imports from S3 and exports to it, with the caller's credentials. The objects pass through a
//! temporary folder, because the formats are read and written at many offsets.

use std::path::{Path, PathBuf};

use mneme_files::FileError;
use mneme_proto::repository::S3_SCHEME;
use tempfile::TempDir;

use crate::ImportError;

/// The URL that a path stands for, if it is one.
fn url_of(path: &Path) -> Option<&str> {
    path.to_str().filter(|text| text.starts_with(S3_SCHEME))
}

fn failed(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> FileError {
    move |source| FileError::Io {
        path: path.into(),
        source,
    }
}

fn temporary_folder() -> Result<TempDir, FileError> {
    let folder = tempfile::Builder::new().prefix("mneme-copy-").tempdir();
    folder.map_err(failed(std::env::temp_dir()))
}

/// The local copy of an object or a prefix. It is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct LocalCopy {
    folder: TempDir,
    /// A path in the folder, and the URL that it stands for.
    stands_for: (PathBuf, String),
    pub(crate) path: PathBuf,
}

impl LocalCopy {
    /// Makes room for the copy of `path`, if that is a URL.
    pub(crate) fn to_write(path: &Path) -> Result<Option<Self>, FileError> {
        let Some((parent, name)) =
            url_of(path).and_then(|url| url.trim_end_matches('/').rsplit_once('/'))
        else {
            return Ok(None);
        };
        let folder = temporary_folder()?;
        Ok(Some(Self {
            path: folder.path().join(name),
            stands_for: (folder.path().to_owned(), parent.to_owned()),
            folder,
        }))
    }

    /// Makes room for a file of this name that holds what is at `url`.
    pub(crate) fn named(name: &str, url: String) -> Result<Self, FileError> {
        let folder = temporary_folder()?;
        let path = folder.path().join(name);
        Ok(Self {
            stands_for: (path.clone(), url),
            path,
            folder,
        })
    }

    /// Downloads `path`, if that is a URL.
    pub(crate) fn of(path: &Path) -> Result<Option<Self>, FileError> {
        let (Some(url), Some(mut copy)) = (url_of(path), Self::to_write(path)?) else {
            return Ok(None);
        };
        copy.path = mneme_snapshot::download(url, copy.folder.path()).map_err(failed(path))?;
        Ok(Some(copy))
    }

    /// Uploads files that were written into the folder, and replaces their paths by their URLs. The
    /// first goes last, so that whoever finds the rows also finds the file of their keys.
    pub(crate) fn upload(&self, files: &mut [PathBuf]) -> Result<(), FileError> {
        for file in files.iter_mut().rev() {
            let url = self.in_words(&file.to_string_lossy());
            mneme_snapshot::upload(file, &url).map_err(failed(&url))?;
            *file = url.into();
        }
        Ok(())
    }

    /// Replaces the folder's path in a text by the URL that it stands for.
    pub(crate) fn in_words(&self, text: &str) -> String {
        text.replace(&*self.stands_for.0.to_string_lossy(), &self.stands_for.1)
    }

    /// Makes an error name the URL instead of the copy.
    pub(crate) fn explain(&self, mut error: ImportError) -> ImportError {
        match &mut error {
            ImportError::File(
                FileError::Io { path, .. }
                | FileError::Malformed { path, .. }
                | FileError::Unsuitable { path, .. },
            ) => *path = self.in_words(&path.to_string_lossy()).into(),
            ImportError::Options(text)
            | ImportError::Mismatch(text)
            | ImportError::Keys { origin: text, .. } => *text = self.in_words(text),
            _ => {}
        }
        error
    }
}
