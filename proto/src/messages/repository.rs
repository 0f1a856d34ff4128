//! Repositories: the shared directories and S3 prefixes in which nodes keep snapshots. The
//! catalogue stores their names, URLs and grants, but no credentials.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::path::Path;

use mneme_macros::serializable;

use crate::grant::{Grant, Level};
use crate::grantee::Grantee;
use crate::schema::SchemaError;

/// The start of the URL of an S3 bucket.
pub const S3_SCHEME: &str = "s3://";

/// The longest URL of a repository. It is the longest key of S3.
const URL_BYTES_MAX: usize = 1024;

/// A place for snapshots that the nodes read and write.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    /// The name by which callers choose it.
    pub name: String,
    /// The absolute path of a directory that all nodes share, or `s3://BUCKET/PREFIX`.
    pub url: String,
    /// The clients' access levels, ordered by principal. A client is shown only those that apply
    /// to it.
    pub grants: Vec<Grant>,
}

impl Repository {
    /// The highest level that is granted to a client. For a client given as `TENANT/NAME`, grants
    /// to `NAME` and to `tenant:TENANT` count too.
    #[must_use]
    pub fn level(&self, client: &str) -> Option<Level> {
        let applies = |grant: &&Grant| Grantee::of(&grant.principal).includes(Grantee::of(client));
        self.grants.iter().filter(applies).map(|g| g.level).max()
    }
}

/// A change of the catalogue's list of repositories.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepositoryChange {
    /// Add a repository. It has no effect if the name has this URL already.
    Add { name: String, url: String },
    /// Forget a repository and its grants. Its snapshots stay where they are.
    Remove { name: String },
    /// Set the level of `NAME`, `TENANT/NAME` or `tenant:NAME`; no `level` removes the grant.
    Grant {
        name: String,
        principal: String,
        level: Option<Level>,
    },
}

/// Checks a repository's URL, and returns it without `file://` and without a trailing slash.
///
/// # Errors
/// [`SchemaError`] if it is neither an absolute path nor an S3 URL, or if it holds credentials.
pub fn normal_url(url: &str) -> Result<String, SchemaError> {
    let bare = url.strip_prefix("file://").unwrap_or(url);
    let bare = bare.trim_end_matches('/');
    let bucket = bare.strip_prefix(S3_SCHEME);
    let why = match bucket.and_then(|rest| rest.split('/').next()) {
        _ if bare.len() > URL_BYTES_MAX => format!("it is longer than {URL_BYTES_MAX} B"),
        Some(bucket) if bucket.contains(['@', ':', '?']) => {
            "it may name only a bucket and a prefix: the endpoint and the credentials belong in \
             the nodes' environment"
                .into()
        }
        Some(bucket) if !bucket.is_empty() => return Ok(bare.to_owned()),
        None if bare.starts_with('/') => return Ok(bare.to_owned()),
        _ => format!("'{url}' is neither an absolute path nor s3://BUCKET/PREFIX"),
    };
    Err(SchemaError::new("url", why))
}

/// Checks that a path is not a URL, which would otherwise be taken for a folder such as `s3:`. One
/// slash after the scheme counts too, because Python's `pathlib` drops the other.
///
/// # Errors
/// A line for the user.
pub fn check_local(path: &Path) -> Result<(), String> {
    let text = path.to_string_lossy();
    let is_scheme = |word: &str| {
        let fits = |c: char| c.is_ascii_alphanumeric() || c == '+';
        word.starts_with(char::is_alphabetic) && word.chars().all(fits)
    };
    match text.split_once(":/") {
        Some((scheme, _)) if is_scheme(scheme) => Err(format!(
            "it is a URL ({scheme}://), but a path on this host is needed; for a folder of that \
             name, begin the path with ./"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_refused_as_a_local_path() {
        let is_local = |text: &&str| check_local(Path::new(text)).is_ok();
        let urls = [
            "s3://b/a",
            "s3:/b/a",
            "S3://localhost",
            "gs://localhost",
            "file:///a",
        ];
        assert!(!urls.iter().any(is_local));
        assert!(
            ["./s3://b", "/a", "a", "a:b", "12:/a", "a/b:/c"]
                .iter()
                .all(is_local)
        );
    }

    #[test]
    fn urls_are_absolute_and_hold_no_secrets() {
        assert_eq!(normal_url("file:///mnt/a/").unwrap(), "/mnt/a");
        assert_eq!(normal_url("s3://bucket/a/").unwrap(), "s3://bucket/a");
        for bad in [
            "",
            "/",
            "mnt",
            "./a",
            "s3://",
            "s3:///a",
            "http://localhost/a",
        ] {
            assert!(normal_url(bad).is_err(), "{bad}");
        }
        let refused = normal_url("s3://key:secret@bucket").unwrap_err();
        assert!(!refused.to_string().contains("secret"), "{refused}");
    }
}
