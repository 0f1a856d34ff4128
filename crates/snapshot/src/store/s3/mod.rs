//! Files under a prefix in S3, through `object_store`.
//!
//! * `settings` reads the endpoint and the credentials from the environment.
//! * `retry` retries requests after transient failures.
//! * `upload` writes an object in parts.
//! * `mirror` copies objects to a local folder and back.

mod mirror;
mod retry;
mod settings;
mod upload;

use std::io::{self, ErrorKind};
use std::sync::Arc;

use mneme_proto::repository::S3_SCHEME;
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use tokio::runtime::{Builder, Runtime};

use super::{Backend, Buffers, Upload};
use crate::limits::S3_PART_BYTES;
pub use mirror::Mirror;
use settings::Settings;
use upload::NewObject;

/// An error's request and its outcome, in one line. Of a server's answer it keeps only the code and
/// the message, because the rest may repeat the request's credentials.
fn one_line(text: &str) -> String {
    let field = |name: &str| {
        let rest = text.split_once(&format!("<{name}>"))?.1;
        Some(rest.split('<').next().unwrap_or(rest))
    };
    let own = text.split('<').next().unwrap_or(text);
    let own = own
        .split_once("Error performing ")
        .map_or(own, |(_, rest)| rest);
    let own = own.replace(" - Server returned non-2xx status code:", ":");
    let parts = [
        Some(own.trim_end_matches([':', ' '])),
        field("Code"),
        field("Message"),
    ];
    let line = Vec::from_iter(parts.into_iter().flatten()).join(": ");
    Vec::from_iter(line.split_whitespace()).join(" ")
}

fn io_error(error: object_store::Error) -> io::Error {
    use object_store::Error;
    let mut text = one_line(&error.to_string());
    // Add the root cause: the HTTP client's message hides a wrong host name or certificate.
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |e| e.source());
    if let Some(root) = causes.last().filter(|_| text.contains("HTTP error")) {
        text = format!("{text}: {root}; check the server and AWS_ENDPOINT_URL");
    }
    let kind = match error {
        // A missing bucket must not be mistaken for a deleted file.
        Error::NotFound { .. } if !text.contains("NoSuchBucket") => ErrorKind::NotFound,
        Error::AlreadyExists { .. } => ErrorKind::AlreadyExists,
        Error::PermissionDenied { .. } => ErrorKind::PermissionDenied,
        _ => ErrorKind::Other,
    };
    io::Error::new(kind, text)
}

/// Whether S3 has refused a request with status 400 or 403, which have many causes.
fn is_refusal(error: &io::Error) -> bool {
    error.kind() == ErrorKind::PermissionDenied || error.to_string().contains("400 Bad Request")
}

/// A client of one bucket, with the runtime that drives its connections.
#[derive(Debug)]
struct Bucket {
    client: AmazonS3,
    /// `None` only while the bucket is dropped.
    runtime: Option<Runtime>,
}

impl Bucket {
    /// Returns the bucket of a URL, and the key or prefix in it. Unless `is_server_known`, its
    /// first request is repeated only briefly.
    fn open(url: &str, is_server_known: bool) -> io::Result<(Arc<Self>, Key)> {
        let rest = url.strip_prefix(S3_SCHEME).unwrap_or(url);
        let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
        let fits = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if !name.starts_with(char::is_alphanumeric) || !name.chars().all(fits) {
            return Err(io::Error::other("it must be s3://BUCKET/KEY"));
        }
        let key = Key::parse(key).map_err(io::Error::other)?;
        // This fails only if the process has a provider already.
        #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = Settings::of_process().and_then(|all| all.builder(name, is_server_known));
        let client = builder.map_err(io::Error::other)?.build();
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("mneme-s3")
            .enable_all()
            .build();
        let bucket = Self {
            client: client
                .map_err(|why| io::Error::other(format!("an AWS_ variable is wrong: {why}")))?,
            runtime: Some(runtime?),
        };
        Ok((Arc::new(bucket), key))
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("the bucket is not dropped")
    }

    fn run<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime().block_on(request).map_err(io_error)
    }

    /// The size and the version of an object, if it exists.
    fn head(&self, key: &Key) -> io::Result<Option<ObjectMeta>> {
        match self.run(self.client.head(key)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            // The answer to HEAD has no body, so only a GET tells why S3 refuses.
            Err(error) if is_refusal(&error) => {
                let first_byte = self.run(self.client.get_range(key, 0..1));
                let refusal = first_byte.err().filter(|own| own.kind() == error.kind());
                Err(refusal.unwrap_or(error))
            }
            found => found.map(Some),
        }
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // A node drops the bucket inside its own runtime, where tokio forbids a blocking shutdown.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Debug)]
struct Prefix {
    bucket: Arc<Bucket>,
    prefix: Key,
    buffers: Arc<Buffers>,
}

impl Prefix {
    fn key(&self, name: &str) -> Key {
        let name = Key::from(name);
        self.prefix.parts().chain(name.parts()).collect()
    }
}

impl Backend for Prefix {
    fn create(&self, name: &str, bytes_max: u64) -> io::Result<Box<dyn Upload>> {
        let key = self.key(name);
        if self.bucket.head(&key)?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let object = NewObject::new(&self.bucket, &self.buffers, key, bytes_max);
        Ok(Box::new(object))
    }

    fn put(&self, name: &str, bytes: &[u8], _: bool) -> io::Result<()> {
        let client = &self.bucket.client;
        let key = self.key(name);
        let put = client.put_opts(&key, bytes.to_vec().into(), PutMode::Create.into());
        self.bucket.run(put).map(drop)
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let bucket = &self.bucket;
        let key = self.key(name);
        let range = offset..offset.saturating_add(bytes);
        match bucket.run(bucket.client.get_range(&key, range)) {
            Ok(bytes) => Ok(bytes.into()),
            // S3 refuses a range that starts at the object's end or behind it.
            Err(error) if error.to_string().contains("Range Not Satisfiable") => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let client = &self.bucket.client;
        let key = self.key(folder);
        let objects = self.bucket.run(client.list_with_delimiter(Some(&key)))?;
        // Some tools mark a folder by an object of its own name.
        let files = objects.objects.into_iter().filter(|o| o.location != key);
        let named = files.filter_map(|o| Some((o.location.filename()?.to_owned(), o.size)));
        Ok(named.collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match self.bucket.run(self.bucket.client.delete(&self.key(name))) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn sync_removals(&self) -> io::Result<()> {
        Ok(())
    }

    fn batch_bytes(&self) -> u64 {
        S3_PART_BYTES
    }
}

pub(super) fn open(
    url: &str,
    buffers: &Arc<Buffers>,
    is_server_known: bool,
) -> io::Result<Box<dyn Backend>> {
    let (bucket, prefix) = Bucket::open(url, is_server_known)?;
    let buffers = Arc::clone(buffers);
    Ok(Box::new(Prefix {
        bucket,
        prefix,
        buffers,
    }))
}
