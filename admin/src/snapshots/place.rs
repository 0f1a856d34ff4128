//! How callers name a *place* (a directory or repository of snapshots), and a snapshot in it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mneme_proto::schema::validate_name;
use mneme_snapshot::LATEST;

use super::SnapshotError;

/// Where snapshots are kept. As text, a directory has a `/`, and a repository is a bare name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Place {
    /// A directory on the caller's host.
    Directory(PathBuf),
    /// A repository of the cluster, by its name.
    Repository(String),
}

/// One snapshot in a place. As text it is `PLACE@NAME`, or `PLACE` for the newest one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotRef {
    /// The place.
    pub place: Place,
    /// The snapshot's name; `None` for the newest complete one.
    pub name: Option<String>,
}

impl Place {
    /// The snapshot of this name. The name `latest` stands for the newest complete one.
    #[must_use]
    pub fn at(&self, name: &str) -> SnapshotRef {
        SnapshotRef {
            place: self.clone(),
            name: (name != LATEST).then(|| name.to_owned()),
        }
    }

    /// Whether both name the same directory or repository.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        match (self, other) {
            (Self::Directory(own), Self::Directory(other)) => real(own) == real(other),
            _ => self == other,
        }
    }
}

impl From<Place> for SnapshotRef {
    fn from(place: Place) -> Self {
        Self { place, name: None }
    }
}

fn is_path(text: &str) -> bool {
    text.contains('/') || text == "." || text == ".."
}

impl FromStr for Place {
    type Err = SnapshotError;

    fn from_str(text: &str) -> Result<Self, SnapshotError> {
        let why = match text.parse::<SnapshotRef>()? {
            SnapshotRef { place, name: None } => return Ok(place),
            SnapshotRef { place, .. } => format!("'{text}' names a snapshot: its place is {place}"),
        };
        Err(SnapshotError::Options(why))
    }
}

impl FromStr for SnapshotRef {
    type Err = SnapshotError;

    fn from_str(text: &str) -> Result<Self, SnapshotError> {
        let is_name = |text: &str| validate_name("name", text).is_ok();
        let is_directory = is_path(text) && Path::new(text).is_dir();
        let named = text
            .rsplit_once('@')
            .filter(|(_, name)| is_name(name) && !is_directory);
        let (place, name) = named.unwrap_or((text, LATEST));
        let why = if place.contains("://") {
            "a place is not a URL: an admin names one with `mneme repository add NAME URL`".into()
        } else if is_path(place) {
            return Ok(Place::Directory(place.into()).at(name));
        } else if is_name(place) {
            return Ok(Place::Repository(place.into()).at(name));
        } else {
            format!("'{text}' is neither the name of a repository nor a path with a '/'")
        };
        Err(SnapshotError::Options(why))
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) if is_path(&path.to_string_lossy()) => path.display().fmt(f),
            Self::Directory(path) => write!(f, "./{}", path.display()),
            Self::Repository(name) => f.write_str(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_a_slash_and_a_repository_has_none() {
        let parse = |text: &str| text.parse::<SnapshotRef>().ok();
        let directory = Place::Directory("./a".into());
        let repository = Place::Repository("a".into());
        assert_eq!(parse("./a@step-1"), Some(directory.at("step-1")));
        assert_eq!(parse("./a@latest"), Some(directory.into()));
        assert_eq!(parse("a@b"), Some(repository.at("b")));
        assert_eq!(parse("a"), Some(repository.into()));
        assert_eq!(
            parse("/u@h/a"),
            Some(Place::Directory("/u@h/a".into()).into())
        );
        for bad in ["", "a b", "a@", "@b", "s3://bucket/a"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
        assert!("a@b".parse::<Place>().is_err());
    }
}
